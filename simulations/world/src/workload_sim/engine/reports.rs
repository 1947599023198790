//! What jobs say of their progress and their checkpoints, as their agents would report it: the state then knows what an
//! eviction would throw away.

use berth_state::command::Command;
use berth_types::{AttemptPhase, CheckpointRecord, JobId, Progress};

use super::{Run, TwinError, job_id};

impl Run<'_> {
    /// Has jobs report what they train up to now, as they would on a live cluster all the time. In fixed rounds they just did.
    pub(super) fn ask_jobs(&mut self, now_ms: u64) -> Result<(), TwinError> {
        if self.is_stepped() {
            return Ok(());
        }
        for index in self.reporting.clone() {
            // It is due at another time from now on.
            self.entries[index].version += 1;
            self.advance(index, now_ms)?;
        }
        Ok(())
    }

    /// Takes down what jobs have reported since the last round.
    pub(super) fn hear(&mut self, now_ms: u64) -> Result<(), TwinError> {
        let (mut progress, mut commands, mut saved) = (Vec::new(), Vec::new(), Vec::new());
        for (&index, next_ms) in self
            .telling
            .iter_mut()
            .filter(|(_, at_ms)| **at_ms <= now_ms)
        {
            let behaviour = self.entries[index].behaviour.as_ref();
            let (Some(told), Some(job)) = (
                behaviour.and_then(|behaviour| behaviour.told(now_ms)),
                self.lane.state.job(job_id(index)),
            ) else {
                continue;
            };
            *next_ms = told.next_ms.max(now_ms + 1);
            let newest = Progress {
                step: told.step,
                step_us: Some(told.step_us),
                at_ms: now_ms,
                ..Progress::default()
            };
            progress.push((job.id, job.epoch, newest));
            let known = job.checkpoints.first().map_or(0, |known| known.step);
            if told.saved_step > known {
                saved.push(job.id);
                commands.push(Command::RecordCheckpoint {
                    job: job.id,
                    record: CheckpointRecord {
                        epoch: job.epoch,
                        step: told.saved_step,
                        path: format!("/{}", told.saved_step),
                        bytes: 0,
                        manifest_sha256: String::new(),
                        save_ms: told.save_ms,
                    },
                    trains_on: false,
                });
            }
        }
        if progress.is_empty() {
            return Ok(());
        }
        commands.insert(0, Command::RecordProgress { progress });
        let applied = self.lane.commit(now_ms, commands)?;
        self.follow(&applied, now_ms, None)?;
        self.move_away(&saved, now_ms)
    }

    /// Who had to leave a GPU at its next checkpoint does so now.
    fn move_away(&mut self, saved: &[JobId], now_ms: u64) -> Result<(), TwinError> {
        let mut commands = Vec::new();
        for &job in saved {
            let attempt = self
                .lane
                .state
                .job(job)
                .and_then(|job| job.attempt.as_ref());
            if attempt.is_some_and(|a| matches!(a.phase, AttemptPhase::Stopping(_))) {
                self.vacate(job, now_ms, &mut commands)?;
            }
        }
        if commands.is_empty() {
            return Ok(());
        }
        let applied = self.lane.commit(now_ms, commands)?;
        self.follow(&applied, now_ms, None)
    }
}
