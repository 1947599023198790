//! The Slurm-style parts of a job: its script, steps (`srun` calls), signals and deadline.

use std::sync::Arc;

use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{
    AllocationKind, Epoch, JobState, SecretValue, SignalDelivery, StepRecord, TaskPhase,
};
use serde::{Deserialize, Serialize};

use super::{Job, State};

/// The maximum number of steps that a job keeps. The oldest ended steps are dropped first.
pub const MAX_STEPS: usize = 1_000;
/// A signal that has not reached a node after this long is dropped.
pub const SIGNAL_TTL_MS: u64 = 60_000;
/// An allocation for one step waits this long for the step, since its `srun` may have been killed while pending.
const STEP_START_TIMEOUT_MS: u64 = 120_000;

/// See [`Job::batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchStatus {
    /// The sealed script and environment. An array holds them for its elements, and a finished job has none.
    #[serde(rename = "parcel")]
    pub payload: Option<Arc<SecretValue>>,
    /// The job's steps, oldest first.
    pub steps: Vec<Arc<StepRecord>>,
    pub next_step: u32,
    /// The latest signals, each with the time at which it was sent.
    pub signals: Vec<(SignalDelivery, u64)>,
    /// The user who cancelled the job.
    pub cancelled_by: String,
}

impl BatchStatus {
    /// Appends a step. At the limit, the oldest ended step makes room, or else the oldest of all.
    pub(crate) fn add_step(&mut self, step: StepRecord) {
        if self.steps.len() >= MAX_STEPS {
            let has_ended = |record: &Arc<StepRecord>| {
                record.ended_ms.is_some() && record.number != SCRIPT_STEP
            };
            let oldest_ended = self.steps.iter().position(has_ended);
            self.steps.remove(oldest_ended.unwrap_or(0));
        }
        self.steps.push(Arc::new(step));
    }

    /// Ends all running steps when their attempt ends.
    pub(crate) fn end_steps(&mut self, now_ms: u64) {
        for step in self.steps.iter_mut().filter(|step| step.ended_ms.is_none()) {
            Arc::make_mut(step).ended_ms = Some(now_ms);
        }
    }
}

impl Job {
    /// Returns the job's steps, oldest first.
    pub fn steps(&self) -> impl Iterator<Item = &StepRecord> {
        self.batch
            .iter()
            .flat_map(|batch| &batch.steps)
            .map(AsRef::as_ref)
    }

    /// Signals that nodes are still to deliver to this attempt.
    pub fn pending_signals(
        &self,
        epoch: Epoch,
        now_ms: u64,
    ) -> impl Iterator<Item = SignalDelivery> {
        let signals = self.batch.iter().flat_map(|batch| &batch.signals);
        signals
            .filter(move |(delivery, at_ms)| {
                delivery.epoch == epoch && now_ms < at_ms.saturating_add(SIGNAL_TTL_MS)
            })
            .map(|(delivery, _)| *delivery)
    }

    /// The time from which a waiting job cannot meet its deadline. `None` for an array, since each element has its own.
    pub(crate) fn misses_deadline_at_ms(&self) -> Option<u64> {
        let latest_ms = self.spec.latest_start_ms()?;
        let is_waiting = !self.kind().is_array() && self.state() == JobState::Pending;
        is_waiting.then_some(latest_ms.saturating_add(1))
    }

    pub(crate) fn misses_deadline(&self, now_ms: u64) -> bool {
        self.misses_deadline_at_ms().is_some_and(|ms| now_ms >= ms)
    }

    /// Returns how long the attempt may run; 0 means no limit.
    pub(super) fn effective_limit_ms(&self) -> u64 {
        match (self.spec.time_limit_ms, self.step_timeout_ms()) {
            (limit_ms, None) => limit_ms,
            (0, Some(timeout_ms)) => timeout_ms,
            (limit_ms, Some(timeout_ms)) => limit_ms.min(timeout_ms),
        }
    }

    /// Returns how long after its start an allocation for one step times out, while that step has not begun.
    fn step_timeout_ms(&self) -> Option<u64> {
        let attempt = self.attempt.as_ref()?;
        let is_unused = self.spec.is_held_for(AllocationKind::Step)
            && self.task_counts.assigned == 0
            && self.steps().next().is_none();
        if !is_unused {
            return None;
        }
        // The timeout begins once the last task is running.
        let starts_ms = attempt.tasks.iter().filter_map(|task| match task.phase {
            TaskPhase::Running { since_ms } => Some(since_ms),
            _ => None,
        });
        let ready_ms = starts_ms.max().unwrap_or(0);
        Some(ready_ms.saturating_sub(attempt.started_ms) + STEP_START_TIMEOUT_MS)
    }
}

impl State {
    /// Returns a job's script and environment, still sealed.
    pub fn script_payload_of(&self, job: &Job) -> Option<SecretValue> {
        let batch = match job.element {
            Some(element) => &self.job(element.array)?.batch,
            None => &job.batch,
        };
        let payload = batch.as_ref()?.payload.as_deref()?;
        Some(self.script_chunks.expanded(payload))
    }
}
