//! Tracks how long later submissions have kept a job waiting, and when it is overdue.

use berth_types::queue::DEFAULT_MAX_DELAY_MS;
use serde::{Deserialize, Serialize};

use super::{BackfillWindow, Job, State};
use crate::command::GUARANTEES_SINCE;

/// The delay that later submissions have caused a job. Recorded from cluster version 16 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDelay {
    /// The FIFO start of a pending job: the time since which it would run but for later submissions.
    #[serde(rename = "turn_ms")]
    pub fifo_start_ms: Option<u64>,
    /// The total wait past the FIFO start before the job's attempts so far.
    pub waited_ms: u64,
    /// The total runtime of the job's ended attempts.
    pub ran_ms: u64,
    /// The window of a pending job, once another job has backfilled ahead of it by predicted runtimes.
    #[serde(default)]
    pub window: Option<Box<BackfillWindow>>,
}

impl State {
    /// True once the cluster version enforces the scheduling guarantees, such as the maximum delay.
    pub fn has_guarantees(&self) -> bool {
        self.cluster_version >= GUARANTEES_SINCE
    }

    /// The maximum delay of a job's queue.
    pub fn max_delay_ms(&self, job: &Job) -> u64 {
        let configured_ms = self
            .limits_for(&job.spec)
            .and_then(|(_, limits)| limits.max_delay_ms);
        configured_ms.unwrap_or(DEFAULT_MAX_DELAY_MS)
    }

    /// Returns how long a job may wait past its next FIFO start. Its total allowance is its queue's maximum delay plus
    /// half its runtime.
    pub fn delay_left_ms(&self, job: &Job, now_ms: u64) -> u64 {
        let running_ms = job
            .attempt
            .as_ref()
            .map_or(0, |attempt| now_ms.saturating_sub(attempt.started_ms));
        let earned_ms = job.delay.ran_ms.saturating_add(running_ms) / 2;
        let allowed_ms = self.max_delay_ms(job).saturating_add(earned_ms);
        allowed_ms.saturating_sub(job.delay.waited_ms)
    }

    /// Returns when a pending job becomes overdue; `None` before its FIFO start.
    pub fn overdue_at_ms(&self, job: &Job) -> Option<u64> {
        let fifo_start_ms = job.delay.fifo_start_ms?;
        Some(fifo_start_ms.saturating_add(self.delay_left_ms(job, fifo_start_ms)))
    }

    /// True if this waiting job now goes before all later submissions.
    pub fn is_overdue(&self, job: &Job, now_ms: u64) -> bool {
        self.overdue_at_ms(job).is_some_and(|at_ms| at_ms <= now_ms)
    }
}
