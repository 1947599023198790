//! Records jobs' checkpoints and training progress.
//!
//! A checkpoint is accepted if the job's newest epoch wrote it, even if that attempt has just ended: the agent's report
//! may arrive after the last exit status, and dropping it would only lose work. Once a newer epoch exists, checkpoints
//! of older ones are rejected.

use berth_types::{AttemptEnd, CheckpointRecord, Epoch, JobId, JobProgress};

use super::completion::EXIT_REQUEUE;
use crate::apply::transition::truncate_reason;
use crate::apply::{CommandResult, Rejection, transition::Transition};

/// Caps the checkpoints in a job's record, regardless of `checkpoint.keep`.
const MAX_CHECKPOINTS: usize = 16;
const MAX_PATH_BYTES: usize = 4096;
/// Longest hash of a manifest; a SHA-256 in hexadecimal is 64 bytes.
const MAX_HASH_BYTES: usize = 128;

/// From this cluster version on, checkpoints that attempts fail to resume from are discarded.
const DISCARD_BAD_SINCE: u32 = 6;
/// An attempt that fails within this time has probably not got past loading its checkpoint.
const EARLY_FAILURE_MS: u64 = 60_000;

impl Transition<'_> {
    pub(in crate::apply) fn record_checkpoint(
        &mut self,
        job: JobId,
        record: &CheckpointRecord,
        trains_on: bool,
    ) -> Result<(), Rejection> {
        let stored = self.require_job(job)?;
        if record.epoch != stored.epoch {
            let epoch = record.epoch;
            return Err(Rejection::StaleEpoch { job, epoch });
        }
        if let Some(problem) = checkpoint_error(record) {
            return Err(Rejection::BadCheckpoint { job, what: problem });
        }
        if stored.checkpoints.contains(record) {
            return Ok(());
        }
        let keep = usize::try_from(stored.spec.checkpoint.keep).unwrap_or(MAX_CHECKPOINTS);
        let keep = keep.clamp(1, MAX_CHECKPOINTS);
        if let Some(job) = self.state.job_mut(job) {
            let sort_key = |c: &CheckpointRecord| (c.epoch, c.step);
            let registered = &mut job.checkpoints;
            registered.retain(|c| sort_key(c) != sort_key(record));
            let index = registered.partition_point(|c| sort_key(c) > sort_key(record));
            registered.insert(index, record.clone());
            registered.truncate(keep);
            registered.shrink_to_fit();
        }
        self.prune_checkpoint_copies(job);
        let text = format!("saved a checkpoint at step {}", record.step);
        self.job_event("job.checkpoint", job, &text);
        let progress = self
            .state
            .jobs
            .get(&job)
            .and_then(|job| job.progress.as_deref().copied());
        self.update_account(job, |account, now| {
            account.on_checkpoint(now, record, progress.as_ref())
        });
        self.state.enable_borrowing(job);
        self.on_checkpoint(job, trains_on);
        self.move_at_checkpoint(job);
        Ok(())
    }

    /// Registers the checkpoints that a new job was submitted with. An array only passes them on.
    pub(in crate::apply) fn inherit_checkpoints(&mut self, job: &mut crate::Job) {
        let inherited = job
            .spec
            .inherited_checkpoints()
            .iter()
            .filter(|_| job.spec.array.is_none());
        for checkpoint in inherited.take(MAX_CHECKPOINTS) {
            let is_older = job
                .checkpoints
                .last()
                .is_none_or(|newer| newer.step > checkpoint.record.step);
            if checkpoint.record.epoch.0 != 0 || !is_older {
                continue;
            }
            job.checkpoints.push(checkpoint.record.clone());
            if checkpoint
                .node
                .is_some_and(|node| self.state.nodes.contains_key(&node))
            {
                self.state
                    .checkpoint_copies
                    .entry(checkpoint.record.key(job.id))
                    .or_default()
                    .origin = checkpoint.node;
            }
        }
    }

    pub(in crate::apply) fn reject_checkpoint(
        &mut self,
        job: JobId,
        epoch: Epoch,
        step: u64,
        reason: &str,
    ) -> Result<(), Rejection> {
        let stored = self.require_job(job)?;
        let is_target = |c: &CheckpointRecord| c.epoch == epoch && c.step == step;
        let Some(index) = stored.checkpoints.iter().position(is_target) else {
            return Err(Rejection::NoSuchCheckpoint { job, epoch, step });
        };
        let fallback = stored.checkpoints.get(index + 1).map(|c| c.step);
        let mut falls_back = false;
        if let Some(job) = self.state.job_mut(job) {
            job.checkpoints.remove(index);
            // The agent falls back to the next older one by itself; the record follows it.
            if let Some(attempt) = &mut job.attempt
                && attempt.epoch > epoch
                && attempt.resumed_step == Some(step)
            {
                attempt.resumed_step = fallback;
                falls_back = true;
            }
        }
        self.prune_checkpoint_copies(job);
        if falls_back {
            self.update_account(job, |account, _| account.on_fallback(fallback.unwrap_or(0)));
        }
        let fallback_text = match fallback {
            Some(step) => format!("step {step} is the newest before it"),
            None => "none is before it".to_owned(),
        };
        let reason = truncate_reason(reason);
        let text = format!("cannot use its checkpoint at step {step}: {reason}; {fallback_text}");
        self.job_event("job.checkpoint_rejected", job, &text);
        Ok(())
    }

    pub(in crate::apply) fn record_fresh_start(
        &mut self,
        id: JobId,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        if self.require_job(id)?.epoch != epoch {
            return Err(Rejection::StaleEpoch { job: id, epoch });
        }
        let resumed_step = self
            .state
            .job_mut(id)
            .and_then(|job| match &mut job.attempt {
                Some(attempt) => attempt.resumed_step.take(),
                None => job.past.last_mut()?.resumed_step.take(),
            });
        if let Some(step) = resumed_step {
            self.update_account(id, |account, _| account.on_fallback(0));
            if let Some(status) = self.checkpoint_status_mut(id) {
                status.resumes_badly = true;
                self.state.update_borrowed(id);
            }
            let text = format!(
                "did not read the checkpoint of step {step} in attempt {epoch}, so its steps are counted from 0 and that \
                 checkpoint is kept; `checkpoint.resume` gives a program the option that it needs for that"
            );
            self.job_event("job.not_resumed", id, &text);
        }
        Ok(())
    }

    /// Discards the checkpoint from which an attempt has just failed early, since intact files may still have useless
    /// contents. A checkpoint that is much smaller than its predecessor is discarded at once, and any other after a
    /// second failed start.
    pub(in crate::apply) fn discard_bad_checkpoint(&mut self, id: JobId, end: &AttemptEnd) {
        let failed = matches!(end, AttemptEnd::Failed { code, .. } if *code != EXIT_REQUEUE);
        let Some(job) = self
            .state
            .jobs
            .get(&id)
            .filter(|job| failed && !job.has_failed_warm())
        else {
            return;
        };
        let Some((past, step)) = job.past.last().and_then(|p| Some((p, p.resumed_step?))) else {
            return;
        };
        let ran_ms = past.ended_ms.saturating_sub(past.started_ms);
        let has_checkpointed = job
            .checkpoints
            .first()
            .is_some_and(|c| c.epoch == past.epoch);
        let has_progressed = job
            .progress
            .as_ref()
            .is_some_and(|progress| progress.step > step);
        let is_enabled = self.state.cluster_version >= DISCARD_BAD_SINCE;
        if !is_enabled || has_checkpointed || has_progressed || ran_ms >= EARLY_FAILURE_MS {
            return;
        }
        let position = job.checkpoints.iter().position(|c| c.step == step);
        let Some((record, older)) = position
            .and_then(|index| Some((job.checkpoints.get(index)?, job.checkpoints.get(index + 1))))
        else {
            return;
        };
        let failed_starts = job.past.iter().rev();
        let failed_starts = failed_starts.take_while(|past| {
            past.resumed_step == Some(step) && matches!(past.end, AttemptEnd::Failed { .. })
        });
        let is_small = record.bytes == 0 || older.is_some_and(|b| record.bytes < b.bytes / 2);
        // A job's only checkpoint holds all its work, so it is kept unless it is empty.
        let is_useless =
            record.bytes == 0 || older.is_some() && (is_small || failed_starts.count() >= 2);
        if !is_useless {
            return;
        }
        let epoch = record.epoch;
        let reason = "starts from it fail at once";
        // Cannot fail, since the checkpoint was found above.
        let _ = self.reject_checkpoint(id, epoch, step, reason);
    }

    /// Records progress reports, ignoring repeated ones and those of superseded attempts.
    pub(in crate::apply) fn record_progress(
        &mut self,
        progress: &[(JobId, Epoch, JobProgress)],
    ) -> CommandResult {
        for (job, epoch, progress) in progress {
            let Some(stored) = self.state.jobs.get(job) else {
                continue;
            };
            let is_current = stored.attempt.as_ref().is_some_and(|a| a.epoch == *epoch);
            if !is_current || stored.progress.as_deref() == Some(progress) {
                continue;
            }
            if let Some(job) = self.state.job_mut(*job) {
                job.progress = Some(Box::new(*progress));
            }
            let account = self.state.accounts.get(job);
            if account.is_some_and(|account| account.shows_first_step(progress)) {
                self.update_account(*job, |account, now| account.on_first_steps(now, progress));
            }
        }
        CommandResult::Done
    }
}

fn checkpoint_error(record: &CheckpointRecord) -> Option<&'static str> {
    if record.epoch.0 == 0 {
        Some("it has no epoch")
    } else if record.path.is_empty() || record.path.len() > MAX_PATH_BYTES {
        Some("its directory's name is empty or too long")
    } else if record.manifest_sha256.len() > MAX_HASH_BYTES {
        Some("its manifest's hash is too long")
    } else {
        None
    }
}
