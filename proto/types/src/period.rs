//! Calendar periods, in UTC. They are part of the log's meaning, so no time zone database has a say.

use std::ops::Range;

use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// Days from 1 March of the year 0 to 1970.
const EPOCH_DAYS: u64 = 719_468;
/// Days and months in 400 years.
const CYCLE: (u64, u64) = (146_097, 4_800);

/// Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Period {
    /// All time.
    #[default]
    Total,
    /// From midnight.
    Day,
    /// From Monday.
    Week,
    /// From the first.
    Month,
    /// From January, April, July or October.
    Quarter,
    /// From January.
    Year,
}

/// The first day of a month. Both count from March of the year 0, so that leap days come last.
fn first_day(month: u64) -> u64 {
    let year = month / 12;
    365 * year + year / 4 - year / 100 + year / 400 + (153 * (month % 12) + 2) / 5
}

impl Period {
    /// With their names.
    pub const ALL: [(&'static str, Self); 6] = [
        ("total", Self::Total),
        ("day", Self::Day),
        ("week", Self::Week),
        ("month", Self::Month),
        ("quarter", Self::Quarter),
        ("year", Self::Year),
    ];

    /// As written in files.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].0
    }

    /// The period that contains a time.
    pub fn around(self, at_ms: u64) -> Range<u64> {
        let day = at_ms / DAY_MS + EPOCH_DAYS;
        let months = |count: u64| {
            let latest = day * CYCLE.1 / CYCLE.0 + 1;
            let month = (0..=latest).rfind(|month| first_day(*month) <= day);
            let first = (month.unwrap_or(latest) + 2) / count * count - 2;
            [first, first + count].map(first_day)
        };
        let days = match self {
            Self::Total => return 0..u64::MAX,
            Self::Day => [day, day + 1],
            Self::Week => [0, 7].map(|later| day - (day + 2) % 7 + later),
            Self::Month => months(1),
            Self::Quarter => months(3),
            Self::Year => months(12),
        };
        let [start, end] = days.map(|day| day.saturating_sub(EPOCH_DAYS).saturating_mul(DAY_MS));
        start..end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_follow_the_calendar() {
        // Thursday, 29 February 2024, in days since 1970.
        let leap_day = 19_782;
        for (period, days) in [
            (Period::Day, 19_782..19_783),
            (Period::Week, 19_779..19_786),
            (Period::Month, 19_754..19_783),
            (Period::Quarter, 19_723..19_814),
            (Period::Year, 19_723..20_089),
        ] {
            let range = days.start * DAY_MS..days.end * DAY_MS;
            for at_ms in [leap_day * DAY_MS, range.start, range.end - 1] {
                assert_eq!(period.around(at_ms), range, "{period:?}");
            }
            assert_eq!(period.around(0).start, 0);
            assert_eq!(period.around(u64::MAX).end, u64::MAX);
        }
    }
}
