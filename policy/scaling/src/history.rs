//! A service's request counts per minute, and their encoding in one record per day.

use crate::MINUTES_PER_DAY;

/// Two weeks to fit on, plus the week before them for lagged features.
pub const RETAINED_DAYS: usize = 21;
/// A count is stored as its logarithm, in steps of a twentieth of a percent.
const LOG_SCALE: f32 = 2_048.0;

/// Request counts for consecutive minutes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestHistory {
    /// Minutes since the Unix epoch.
    first_minute: u64,
    counts: Vec<f32>,
    roots: Vec<f32>,
}

impl RequestHistory {
    /// Returns the counts, oldest first.
    pub fn counts(&self) -> &[f32] {
        &self.counts
    }

    /// Returns the square roots of the counts, which are the forecast's input.
    pub fn roots(&self) -> &[f32] {
        &self.roots
    }

    /// The minute after the last count.
    pub fn end_minute(&self) -> u64 {
        self.first_minute + self.counts.len() as u64
    }

    /// Appends a count. Missing minutes are copied from the previous day, so that days stay aligned. An earlier minute
    /// is ignored, and a jump of more than a day resets the history.
    pub fn push(&mut self, minute: u64, count: f32) {
        if self.counts.is_empty() || minute.abs_diff(self.end_minute()) > MINUTES_PER_DAY as u64 {
            self.first_minute = minute;
            self.counts = Vec::new();
            self.roots = Vec::new();
        }
        while self.end_minute() < minute {
            let yesterday = self.counts.len().checked_sub(MINUTES_PER_DAY);
            self.counts
                .push(yesterday.map_or(count, |index| self.counts[index]));
        }
        if minute == self.end_minute() {
            self.counts.push(count);
        }
        let new_counts = &self.counts[self.roots.len()..];
        self.roots
            .extend(new_counts.iter().map(|count| count.sqrt()));

        if self.counts.len() >= (RETAINED_DAYS + 1) * MINUTES_PER_DAY {
            self.counts.drain(..MINUTES_PER_DAY);
            self.roots.drain(..MINUTES_PER_DAY);
            self.first_minute += MINUTES_PER_DAY as u64;
        }
    }

    /// Encodes `day`, counted from the Unix epoch: its first recorded minute, then two bytes per count.
    pub fn encode_day(&self, day: u64) -> Vec<u8> {
        let from = (day * MINUTES_PER_DAY as u64).max(self.first_minute);
        let minutes = ((day + 1) * MINUTES_PER_DAY as u64).saturating_sub(from);
        let counts = self.counts.iter().skip((from - self.first_minute) as usize);
        let mut bytes = from.to_le_bytes().to_vec();
        for count in counts.take(minutes as usize) {
            let code = (count.ln_1p() * LOG_SCALE).round() as u16;
            bytes.extend(code.to_le_bytes());
        }
        bytes
    }

    /// Decodes day records in any order, tolerating malformed ones.
    pub fn decode<'d>(records: impl Iterator<Item = &'d [u8]>) -> Self {
        let mut days: Vec<_> = records
            .filter_map(|bytes| bytes.split_first_chunk())
            .map(|(from, rest)| (u64::from_le_bytes(*from), rest))
            .collect();
        days.sort_unstable();
        let mut history = Self::default();
        for (from, bytes) in days {
            // The cap keeps a malformed record from overflowing the minute.
            let minutes = from.min(u64::MAX / 2)..;
            let (codes, _) = bytes.as_chunks();
            for (minute, code) in minutes.zip(codes) {
                let count = f32::from(u16::from_le_bytes(*code)) / LOG_SCALE;
                history.push(minute, count.exp_m1());
            }
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has minutes 700 to 3,009, pushed with a gap from 3,000 to 3,004. Each count is its minute of the day.
    fn history_with_gap() -> RequestHistory {
        let mut history = RequestHistory::default();
        for minute in (700..3_000).chain(3_005..3_010) {
            history.push(minute, (minute % 1_440) as f32);
        }
        history
    }

    #[test]
    fn gap_is_filled_from_previous_day() {
        let history = history_with_gap();
        assert_eq!(history.end_minute(), 3_010);
        // Minute 3,002 is minute 122 of its day.
        assert_eq!(history.counts()[3_002 - 700], 122.0);
    }

    #[test]
    fn count_for_earlier_minute_is_ignored() {
        let mut history = history_with_gap();
        history.push(2_000, 1e6);
        assert_eq!(history, history_with_gap());
    }

    #[test]
    fn history_round_trips_despite_unordered_and_malformed_records() {
        let history = history_with_gap();
        let days = [2, 0, 1].map(|day| history.encode_day(day));
        let malformed: &[u8] = &[1, 2];
        let decoded = RequestHistory::decode(days.iter().map(Vec::as_slice).chain([malformed]));
        assert_eq!((decoded.first_minute, decoded.end_minute()), (700, 3_010));
        for (decoded, written) in decoded.counts().iter().zip(history.counts()) {
            assert!((decoded - written).abs() <= 0.001 * (written + 1.0));
        }
    }
}
