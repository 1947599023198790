//! How long later submissions have kept a job waiting, and when it is overdue.

use berth_types::queue::DEFAULT_MAX_DELAY_MS;
use serde::{Deserialize, Serialize};

use super::{BackfillWindow, Job, State};
use crate::command::GUARANTEES_SINCE;

/// Kept from cluster version 16 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    /// While the job waits: since when it would run but for later submissions. That is its first-come turn.
    pub turn_ms: Option<u64>,
    /// The time that it has waited past its turn before its attempts so far.
    pub waited_ms: u64,
    /// The time that its ended attempts have run.
    pub ran_ms: u64,
    /// While the job waits, once another has backfilled ahead of it by predicted runtimes.
    #[serde(default)]
    pub window: Option<Box<BackfillWindow>>,
}

impl State {
    /// True once all masters know the scheduling guarantees.
    pub fn has_guarantees(&self) -> bool {
        self.cluster_version >= GUARANTEES_SINCE
    }

    /// The maximum delay of a job's queue.
    pub fn max_delay_ms(&self, job: &Job) -> u64 {
        let set_ms = self
            .terms_of(&job.spec)
            .and_then(|(_, terms)| terms.max_delay_ms);
        set_ms.unwrap_or(DEFAULT_MAX_DELAY_MS)
    }

    /// How long a job may wait past its next turn. In all, that is its queue's maximum delay plus half of its own run time.
    pub fn delay_left_ms(&self, job: &Job, now_ms: u64) -> u64 {
        let running_ms = job
            .attempt
            .as_ref()
            .map_or(0, |attempt| now_ms.saturating_sub(attempt.started_ms));
        let earned_ms = job.delay.ran_ms.saturating_add(running_ms) / 2;
        let allowed_ms = self.max_delay_ms(job).saturating_add(earned_ms);
        allowed_ms.saturating_sub(job.delay.waited_ms)
    }

    /// When a waiting job is overdue, if its turn has come.
    pub fn overdue_at_ms(&self, job: &Job) -> Option<u64> {
        let turn_ms = job.delay.turn_ms?;
        Some(turn_ms.saturating_add(self.delay_left_ms(job, turn_ms)))
    }

    /// True if this waiting job now goes before all later submissions.
    pub fn is_overdue(&self, job: &Job, now_ms: u64) -> bool {
        self.overdue_at_ms(job).is_some_and(|at_ms| at_ms <= now_ms)
    }
}
