//! Tracks the age of submissions in state time, independently of the clocks that generated their idempotency keys.

use berth_types::JobId;
use serde::{Deserialize, Serialize};

use super::KEY_WINDOW_MS;
use super::time_shift::TimeShift;

/// The time between two marks. A key may outlive its window by this much.
const MARK_INTERVAL_MS: u64 = KEY_WINDOW_MS / 10;

/// Samples of the newest job id by state time, oldest first. There are at most a dozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmissionMarks(Vec<(u64, JobId)>);

impl SubmissionMarks {
    /// Records an accepted job, and drops the marks that are no longer needed.
    pub(crate) fn record(&mut self, now_ms: u64, job: JobId) {
        let is_due = |(at_ms, _): &(u64, JobId)| at_ms.saturating_add(MARK_INTERVAL_MS) <= now_ms;
        if self.0.last().is_none_or(is_due) {
            self.0.push((now_ms, job));
        }
        // The newest expired mark stays first in the list, where `is_expired` reads it.
        while self.0.get(1).is_some_and(|mark| is_too_old(mark, now_ms)) {
            self.0.remove(0);
        }
    }

    /// True if this job was accepted longer ago than keys are remembered.
    pub(crate) fn is_expired(&self, now_ms: u64, job: JobId) -> bool {
        // Job ids grow with time, so a job with a lower id than an expired mark is older still.
        let mark = self.0.first().filter(|mark| is_too_old(mark, now_ms));
        mark.is_some_and(|(_, newest)| job < *newest)
    }

    pub(super) fn shift(&mut self, shift: TimeShift) {
        self.0.iter_mut().for_each(|(at_ms, _)| shift.apply(at_ms));
    }
}

fn is_too_old((at_ms, _): &(u64, JobId), now_ms: u64) -> bool {
    at_ms.saturating_add(KEY_WINDOW_MS) <= now_ms
}
