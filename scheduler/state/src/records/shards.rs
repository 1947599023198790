//! Checkpoints whose shards are on the local disks of several nodes.

use std::sync::Arc;

use berth_types::{CheckpointKey, CheckpointRecord, CheckpointShard, JobId, NodeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::State;
use super::copies::checkpoint_range;

/// Agents have the same limit.
pub(crate) const MAX_SHARDS: u32 = 1_024;
/// Per job. Twice what an agent keeps unacknowledged.
pub(crate) const MAX_INCOMPLETE_SETS: usize = 16;
/// Has the shards of machines that no longer exist. Real ids begin at 1.
const NO_NODE: NodeId = NodeId(0);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeShard {
    pub node: NodeId,
    pub shard: CheckpointShard,
}

/// The verified shards of one checkpoint, which is registered once they are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSet {
    /// By index.
    pub shards: Vec<NodeShard>,
    /// True if a task wrote its shard in answer to a checkpoint request.
    pub was_requested: bool,
}

impl ShardSet {
    pub fn is_complete(&self) -> bool {
        let first = self.shards.first();
        first.is_some_and(|first| first.shard.count as usize == self.shards.len())
    }

    /// Replaces a shard with the same index, and all shards of another count, which predate a resize.
    pub(crate) fn insert(&mut self, new: NodeShard) {
        let CheckpointShard { index, count, .. } = new.shard;
        self.shards
            .retain(|old| old.shard.count == count && old.shard.index != index);
        let position = self.shards.partition_point(|old| old.shard.index < index);
        self.shards.insert(position, new);
    }

    /// The record of the whole checkpoint, once it is complete.
    pub(crate) fn merged_record(&self) -> Option<CheckpointRecord> {
        if !self.is_complete() {
            return None;
        }
        let mut merged = self.shards.first()?.shard.record.clone();
        merged.bytes = 0;
        let mut hash = Sha256::new();
        for NodeShard { shard, .. } in &self.shards {
            merged.bytes = merged.bytes.saturating_add(shard.record.bytes);
            merged.save_ms = merged.save_ms.max(shard.record.save_ms);
            hash.update(shard.record.manifest_sha256.as_bytes());
        }
        let digest: [u8; 32] = hash.finalize().into();
        merged.manifest_sha256 = digest.map(|byte| format!("{byte:02x}")).concat();
        Some(merged)
    }
}

impl State {
    /// Oldest first, so the incomplete ones come last.
    pub(crate) fn shard_sets_of(
        &self,
        job: JobId,
    ) -> impl Iterator<Item = (&CheckpointKey, &Arc<ShardSet>)> {
        self.checkpoint_shards.range(checkpoint_range(job))
    }

    /// Records that a node has a new disk. Its shards keep their records, by which a merged copy serves them.
    pub(crate) fn forget_shards_on(&mut self, node: NodeId) {
        let forget = |shards: &mut [NodeShard]| {
            for part in shards.iter_mut().filter(|part| part.node == node) {
                part.node = NO_NODE;
            }
        };
        let is_affected = |shards: &[NodeShard]| shards.iter().any(|part| part.node == node);
        for (key, mut set) in self.checkpoint_shards.clone() {
            if is_affected(&set.shards) {
                forget(&mut Arc::make_mut(&mut set).shards);
                self.checkpoint_shards.insert(key, set);
            }
        }
        for (job, mut store) in self.job_stores.clone() {
            if store
                .pending_uploads()
                .any(|upload| is_affected(&upload.shards))
            {
                let edited = Arc::make_mut(&mut store);
                let last = edited.ended.as_mut().and_then(|ended| ended.last.as_mut());
                for upload in edited.upload.iter_mut().chain(last) {
                    forget(&mut upload.shards);
                }
                self.job_stores.insert(job, store);
            }
        }
    }

    /// True if some shards of a newer checkpoint than the registered ones have been verified.
    pub fn awaits_shards(&self, job: JobId) -> bool {
        self.shard_sets_of(job).any(|(_, set)| !set.is_complete())
    }

    /// False for a lost or removed node.
    pub fn is_node_present(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| !node.lost)
    }

    /// The present nodes that have copied a checkpoint. A copy that was merged from shards can serve each of them.
    pub fn present_copies(&self, key: CheckpointKey) -> impl Iterator<Item = NodeId> {
        let copies = self.checkpoint_copies.get(&key).into_iter();
        copies
            .flat_map(|copies| copies.nodes.iter().copied())
            .filter(move |node| self.is_node_present(*node))
    }

    /// Empty for a whole checkpoint.
    pub fn shards_of(&self, key: CheckpointKey) -> &[NodeShard] {
        match self.checkpoint_shards.get(&key) {
            Some(set) if set.is_complete() => &set.shards,
            _ => &[],
        }
    }

    pub fn are_shards_present(&self, shards: &[NodeShard]) -> bool {
        shards.iter().all(|part| self.is_node_present(part.node))
    }
}
