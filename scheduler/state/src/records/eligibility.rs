//! Holds and dependencies, which decide whether a job is eligible for placement.
//!
//! A new job may depend on one that has already finished and left the state. So the state remembers which jobs did not
//! succeed, and any other finished job counts as successful.

use berth_types::{FinalOutcome, JobId};
use serde::{Deserialize, Serialize};

use super::{Job, State};

/// The maximum number of unsuccessful outcomes that are remembered for future dependents.
pub const MAX_UNSUCCESSFUL: usize = 100_000;

/// The first cluster version with job dependencies.
pub(crate) const DEPENDENCIES_SINCE: u32 = 6;

/// A hold, which blocks a job until it is released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobHold {
    pub cause: HoldCause,
    /// A human-readable explanation.
    pub text: String,
}

/// The cause of a hold. Stored in snapshots, so variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldCause {
    /// A user requested the hold.
    User,
    /// A dependency can never be met.
    Unmet,
    /// The job keeps asking to be requeued.
    Loop,
    /// The job left GPUs idle for longer than its queue allows, or reached its own idle timeout.
    Idle,
    /// The job has a running attempt that the restored backup lacks.
    Orphaned,
    /// An admin requested the hold, and only an admin can release it.
    Admin,
}

/// Jobs with consecutive ids that ended with the same unsuccessful outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsuccessfulRange {
    /// The last id of the range, inclusive.
    pub last: JobId,
    pub outcome: FinalOutcome,
}

impl Job {
    pub(crate) fn is_held_by_admin(&self) -> bool {
        self.hold
            .as_ref()
            .is_some_and(|hold| hold.cause == HoldCause::Admin)
    }

    /// Sets a hold, but never replaces an admin's.
    pub(crate) fn set_hold(&mut self, hold: JobHold) {
        if !self.is_held_by_admin() {
            self.hold = Some(Box::new(hold));
        }
    }

    /// True if the job needs only free capacity to start an attempt.
    pub fn is_eligible(&self) -> bool {
        !self.kind().is_parent() && self.is_unblocked()
    }

    /// True if the job waits for no hold, dependency or image.
    pub fn is_unblocked(&self) -> bool {
        self.hold.is_none() && self.waits_for.is_empty() && self.spec.unpinned_image().is_none()
    }
}

impl State {
    /// Returns the outcome of a finished job that did not succeed; `None` if it did.
    pub fn unsuccessful_outcome(&self, id: JobId) -> Option<FinalOutcome> {
        let (_, range) = self.unsuccessful.range(..=id).next_back()?;
        (id <= range.last).then_some(range.outcome)
    }

    /// Remembers the outcome of the jobs `first..=last` unless it is success, and forgets the oldest beyond the limit.
    pub(crate) fn record_outcome(&mut self, first: JobId, last: JobId, outcome: FinalOutcome) {
        if self.cluster_version < DEPENDENCIES_SINCE {
            return;
        }
        if outcome != FinalOutcome::Completed {
            self.unsuccessful
                .insert(first, UnsuccessfulRange { last, outcome });
        }
        while self.unsuccessful.len() > MAX_UNSUCCESSFUL
            && let Some(&(oldest, range)) = self.unsuccessful.get_min()
        {
            self.unsuccessful.remove(&oldest);
            self.outcomes_known_from = self.outcomes_known_from.max(range.last.0.saturating_add(1));
        }
    }
}
