//! What jobs saved, and how far they are.
//!
//! A checkpoint counts if the job's newest epoch wrote it, even when that attempt has just ended: its agent's word may
//! arrive after the last exit status, and dropping it would only lose work. Once a newer epoch exists, nothing of the
//! older ones is registered any more.

use berth_types::{AttemptEnd, CheckpointRecord, Epoch, JobId, Progress};

use super::completion::EXIT_REQUEUE;
use crate::apply::transition::short;
use crate::apply::{CommandResult, Rejection, transition::Transition};

/// Most checkpoints in a job's record, whatever it asks to keep.
const MAX_CHECKPOINTS: usize = 16;
/// Longest directory name.
const MAX_PATH_BYTES: usize = 4096;
/// Longest hash of a manifest; a SHA-256 in hexadecimal is 64 bytes.
const MAX_HASH_BYTES: usize = 128;

/// From this cluster version on, checkpoints are left behind from which no attempt starts.
const LEFT_SINCE: u32 = 6;
/// An attempt that fails so soon has probably not got beyond its checkpoint.
const FAILS_WITHIN_MS: u64 = 60_000;

impl Transition<'_> {
    pub(in crate::apply) fn record_checkpoint(
        &mut self,
        job: JobId,
        record: &CheckpointRecord,
        trains_on: bool,
    ) -> Result<(), Rejection> {
        let known = self.known_job(job)?;
        if record.epoch != known.epoch {
            let epoch = record.epoch;
            return Err(Rejection::StaleEpoch { job, epoch });
        }
        if let Some(what) = fault(record) {
            return Err(Rejection::BadCheckpoint { job, what });
        }
        if known.checkpoints.contains(record) {
            return Ok(());
        }
        let keep = usize::try_from(known.spec.checkpoint.keep).unwrap_or(MAX_CHECKPOINTS);
        let keep = keep.clamp(1, MAX_CHECKPOINTS);
        if let Some(job) = self.state.job_mut(job) {
            let order = |c: &CheckpointRecord| (c.epoch, c.step);
            let registered = &mut job.checkpoints;
            registered.retain(|c| order(c) != order(record));
            let at = registered.partition_point(|c| order(c) > order(record));
            registered.insert(at, record.clone());
            registered.truncate(keep);
            registered.shrink_to_fit();
        }
        self.forget_copies(job);
        let text = format!("saved a checkpoint at step {}", record.step);
        self.job_event("job.checkpoint", job, &text);
        let progress = self
            .state
            .jobs
            .get(&job)
            .and_then(|job| job.progress.as_deref().copied());
        self.account(job, |account, now| {
            account.on_checkpoint(now, record, progress.as_ref())
        });
        self.state.open_loan(job);
        self.on_saved(job, trains_on);
        self.move_at_checkpoint(job);
        Ok(())
    }

    /// Registers the checkpoints that a new job was submitted with. An array only passes them on.
    pub(in crate::apply) fn inherit(&mut self, job: &mut crate::Job) {
        let inherited = job
            .spec
            .inherited()
            .iter()
            .filter(|_| job.spec.array.is_none());
        for one in inherited.take(MAX_CHECKPOINTS) {
            let is_older = job
                .checkpoints
                .last()
                .is_none_or(|newer| newer.step > one.record.step);
            if one.record.epoch.0 != 0 || !is_older {
                continue;
            }
            job.checkpoints.push(one.record.clone());
            if one
                .node
                .is_some_and(|node| self.state.nodes.contains_key(&node))
            {
                self.state
                    .copies
                    .entry(one.record.key(job.id))
                    .or_default()
                    .origin = one.node;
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
        let known = self.known_job(job)?;
        let is_meant = |c: &CheckpointRecord| c.epoch == epoch && c.step == step;
        let Some(record) = known.checkpoints.iter().position(is_meant) else {
            return Err(Rejection::NoSuchCheckpoint { job, epoch, step });
        };
        let fallback = known.checkpoints.get(record + 1).map(|c| c.step);
        let mut falls_back = false;
        if let Some(job) = self.state.job_mut(job) {
            job.checkpoints.remove(record);
            // The agent falls back to the next older one by itself; the record follows it.
            if let Some(attempt) = &mut job.attempt
                && attempt.epoch > epoch
                && attempt.resumed_step == Some(step)
            {
                attempt.resumed_step = fallback;
                falls_back = true;
            }
        }
        self.forget_copies(job);
        if falls_back {
            self.account(job, |account, _| account.on_fallback(fallback.unwrap_or(0)));
        }
        let then = match fallback {
            Some(step) => format!("step {step} is the newest before it"),
            None => "none is before it".to_owned(),
        };
        let reason = short(reason);
        let text = format!("cannot use its checkpoint at step {step}: {reason}; {then}");
        self.job_event("job.checkpoint_rejected", job, &text);
        Ok(())
    }

    pub(in crate::apply) fn record_fresh_start(
        &mut self,
        id: JobId,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        if self.known_job(id)?.epoch != epoch {
            return Err(Rejection::StaleEpoch { job: id, epoch });
        }
        let given = self
            .state
            .job_mut(id)
            .and_then(|job| match &mut job.attempt {
                Some(attempt) => attempt.resumed_step.take(),
                None => job.past.last_mut()?.resumed_step.take(),
            });
        if let Some(step) = given {
            self.account(id, |account, _| account.on_fallback(0));
            if let Some(saving) = self.saving_mut(id) {
                saving.resumes_badly = true;
                self.state.review_loan(id);
            }
            let text = format!(
                "did not read the checkpoint of step {step} in attempt {epoch}, so its steps are counted from 0 and that \
                 checkpoint is kept; `checkpoint.resume` gives a program the option that it needs for that"
            );
            self.job_event("job.not_resumed", id, &text);
        }
        Ok(())
    }

    /// An attempt has failed at once from a checkpoint whose files were whole. What is in them may be useless: one that is much smaller
    /// than the one before is left behind at once, others when they have failed a second start.
    pub(in crate::apply) fn leave_bad_checkpoint(&mut self, id: JobId, end: &AttemptEnd) {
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
        let saved = job
            .checkpoints
            .first()
            .is_some_and(|c| c.epoch == past.epoch);
        let worked = job
            .progress
            .as_ref()
            .is_some_and(|progress| progress.step > step);
        let is_new = self.state.cluster_version >= LEFT_SINCE;
        if !is_new || saved || worked || ran_ms >= FAILS_WITHIN_MS {
            return;
        }
        let position = job.checkpoints.iter().position(|c| c.step == step);
        let Some((record, before)) =
            position.and_then(|at| Some((job.checkpoints.get(at)?, job.checkpoints.get(at + 1))))
        else {
            return;
        };
        let starts = job.past.iter().rev();
        let starts = starts.take_while(|past| {
            past.resumed_step == Some(step) && matches!(past.end, AttemptEnd::Failed { .. })
        });
        let is_small = record.bytes == 0 || before.is_some_and(|b| record.bytes < b.bytes / 2);
        // The only one is all that there is of the job's work.
        let is_useless = record.bytes == 0 || before.is_some() && (is_small || starts.count() >= 2);
        if !is_useless {
            return;
        }
        let epoch = record.epoch;
        let why = "starts from it fail at once";
        // It is there, so nothing can be wrong with that.
        let _ = self.reject_checkpoint(id, epoch, step, why);
    }

    /// Progress of superseded attempts, or older than what is known, changes nothing.
    pub(in crate::apply) fn record_progress(
        &mut self,
        progress: &[(JobId, Epoch, Progress)],
    ) -> CommandResult {
        for (job, epoch, progress) in progress {
            let Some(known) = self.state.jobs.get(job) else {
                continue;
            };
            let current = known.attempt.as_ref().is_some_and(|a| a.epoch == *epoch);
            if !current || known.progress.as_deref() == Some(progress) {
                continue;
            }
            if let Some(job) = self.state.job_mut(*job) {
                job.progress = Some(Box::new(*progress));
            }
            let account = self.state.accounts.get(job);
            if account.is_some_and(|account| account.is_news(progress)) {
                self.account(*job, |account, now| account.on_first_steps(now, progress));
            }
        }
        CommandResult::Done
    }
}

fn fault(record: &CheckpointRecord) -> Option<&'static str> {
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
