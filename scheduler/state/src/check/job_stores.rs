//! Checks that durable checkpoints only advance, that an upload has each shard once, and that shards are complete
//! exactly if their checkpoint is registered.

use berth_types::{CheckpointKey, CheckpointRecord};

use super::ViolationReport;
use crate::{MAX_DURABLE_CHECKPOINTS, NodeShard, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (&id, store) in &state.job_stores {
        let is_live = state.job(id).is_some();
        report.expect(is_live == store.ended.is_none(), "STORE_JOB", || {
            format!("the store of job {id} is wrong about its end")
        });
        let durable = &store.checkpoints;
        let is_committed = |record: &CheckpointRecord| {
            record.is_durable() && (record.epoch.0 == 0 || !store.is_behind(record.key(id)))
        };
        let is_valid = durable.len() <= MAX_DURABLE_CHECKPOINTS
            && durable.is_sorted_by(|a, b| a.key(id) > b.key(id))
            && durable.iter().all(is_committed);
        report.expect(is_valid, "DURABLE_ORDER", || {
            format!("durable checkpoints of job {id} are out of order or too many")
        });
        let advances = store
            .pending_uploads()
            .all(|upload| store.is_behind(upload.checkpoint));
        let open = store.upload.as_ref();
        let is_whole = open.is_none_or(|upload| has_each_shard(upload.checkpoint, &upload.shards));
        report.expect(advances && is_whole, "UPLOAD", || {
            format!("job {id} uploads an old checkpoint, or only part of one")
        });
    }
    for (&key, set) in &state.checkpoint_shards {
        let is_valid = state.job(key.job).is_some_and(|job| {
            let is_registered = job
                .checkpoints
                .iter()
                .any(|record| record.key(job.id) == key);
            is_registered == has_each_shard(key, &set.shards)
        });
        report.expect(is_valid, "SHARDS", || {
            format!("the shards of {key:?} do not match its job's checkpoints")
        });
    }
}

fn has_each_shard(key: CheckpointKey, shards: &[NodeShard]) -> bool {
    !shards.is_empty()
        && shards
            .iter()
            .zip(0u32..)
            .all(|(NodeShard { shard, .. }, index)| {
                shard.index == index
                    && shard.count as usize == shards.len()
                    && shard.record.key(key.job) == key
            })
}
