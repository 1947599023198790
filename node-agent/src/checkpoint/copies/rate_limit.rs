//! How fast copies may come.

use std::time::{Duration, Instant};

/// Spreads bytes over time, so that no more than a rate come in the long run.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_s: u64,
    /// When all that has come would have come at that rate.
    even_at: Instant,
}

impl Pace {
    pub(super) fn new(bytes_per_s: u64, now: Instant) -> Self {
        Self {
            bytes_per_s: bytes_per_s.max(1),
            even_at: now,
        }
    }

    /// So many bytes have come: how long to wait for more. Time in which nothing came is not made up for.
    pub(super) fn after(&mut self, bytes: usize, now: Instant) -> Duration {
        let took = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        self.even_at = self.even_at.max(now) + took;
        self.even_at - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_kept_and_idle_time_is_lost() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let mut pace = Pace::new(1_000, start);
        assert_eq!(pace.after(500, start), ms(500));
        assert_eq!(pace.after(500, at(500)), ms(500));
        assert_eq!(pace.after(500, at(700)), ms(800), "came too soon");
        assert_eq!(pace.after(500, at(9_000)), ms(500), "no burst after a rest");
    }
}
