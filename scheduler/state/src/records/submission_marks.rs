//! How long ago a submission was accepted, whatever clock its key was drawn by.

use berth_types::JobId;
use serde::{Deserialize, Serialize};

use super::KEY_WINDOW_MS;
use super::time_shift::Shift;

/// Time between two marks: a key may be remembered for so much longer.
const EVERY_MS: u64 = KEY_WINDOW_MS / 10;

/// The newest job at some moments of state time, oldest first: at most a dozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMarks(Vec<(u64, JobId)>);

impl KeyMarks {
    /// A job was accepted.
    pub(crate) fn note(&mut self, now_ms: u64, job: JobId) {
        let is_due = |(at_ms, _): &(u64, JobId)| at_ms.saturating_add(EVERY_MS) <= now_ms;
        if self.0.last().is_none_or(is_due) {
            self.0.push((now_ms, job));
        }
        while self.0.get(1).is_some_and(|mark| is_old(mark, now_ms)) {
            self.0.remove(0);
        }
    }

    /// True if this job was accepted longer ago than keys are remembered.
    pub(crate) fn is_old(&self, now_ms: u64, job: JobId) -> bool {
        let mark = self.0.first().filter(|mark| is_old(mark, now_ms));
        mark.is_some_and(|(_, newest)| job < *newest)
    }

    pub(super) fn shift(&mut self, shift: Shift) {
        self.0.iter_mut().for_each(|(at_ms, _)| shift.apply(at_ms));
    }
}

fn is_old((at_ms, _): &(u64, JobId), now_ms: u64) -> bool {
    at_ms.saturating_add(KEY_WINDOW_MS) <= now_ms
}
