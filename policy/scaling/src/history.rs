//! A service's requests by minute, and their bytes, a day at a time.

use crate::DAY;

/// So many days are kept: two weeks to learn from, and a week before them to look back on.
pub const DAYS: usize = 21;
/// A count is stored as its logarithm, in steps of a twentieth of a percent.
const STEPS: f32 = 2_048.0;

/// Minutes without gaps.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Since 1970, of the first count.
    first: u64,
    counts: Vec<f32>,
    roots: Vec<f32>,
}

impl History {
    /// Oldest first.
    pub fn counts(&self) -> &[f32] {
        &self.counts
    }

    /// Their square roots.
    pub fn roots(&self) -> &[f32] {
        &self.roots
    }

    /// The minute after the last count.
    pub fn end(&self) -> u64 {
        self.first + self.counts.len() as u64
    }

    /// Minutes that nobody has counted are taken from the day before, so that the days stay in step. A minute of the past is left out.
    pub fn push(&mut self, minute: u64, count: f32) {
        if self.counts.is_empty() || minute.abs_diff(self.end()) > DAY as u64 {
            (self.first, self.counts, self.roots) = (minute, Vec::new(), Vec::new());
        }
        while self.end() < minute {
            let before = self.counts.len().checked_sub(DAY);
            self.counts.push(before.map_or(count, |at| self.counts[at]));
        }
        if minute == self.end() {
            self.counts.push(count);
        }
        let new = self.counts[self.roots.len()..].iter();
        self.roots.extend(new.map(|count| count.sqrt()));
        if self.counts.len() >= (DAYS + 1) * DAY {
            self.counts.drain(..DAY);
            self.roots.drain(..DAY);
            self.first += DAY as u64;
        }
    }

    /// What there is of a day since 1970: its first minute, then two bytes for each count.
    pub fn write_day(&self, day: u64) -> Vec<u8> {
        let from = (day * DAY as u64).max(self.first);
        let minutes = ((day + 1) * DAY as u64).saturating_sub(from);
        let counts = self.counts.iter().skip((from - self.first) as usize);
        let steps = counts
            .take(minutes as usize)
            .map(|count| (count.ln_1p() * STEPS).round() as u16);
        let bytes = steps.flat_map(u16::to_le_bytes);
        from.to_le_bytes().into_iter().chain(bytes).collect()
    }

    /// From days in any order. Takes any bytes.
    pub fn read<'d>(days: impl Iterator<Item = &'d [u8]>) -> Self {
        let days = days.filter_map(|bytes| bytes.split_first_chunk());
        let mut days = Vec::from_iter(days.map(|(from, rest)| (u64::from_le_bytes(*from), rest)));
        days.sort_unstable();
        let mut history = Self::default();
        for (from, bytes) in days {
            for (minute, step) in (from.min(u64::MAX / 2)..).zip(bytes.as_chunks().0) {
                let count = f32::from(u16::from_le_bytes(*step)) / STEPS;
                history.push(minute, count.exp_m1());
            }
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_come_back_from_their_bytes_and_gaps_are_filled_from_the_day_before() {
        let mut history = History::default();
        for minute in (700..3_000).chain(3_005..3_010) {
            history.push(minute, (minute % 1_440) as f32);
        }
        history.push(2_000, 1e6);
        assert_eq!(history.end(), 3_010);
        assert_eq!(history.counts()[3_002 - 700], 122.0);
        let days = [2, 0, 1].map(|day| history.write_day(day));
        let read = History::read(days.iter().map(Vec::as_slice).chain([&[1, 2][..]]));
        assert_eq!((read.first, read.end()), (700, 3_010));
        for (read, written) in read.counts().iter().zip(history.counts()) {
            assert!((read - written).abs() <= 0.001 * (written + 1.0));
        }
    }
}
