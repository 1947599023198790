//! Records jobs' progress and checkpoints as their agents would report them, so that the state knows what an eviction
//! would lose.

use berth_state::command::Command;
use berth_types::{CheckpointRecord, JobId, JobProgress};

use super::{SimEngine, WorkloadSimError, job_id};

impl SimEngine<'_> {
    /// Brings training records up to date, as continuous reporting would on a live cluster. With fixed rounds they
    /// already are.
    pub(super) fn refresh_training_records(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        if self.has_fixed_rounds() {
            return Ok(());
        }
        for index in self.training_jobs.clone() {
            // Advancing reschedules the job, so invalidate its pending event.
            self.jobs[index].version += 1;
            self.advance(index, now_ms)?;
        }
        Ok(())
    }

    /// Commits the progress and checkpoints that jobs have reported since the last round.
    pub(super) fn record_progress(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        let mut progress = Vec::new();
        let mut commands = Vec::new();
        let mut checkpointed = Vec::new();
        for (&index, next_ms) in &mut self.next_report_ms {
            if *next_ms > now_ms {
                continue;
            }
            let Some(report) = self.jobs[index].progress_report(now_ms) else {
                continue;
            };
            let Some(job) = self.log.state.job(job_id(index)) else {
                continue;
            };
            *next_ms = report.next_ms.max(now_ms + 1);
            let newest = JobProgress {
                step: report.step,
                step_us: Some(report.step_us),
                at_ms: now_ms,
                ..JobProgress::default()
            };
            progress.push((job.id, job.epoch, newest));

            // A job's checkpoints are listed newest first.
            let recorded_step = job.checkpoints.first().map_or(0, |record| record.step);
            if report.checkpoint_step > recorded_step {
                checkpointed.push(job.id);
                commands.push(Command::RecordCheckpoint {
                    job: job.id,
                    record: CheckpointRecord {
                        epoch: job.epoch,
                        step: report.checkpoint_step,
                        path: format!("/{}", report.checkpoint_step),
                        bytes: 0,
                        manifest_sha256: String::new(),
                        save_ms: report.save_ms,
                    },
                    trains_on: false,
                });
            }
        }
        if progress.is_empty() {
            return Ok(());
        }
        commands.insert(0, Command::RecordProgress { progress });
        self.commit(now_ms, commands)?;
        self.evict_checkpointed(&checkpointed, now_ms)
    }

    /// Stops the jobs whose eviction was waiting for this checkpoint.
    fn evict_checkpointed(
        &mut self,
        checkpointed: &[JobId],
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let mut commands = Vec::new();
        for &job in checkpointed {
            if self.log.is_stopping(job) {
                self.stop_evicted(job, now_ms, &mut commands)?;
            }
        }
        self.commit_if_any(now_ms, commands)
    }
}
