//! Rate-limited logging of why this node cannot reach a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Shorter outages are not logged, since a leader failover takes less than this.
const GRACE: Duration = Duration::from_secs(5);
/// Minimum time before the same reason is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Bounds the memory used if the reasons keep changing.
const MAX_REASONS: usize = 16;

/// When the current outage began, and when each reason was last logged.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    since: Option<Instant>,
    logged: BTreeMap<String, Instant>,
}

impl OutageLog {
    /// Records a failed connection attempt. Returns whether it was logged.
    pub(crate) fn on_failure(&mut self, now: Instant, address: &str, reason: &str) -> bool {
        let since = *self.since.get_or_insert(now);
        let is_recent = |logged_at: &Instant| now < *logged_at + REPEAT_INTERVAL;
        if now < since + GRACE || self.logged.get(reason).is_some_and(is_recent) {
            return false;
        }
        if self.logged.len() >= MAX_REASONS {
            self.logged.clear();
        }
        self.logged.insert(reason.to_owned(), now);
        tracing::warn!(
            address,
            why = reason,
            for_s = (now - since).as_secs(),
            "no leader takes this node: its tasks go on, and it gets no new ones"
        );
        true
    }

    /// Ends the outage, and logs the recovery if the outage was logged.
    pub(crate) fn on_connected(&mut self) {
        if let Some(since) = self.since
            && !self.logged.is_empty()
        {
            let for_s = since.elapsed().as_secs();
            tracing::info!(for_s, "a leader takes this node again");
        }
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_logged_once_per_interval() {
        let mut log = OutageLog::default();
        let start = Instant::now();
        let mut logged = Vec::new();
        // Two masters, tried ten times a second for 20 minutes.
        for tenth in 0..12_000 {
            let now = start + Duration::from_millis(tenth * 100);
            for reason in ["refused", "expired"] {
                if log.on_failure(now, "a:1", reason) {
                    logged.push((tenth / 10, reason));
                }
            }
        }
        // Once after `GRACE`, and again `REPEAT_INTERVAL` later.
        let expected = [5, 605].map(|second| [(second, "refused"), (second, "expired")]);
        assert_eq!(logged, expected.concat());

        // A new outage gets a new grace period.
        log.on_connected();
        let later = start + Duration::from_secs(1_300);
        assert!(!log.on_failure(later, "a:1", "refused"));
        assert!(log.on_failure(later + GRACE, "a:1", "refused"));
    }
}
