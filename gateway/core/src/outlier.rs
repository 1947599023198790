//! Ejects replicas that fail requests, following Envoy's outlier detection.
//!
//! An ejected replica gets one request as a probe whenever its backoff is over. It also gets requests while all others are ejected too.

use crate::{Micros, SECOND};

/// Failures in a row that eject a replica.
const EJECTION_STREAK: u32 = 3;
/// Weight of the newest request in the error rate.
const EWMA_WEIGHT: f64 = 0.05;
/// To eject a replica, its error rate must exceed both this absolute rate and this multiple of the other replicas'
/// rate.
const OUTLIER_THRESHOLDS: (f64, f64) = (0.2, 3.0);
/// The initial and the maximum backoff.
const BACKOFF_RANGE: (Micros, Micros) = (2 * SECOND, 60 * SECOND);
/// Consecutive successes that lower the ejection count by one.
const RECOVERY_STREAK: u32 = 4;
const MAX_EJECTIONS: u32 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaHealth {
    failures: u32,
    successes: u32,
    pub(crate) error_rate: f64,
    pub(crate) ejections: u32,
    /// The time of the next probe. `Some` while the replica is ejected.
    probe_at: Option<Micros>,
    /// Only one probe is in flight at a time, since it may hang.
    pub(crate) is_probing: bool,
}

impl ReplicaHealth {
    pub(crate) fn is_ejected(&self) -> bool {
        self.probe_at.is_some()
    }

    pub(crate) fn is_probe_due(&self, now: Micros) -> bool {
        !self.is_probing && self.probe_at.is_some_and(|at| at <= now)
    }

    pub(crate) fn has_just_failed(&self) -> bool {
        self.failures > 0
    }

    pub(crate) fn back_off(&mut self, now: Micros) {
        let backoff = BACKOFF_RANGE.0 << self.ejections.saturating_sub(1);
        self.probe_at = Some(now + backoff.min(BACKOFF_RANGE.1));
    }

    pub(crate) fn record_success(&mut self) {
        (self.failures, self.probe_at) = (0, None);
        self.error_rate *= 1.0 - EWMA_WEIGHT;
        self.successes = self.successes.wrapping_add(1);
        if self.successes.is_multiple_of(RECOVERY_STREAK) {
            self.ejections = self.ejections.saturating_sub(1);
        }
    }

    /// Requests that were already in flight at an ejection do not prolong it.
    pub(crate) fn record_failure(&mut self, now: Micros, is_probe: bool, peer_error_rate: f64) {
        (self.failures, self.successes) = (self.failures.saturating_add(1), 0);
        self.error_rate += EWMA_WEIGHT * (1.0 - self.error_rate);
        let is_outlier = self.error_rate
            > OUTLIER_THRESHOLDS
                .0
                .max(OUTLIER_THRESHOLDS.1 * peer_error_rate);
        if (self.failures >= EJECTION_STREAK || is_outlier) && (is_probe || !self.is_ejected()) {
            self.ejections = (self.ejections + 1).min(MAX_EJECTIONS);
            self.back_off(now);
        }
    }
}
