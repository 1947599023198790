//! Checks that a job which was taken back to a step goes on from there, or fails for a loss that a node has seen.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::{FinishedJob, State};
use berth_types::{CheckpointKey, Epoch, JobId, TaskKey};

use super::CheckResult;
use crate::report::ChaosViolation;

#[derive(Debug, Default)]
pub(crate) struct RollbackChecker {
    /// For each job, the attempt during or after which it last went back, and the checkpoint that it went to.
    chosen: BTreeMap<JobId, (Epoch, Option<CheckpointKey>)>,
    /// Jobs of which a task has found all its checkpoints missing or damaged.
    bereft: BTreeSet<JobId>,
}

impl RollbackChecker {
    /// Call this after each change of the state.
    pub(crate) fn observe(&mut self, state: &State) {
        for job in state.jobs.values() {
            let status = job.checkpointing.as_ref();
            if let Some(epoch) = status.and_then(|status| status.rolled_back)
                && self.chosen.get(&job.id).is_none_or(|own| own.0 != epoch)
            {
                let known = state.known_checkpoints(job).into_iter();
                let newest = known.filter(|record| record.epoch <= epoch);
                let newest = newest.map(|record| record.key(job.id)).max();
                self.chosen.insert(job.id, (epoch, newest));
            }
        }
    }

    pub(crate) fn on_resume(
        &mut self,
        task: TaskKey,
        resume: Option<CheckpointKey>,
        has_met_damage: bool,
    ) -> CheckResult {
        if resume.is_none() && has_met_damage {
            self.bereft.insert(task.job);
        }
        let Some((epoch, chosen)) = self.chosen.get(&task.job).filter(|own| own.0 < task.epoch)
        else {
            return Ok(());
        };
        let holds = resume <= *chosen || resume.is_some_and(|key| key.epoch > *epoch);
        ChaosViolation::ensure(holds, "a discarded checkpoint never comes back", || {
            format!("{task:?} resumes from {resume:?}, but {chosen:?} was chosen")
        })
    }

    pub(crate) fn rewind(&mut self, backup: &State) {
        self.chosen.clear();
        self.observe(backup);
    }

    pub(crate) fn explains_failure(&self, record: &FinishedJob) -> bool {
        let last = record.job.past.last();
        last.is_some_and(|past| past.end.is_from_lost())
            && record.job.has_rolled_back(Epoch(0))
            && self.bereft.contains(&record.job.id)
    }
}
