//! Evictions at a checkpoint. A job either checkpoints at once on request, or lets the request time out and keeps to
//! its own schedule.

use berth_state::command::Command;
use berth_types::{CheckpointRecord, JobId};

use super::{SimEngine, WorkloadEvent, WorkloadSimError, job_id};
use crate::workload_sim::direct_log::job_index;

/// The masters' default deadline for a requested checkpoint.
const CHECKPOINT_TIMEOUT_MS: u64 = 30_000;

impl SimEngine<'_> {
    /// Notifies a job of its eviction. Returns whether it stops now.
    pub(super) fn request_checkpoint(
        &mut self,
        id: JobId,
        now_ms: u64,
        commands: &mut Vec<Command>,
    ) -> bool {
        let Some(job) = self.log.state.job(id) else {
            return true;
        };
        if !job.is_checkpoint_requested() {
            // The eviction does not wait for a checkpoint, but the deadline mask counts one that is saved on the way.
            if job.spec.finish_by_ms > 0 {
                self.save_checkpoint(id, now_ms, commands);
            }
            return true;
        }
        if self.save_checkpoint(id, now_ms, commands) {
            return true;
        }
        let index = job_index(id);
        let timeout = WorkloadEvent::CheckpointTimeout {
            job: index,
            starts: self.jobs[index].starts,
        };
        self.events
            .schedule_at(now_ms + CHECKPOINT_TIMEOUT_MS, timeout);
        self.schedule_periodic_checkpoint(index, now_ms);
        false
    }

    /// Appends the checkpoint of a job that saves on request. Returns false for other jobs.
    pub(super) fn save_checkpoint(
        &self,
        id: JobId,
        now_ms: u64,
        commands: &mut Vec<Command>,
    ) -> bool {
        let (Some(job), Some(estimate)) = (self.log.state.job(id), self.estimates.get(&id)) else {
            return false;
        };
        if !estimate.checkpoints_on_stop {
            return false;
        }
        let report = self.jobs[job_index(id)].progress_report(now_ms);
        let record = CheckpointRecord {
            epoch: job.epoch,
            // For a job that reports no steps, the time serves as an increasing step number.
            step: report.map_or(now_ms, |report| report.step),
            path: "/requested".to_owned(),
            bytes: 0,
            manifest_sha256: String::new(),
            save_ms: report.map_or(0, |report| report.save_ms),
        };
        commands.push(Command::RecordCheckpoint {
            job: id,
            record,
            trains_on: false,
        });
        true
    }

    /// Schedules an event so that the job's next checkpoint is recorded when it completes, rather than before the next
    /// round.
    pub(super) fn schedule_periodic_checkpoint(&mut self, index: usize, now_ms: u64) {
        let entry = &self.jobs[index];
        // A job that never ends must not keep the run going.
        if entry.due_ms().is_some()
            && let Some(report) = entry.progress_report(now_ms)
            && entry.attempt.is_some()
        {
            let event = WorkloadEvent::PeriodicCheckpoint {
                job: index,
                starts: entry.starts,
            };
            self.events
                .schedule_at(report.next_ms.max(now_ms + 1), event);
        }
    }

    pub(super) fn on_periodic_checkpoint(
        &mut self,
        index: usize,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        self.record_progress(now_ms)?;
        self.request_round(now_ms);
        self.schedule_periodic_checkpoint(index, now_ms);
        Ok(())
    }

    /// Abandons an eviction whose checkpoint request has timed out.
    pub(super) fn withdraw_eviction(
        &mut self,
        index: usize,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        if let Some(job) = self.log.state.job(job_id(index))
            && job.is_checkpoint_requested()
        {
            let command = Command::WithdrawEviction {
                job: job.id,
                epoch: job.epoch,
            };
            self.log.commit(now_ms, vec![command])?;
            self.request_round(now_ms);
        }
        Ok(())
    }
}
