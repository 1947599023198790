//! Parses the date formats found in traces.

use jiff::civil::DateTime;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// A four-digit year cannot be mistaken for a day or a month.
const MIN_UNAMBIGUOUS_YEAR: i64 = 1000;
/// No time zone is further from UTC.
const MAX_OFFSET_HOURS: i64 = 14;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceTimestamp {
    /// Unix time. A date without a zone is read as UTC.
    pub(super) unix_s: i64,
    /// `None` if no zone is written.
    pub(super) utc_offset_s: Option<i64>,
}

/// The Unix time of a date that [`parse_timestamp`] accepts.
pub(super) fn unix_seconds(text: &str) -> Option<i64> {
    parse_timestamp(text).map(|timestamp| timestamp.unix_s)
}

/// Parses `2017-10-09 07:01:55` or `2017-10-09T07:01:55+0200`. The date may also be `2017/10/09` or `09.10.2017`.
/// Seconds are optional, and their fraction is ignored. `10/09/2017` is rejected as ambiguous.
pub(super) fn parse_timestamp(text: &str) -> Option<TraceTimestamp> {
    let (date, time) = text.split_once(['T', ' '])?;
    let (time, utc_offset_s) = match time.find(['Z', '+', '-']) {
        Some(index) => (
            time[..index].trim_end(),
            Some(parse_zone_s(&time[index..])?),
        ),
        None => (time, None),
    };
    let time = time.split_once('.').map_or(time, |(whole, _)| whole);
    let [year, month, day] = parse_date(date)?;
    let [hour, minute, second] = match time.split(':').count() {
        2 => parse_triple(&format!("{time}:0"), ':')?,
        _ => parse_triple(time, ':')?,
    };
    if year == 0 || second > 60 {
        return None;
    }

    let year = i16::try_from(year).ok()?;
    let [month, day, hour, minute] = [month, day, hour, minute].map(|n| i8::try_from(n).ok());
    // Seconds are added separately, so that a leap second becomes the first of the next minute.
    let whole_minute = DateTime::new(year, month?, day?, hour?, minute?, 0, 0).ok()?;
    let local_s = whole_minute.duration_since(EPOCH).as_secs() + second;
    Some(TraceTimestamp {
        unix_s: local_s - utc_offset_s.unwrap_or(0),
        utc_offset_s,
    })
}

/// Returns year, month and day.
fn parse_date(date: &str) -> Option<[i64; 3]> {
    if date.contains('-') {
        return parse_triple(date, '-');
    }
    if date.contains('/') {
        return parse_triple(date, '/').filter(|[year, ..]| *year >= MIN_UNAMBIGUOUS_YEAR);
    }
    let [day, month, year] = parse_triple(date, '.')?;
    (year >= MIN_UNAMBIGUOUS_YEAR).then_some([year, month, day])
}

/// Parses `Z`, `+02`, `+0200` or `+02:00`.
fn parse_zone_s(text: &str) -> Option<i64> {
    if text == "Z" {
        return Some(0);
    }
    let (sign, digits) = match text.split_at_checked(1)? {
        ("+", digits) => (1, digits),
        ("-", digits) => (-1, digits),
        _ => return None,
    };
    let digits = digits.replacen(':', "", 1);
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let (hours, minutes) = match digits.len() {
        2 => (digits.parse::<i64>().ok()?, 0),
        4 => (digits[..2].parse().ok()?, digits[2..].parse().ok()?),
        _ => return None,
    };
    (hours <= MAX_OFFSET_HOURS && minutes < 60).then_some(sign * (hours * 3600 + minutes * 60))
}

/// Parses exactly three unsigned integers.
fn parse_triple(text: &str, separator: char) -> Option<[i64; 3]> {
    if !text.chars().all(|c| c.is_ascii_digit() || c == separator) {
        return None;
    }
    let (first, rest) = text.split_once(separator)?;
    let (second, third) = rest.split_once(separator)?;
    let parse = |digits: &str| digits.parse::<i64>().ok();
    Some([parse(first)?, parse(second)?, parse(third)?])
}

#[cfg(test)]
mod tests {
    use super::unix_seconds;

    #[test]
    fn valid_dates_parse_and_invalid_ones_do_not() {
        let cases = [
            ("1970-01-01 00:00:00", Some(0)),
            ("2000-03-01T00:00:01", Some(951_868_801)),
            ("2017-10-09 07:01:55", Some(1_507_532_515)),
            ("2024-02-29T23:59:59Z", Some(1_709_251_199)),
            ("1969-12-31 23:59:59.5", Some(-1)),
            ("2023-02-29 00:00:00", None),
            ("2023-13-01 00:00:00", None),
            ("2023-1-1", None),
            ("2023-01-01 24:00:00", None),
            ("2023-01-01 -1:00:00", None),
            ("2026-01-31T08:00:00+0100", Some(1_769_842_800)),
            ("2026-01-31T02:00:00-05:00", Some(1_769_842_800)),
            ("2026/01/31 07:00", Some(1_769_842_800)),
            ("31.01.2026 07:00:00", Some(1_769_842_800)),
            ("1/31/2026 07:00:00", None),
            ("2026-01-31T08:00:00+1", None),
            ("2026-01-31T08:00:00+9999", None),
            ("Unknown", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(unix_seconds(text), expected, "{text}");
        }
    }
}
