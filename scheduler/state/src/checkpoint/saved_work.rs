//! How much of a job's run time its checkpoints hold. Recorded only for jobs with a deadline.
//!
//! A time limit applies to each attempt anew. A deadline takes it as the length of one uninterrupted run, of which a
//! resumed attempt needs only the rest.

use std::collections::BTreeSet;

use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{CheckpointKey, CheckpointRecord, JobId, NodeId};

use crate::{Job, State};

impl State {
    /// The run time that the job would not repeat if all spot nodes were reclaimed now.
    pub fn saved_work_ms(&self, job: &Job) -> u64 {
        if job.resumes_badly() {
            return 0;
        }
        let mut known = self.known_checkpoints(job).into_iter();
        let safe = known.find(|record| self.survives_reclaim(job, record.key(job.id)));
        safe.map_or(0, |record| work_until_ms(job, record.step))
    }

    fn survives_reclaim(&self, job: &Job, key: CheckpointKey) -> bool {
        let is_safe = |id: NodeId| {
            let node = self.nodes.get(&id);
            node.is_some_and(|node| !node.lost && !node.spec.admission.spot)
        };
        let copies = self.checkpoint_copies.get(&key);
        job.spec.checkpoint.has_shared_dir()
            || self.durable_record(key).is_some()
            || copies.is_some_and(|copies| copies.holders().any(is_safe))
    }

    /// Notes the run time behind a checkpoint that the current attempt has just registered.
    pub(crate) fn record_saved_work(&mut self, id: JobId, record: &CheckpointRecord, now_ms: u64) {
        let Some(job) = self.job(id) else { return };
        let Some(attempt) = &job.attempt else { return };
        if self.cluster_version < RELEASE_0_5
            || job.spec.effective_deadline_ms().is_none()
            || attempt.epoch != record.epoch
        {
            return;
        }
        let resumed_step = attempt.resumed_step.unwrap_or(0);
        if record.step <= resumed_step {
            return;
        }
        let resumed_ms = work_until_ms(job, resumed_step);
        let account = self.accounts.get(&id);
        let worked_ms = now_ms
            .saturating_sub(attempt.started_ms)
            .saturating_sub(job.uncounted_ms)
            .saturating_sub(account.map_or(0, |account| account.startup_ms()))
            .saturating_sub(record.save_ms);

        let known = self.known_checkpoints(job).into_iter();
        let mut needed: BTreeSet<u64> = known.map(|known| known.step).collect();
        if let Some(store) = self.job_stores.get(&id)
            && let Some(upload) = &store.upload
        {
            needed.insert(upload.checkpoint.step);
        }
        let Some(job) = self.job_mut(id) else { return };
        let by_step = &mut job.checkpointing.get_or_insert_default().work_ms_by_step;
        by_step.retain(|step, _| needed.contains(step));
        by_step.insert(resumed_step, resumed_ms);
        by_step
            .entry(record.step)
            .or_insert(resumed_ms.saturating_add(worked_ms));
    }
}

/// A step without an entry counts as the last earlier one that has one.
fn work_until_ms(job: &Job, step: u64) -> u64 {
    let Some(status) = &job.checkpointing else {
        return 0;
    };
    let entry = status.work_ms_by_step.range(..=step).next_back();
    entry.map_or(0, |(_, work_ms)| *work_ms)
}
