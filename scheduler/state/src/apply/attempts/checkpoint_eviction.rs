//! Evictions that must cost no work: the attempt stops only at a checkpoint that it has just completed.
//!
//! ```text
//! running --plan--> asked to save --checkpoint--> stopping
//!    |                   `--time is up: withdrawn--> running, known to save on its own schedule
//!    `--plan, right after a checkpoint on its own schedule--> stopping
//! ```
//! No GPU stays reserved for a checkpoint that may be hours away, and a job that completes meanwhile is completed.

use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobId, LostNodeRule, TaskExit};

use super::completion::EXIT_REQUEUE;
use super::lifecycle::is_to_run_again;
use crate::Saving;
use crate::apply::{Rejection, transition::Transition};

impl Transition<'_> {
    pub(super) fn saving_mut(&mut self, id: JobId) -> Option<&mut Saving> {
        self.state.has_guarantees().then_some(())?;
        Some(self.state.job_mut(id)?.saving.get_or_insert_default())
    }

    pub(super) fn evict_at_checkpoint(&mut self, id: JobId, reason: String) {
        // The plan's check has seen to it that such a job has just saved.
        if self
            .state
            .job(id)
            .is_some_and(|job| job.saves_on_own_schedule())
        {
            return self.stop_at_checkpoint(id, reason);
        }
        self.job_event(
            "job.save_requested",
            id,
            &format!("is asked for a checkpoint: {reason}"),
        );
        if let Some(saving) = self.saving_mut(id) {
            (saving.stops_for, saving.is_requested) = (Some(reason), true);
        }
        let attempt = self.state.job(id).and_then(|job| job.attempt.as_ref());
        let tasks = attempt.into_iter().flat_map(|attempt| attempt.workers());
        self.touched.extend(tasks.map(|task| task.placement.node));
    }

    /// The newest attempt has completed a checkpoint.
    pub(super) fn on_saved(&mut self, id: JobId, trains_on: bool) {
        let now_ms = self.now();
        let runs = self
            .state
            .job(id)
            .is_some_and(|job| job.attempt.is_some() && !self.state.has_result(job));
        let Some(saving) = self.saving_mut(id).filter(|_| runs) else {
            return;
        };
        saving.saved_ms = Some(now_ms);
        // This one was under way before the job heard the request. A stop now would lose the steps since.
        if trains_on && saving.is_requested {
            return;
        }
        if let Some(reason) = saving.stops_for.take() {
            self.stop_at_checkpoint(id, reason);
            self.review(id);
        }
    }

    fn stop_at_checkpoint(&mut self, id: JobId, reason: String) {
        if let Some(job) = self.state.job_mut(id) {
            job.saving.get_or_insert_default().stopped = Some(job.epoch);
        }
        self.evict_now(id, reason);
    }

    pub(in crate::apply) fn withdraw_eviction(
        &mut self,
        id: JobId,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        let job = self.known_job(id)?;
        if job.epoch != epoch || !job.is_asked_to_save() {
            return Err(Rejection::StaleEpoch { job: id, epoch });
        }
        let is_watched = job.spec.checkpoint.watch.is_some();
        if let Some(saving) = self.saving_mut(id) {
            (saving.is_requested, saving.own_schedule) = (false, true);
            // A program that reads the task socket was told that it will be stopped. After a late save it may wait for that, or exit 0.
            saving.stops_for.take_if(|_| is_watched);
        }
        self.drop_reservations_for(|reservation| reservation.waits_for.contains(&(id, epoch)));
        let text = "has not saved on request and runs on; Berth moves or resizes it only right after its own checkpoints";
        self.job_event("job.save_missed", id, text);
        Ok(())
    }

    /// Notes the first attempt that fails with a task from a standby. That task need not be the first whose end is heard.
    pub(super) fn note_warm_failure(&mut self, id: JobId, exit: &TaskExit) {
        let is_warm = exit.reason.contains(TaskExit::WARM_START)
            && !exit.node_fault
            && exit.code != EXIT_REQUEUE;
        let Some(job) = self.state.job(id).filter(|_| is_warm) else {
            return;
        };
        let counts = match job.attempt.as_ref().map(|attempt| &attempt.phase) {
            Some(AttemptPhase::Stopping(AttemptEnd::Failed {
                code: EXIT_REQUEUE, ..
            })) => false,
            // An end for good has not waited for lost nodes to be fenced, so it must stay one.
            Some(AttemptPhase::Stopping(AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. })) => {
                job.spec.restart.on_lost_node == LostNodeRule::Restart || is_to_run_again(job)
            }
            Some(AttemptPhase::Stopping(_)) | None => false,
            Some(AttemptPhase::Starting | AttemptPhase::Running) => true,
        };
        let epoch = job.epoch;
        if counts && let Some(saving) = self.saving_mut(id) {
            saving.failed_warm.get_or_insert(epoch);
        }
    }

    /// A task that fails while its job is asked to save may have failed because of that. The job is not charged, nor asked again.
    pub(super) fn excuse(&mut self, id: JobId, end: AttemptEnd) -> AttemptEnd {
        match end {
            AttemptEnd::Failed { rank, code, .. }
                if self.state.job(id).is_some_and(|job| job.is_asked_to_save()) =>
            {
                if let Some(saving) = self.saving_mut(id) {
                    saving.own_schedule |= code != EXIT_REQUEUE;
                }
                let reason =
                    format!("task {rank} exited {code} while it was asked for a checkpoint");
                AttemptEnd::Evicted { reason }
            }
            end => end,
        }
    }
}

impl Saving {
    /// The attempt stops or is over.
    pub(super) fn close(&mut self) {
        (self.saved_ms, self.stops_for, self.is_requested) = (None, None, false);
    }
}
