//! The lease: how long tasks of `fence` jobs may run without contact to a leader.
//!
//! ```text
//! last contact ......... ask (TERM) ......... kill .... lease over ....... (master) lease + margin: restart elsewhere
//! ```

/// A lease that runs from the last accepted directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderLease {
    contact_ms: u64,
    lease_ms: u64,
}

impl LeaderLease {
    pub(crate) fn new(now_ms: u64, lease_ms: u64) -> Self {
        Self {
            contact_ms: now_ms,
            lease_ms,
        }
    }

    /// Restarts the lease. A `lease_ms` of 0 keeps the previous duration.
    pub(crate) fn renew(&mut self, now_ms: u64, lease_ms: u64) {
        self.contact_ms = now_ms;
        if lease_ms > 0 {
            self.lease_ms = lease_ms;
        }
    }

    pub(crate) fn length_ms(&self) -> u64 {
        self.lease_ms
    }

    /// How long a `fence` task may still run.
    pub(crate) fn remaining_ms(&self, now_ms: u64) -> u64 {
        self.kill_at_ms().saturating_sub(now_ms)
    }

    /// When to send SIGKILL: a sixteenth of the lease before expiry, so that the task is gone in time.
    pub(crate) fn kill_at_ms(&self) -> u64 {
        self.contact_ms
            .saturating_add(self.lease_ms - self.lease_ms / 16)
    }

    /// When to send SIGTERM: `grace_ms` before the kill, but never in the first half of the lease.
    pub(crate) fn term_at_ms(&self, grace_ms: u64) -> u64 {
        let earliest = self.contact_ms.saturating_add(self.lease_ms / 2);
        self.kill_at_ms().saturating_sub(grace_ms).max(earliest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_fit_into_the_lease() {
        let mut lease = LeaderLease::new(1_000, 8_000);
        // The lease ends at 9,000 ms, and a sixteenth of it is 500 ms.
        assert_eq!(lease.kill_at_ms(), 8_500);
        assert_eq!(lease.term_at_ms(500), 8_000);
        // Even a long grace period does not reach into the first half of the lease.
        assert_eq!(lease.term_at_ms(60_000), 5_000);

        // A duration of 0 keeps the 8 seconds.
        lease.renew(9_000, 0);
        assert_eq!(lease.kill_at_ms(), 16_500);
    }
}
