//! Collects a checkpoint's shards from several nodes.
//!
//! Each shard is logged as it comes, since its agent forgets it once its task's exit is logged. That may be a leader
//! before the last shard.

use std::sync::Arc;

use berth_types::{CheckpointKey, JobId};

use super::checkpoints::check_checkpoint;
use crate::NodeShard;
use crate::apply::{Rejection, transition::Transition};
use crate::records::{MAX_INCOMPLETE_SETS, MAX_SHARDS};

impl Transition<'_> {
    pub(super) fn add_shard(
        &mut self,
        id: JobId,
        part: &NodeShard,
        trains_on: bool,
    ) -> Result<(), Rejection> {
        let job = self.require_job(id)?;
        let shard = &part.shard;
        check_checkpoint(job, &shard.record)?;
        if shard.index >= shard.count || shard.count > MAX_SHARDS {
            let what = "its shard's number is out of range";
            return Err(Rejection::BadCheckpoint { job: id, what });
        }
        if !self.state.nodes.contains_key(&part.node) {
            return Err(Rejection::NoSuchNode(part.node));
        }
        let key = shard.record.key(id);
        if job
            .checkpoints
            .first()
            .is_some_and(|newest| newest.key(id) >= key)
        {
            return Ok(());
        }

        let set = Arc::make_mut(self.state.checkpoint_shards.entry(key).or_default());
        set.insert(part.clone());
        set.was_requested |= !trains_on;
        let trains_on = !set.was_requested;
        if let Some(record) = set.merged_record() {
            return self.record_checkpoint(id, &record, trains_on);
        }
        self.prune_shards(id);
        Ok(())
    }

    /// Keeps the shards of registered checkpoints, and of the newest that may yet be completed.
    pub(super) fn prune_shards(&mut self, id: JobId) {
        let mut gone: Vec<CheckpointKey> = Vec::new();
        let mut incomplete = Vec::new();
        for (&key, set) in self.state.shard_sets_of(id) {
            let Some(job) = self.state.job(id) else {
                gone.push(key);
                continue;
            };
            let mut registered = job.checkpoints.iter().map(|record| record.key(id));
            if set.is_complete() {
                if !registered.any(|other| other == key) {
                    gone.push(key);
                }
            } else if key.epoch == job.epoch && registered.all(|other| other < key) {
                incomplete.push(key);
            } else {
                gone.push(key);
            }
        }
        gone.extend(incomplete.into_iter().rev().skip(MAX_INCOMPLETE_SETS));
        for key in gone {
            self.state.checkpoint_shards.remove(&key);
        }
    }
}
