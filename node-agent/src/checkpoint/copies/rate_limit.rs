//! Limits the bandwidth of incoming checkpoint copies.

use std::time::{Duration, Instant};

/// Delays reads so that their average rate stays within a limit.
#[derive(Debug)]
pub(super) struct BandwidthLimiter {
    bytes_per_s: u64,
    /// When the bytes received so far would have finished arriving at the limit.
    caught_up_at: Instant,
}

impl BandwidthLimiter {
    pub(super) fn new(bytes_per_s: u64, now: Instant) -> Self {
        Self {
            bytes_per_s: bytes_per_s.max(1),
            caught_up_at: now,
        }
    }

    /// Records received bytes, and returns how long to wait before reading more. Idle time earns no credit.
    pub(super) fn delay_after(&mut self, bytes: usize, now: Instant) -> Duration {
        let transfer_time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        self.caught_up_at = self.caught_up_at.max(now) + transfer_time;
        self.caught_up_at - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limiter_keeps_rate_and_allows_no_burst_after_idling() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let mut limiter = BandwidthLimiter::new(1_000, start);
        assert_eq!(limiter.delay_after(500, start), ms(500));
        assert_eq!(limiter.delay_after(500, at(500)), ms(500));
        // A chunk that arrives 300 ms early waits that much longer.
        assert_eq!(limiter.delay_after(500, at(700)), ms(800));
        // Idling earns no burst.
        assert_eq!(limiter.delay_after(500, at(9_000)), ms(500));
    }
}
