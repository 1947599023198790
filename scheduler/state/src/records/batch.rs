//! What a job has besides if it has a script, steps or signals.

use std::sync::Arc;

use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{Delivery, Epoch, HeldFor, SecretValue, StepRecord};
use serde::{Deserialize, Serialize};

use super::{Job, State};

/// Steps that a job keeps. Beyond it the oldest that are over go first.
pub const MAX_STEPS: usize = 1_000;
/// A signal that has not reached a node after so long is dropped.
pub const SIGNAL_LASTS_MS: u64 = 60_000;
/// Nodes that are held for one step wait so long for it: its `srun` may have been killed while it waited for them.
const STEP_PATIENCE_MS: u64 = 120_000;

/// See [`Job::batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchProgress {
    /// Its script and environment. An array has them for its elements, and a job that is over has none.
    pub parcel: Option<Arc<SecretValue>>,
    /// Oldest first.
    pub steps: Vec<Arc<StepRecord>>,
    /// The number of its next step.
    pub next_step: u32,
    /// Its newest signals, each with the time at which it was sent.
    pub signals: Vec<(Delivery, u64)>,
    /// Who has cancelled it.
    pub cancelled_by: String,
}

impl BatchProgress {
    pub(crate) fn add_step(&mut self, step: StepRecord) {
        if self.steps.len() >= MAX_STEPS {
            let is_over =
                |own: &Arc<StepRecord>| own.ended_ms.is_some() && own.number != SCRIPT_STEP;
            self.steps
                .remove(self.steps.iter().position(is_over).unwrap_or(0));
        }
        self.steps.push(Arc::new(step));
    }

    /// The attempt is over, and its steps with it.
    pub(crate) fn close(&mut self, now_ms: u64) {
        for step in self.steps.iter_mut().filter(|step| step.ended_ms.is_none()) {
            Arc::make_mut(step).ended_ms = Some(now_ms);
        }
    }
}

impl Job {
    /// Its steps, oldest first.
    pub fn steps(&self) -> impl Iterator<Item = &StepRecord> {
        self.batch
            .iter()
            .flat_map(|own| &own.steps)
            .map(AsRef::as_ref)
    }

    /// Signals that nodes are still to deliver to this attempt.
    pub fn deliveries(&self, epoch: Epoch, now_ms: u64) -> impl Iterator<Item = Delivery> {
        let all = self.batch.iter().flat_map(|own| &own.signals);
        all.filter(move |(own, at_ms)| {
            own.epoch == epoch && now_ms < at_ms.saturating_add(SIGNAL_LASTS_MS)
        })
        .map(|(own, _)| *own)
    }

    /// The time from which a waiting job cannot meet its deadline. The elements of an array miss it one by one.
    pub(crate) fn too_late_ms(&self) -> Option<u64> {
        let latest_ms = self.spec.latest_start_ms()?;
        (self.array.is_none() && self.state() == berth_types::JobState::Pending)
            .then_some(latest_ms.saturating_add(1))
    }

    pub(crate) fn is_too_late(&self, now_ms: u64) -> bool {
        self.too_late_ms().is_some_and(|ms| now_ms >= ms)
    }

    /// How long its attempt may last; for ever if 0.
    pub(super) fn lasts_ms(&self) -> u64 {
        let is_unused = self.spec.is_held_for(HeldFor::Step)
            && self.tally.assigned == 0
            && self.steps().next().is_none();
        let since_ms = self.attempt.as_ref().filter(|_| is_unused).map(|attempt| {
            let phases = attempt.tasks.iter().map(|task| task.phase);
            let latest = phases.filter_map(|phase| match phase {
                berth_types::TaskPhase::Running { since_ms } => Some(since_ms),
                _ => None,
            });
            latest.max().unwrap_or(0).saturating_sub(attempt.started_ms)
        });
        match (
            self.spec.time_limit_ms,
            since_ms.map(|ms| ms + STEP_PATIENCE_MS),
        ) {
            (limit_ms, None) => limit_ms,
            (0, Some(patience_ms)) => patience_ms,
            (limit_ms, Some(patience_ms)) => limit_ms.min(patience_ms),
        }
    }
}

impl State {
    /// The script and environment of a job, as masters keep them.
    pub fn parcel_of(&self, job: &Job) -> Option<SecretValue> {
        let owner = job
            .element
            .map_or(Some(job), |of| self.job(of.array).map(AsRef::as_ref));
        Some(self.pieces.whole(owner?.batch.as_ref()?.parcel.as_deref()?))
    }
}
