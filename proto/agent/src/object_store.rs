//! Orders and reports about object stores, and about checkpoints whose shards are on several nodes.

use berth_types::{
    CheckpointKey, CheckpointRecord, CheckpointShard, Epoch, JobId, ShardHolder, StoreAccess,
    StoreLocation,
};
use serde::{Deserialize, Serialize};

/// What a task needs from object stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStores {
    /// The leader has the job's checkpoints uploaded, so their shards may be on several nodes.
    pub durable_checkpoints: bool,
    pub resume_sources: Vec<ResumeSource>,
    /// One for each dataset that the agent reads from a store itself.
    pub datasets: Vec<StoreLocation>,
}

/// Where the entry of `resume_from` with this epoch and step is, besides on its holders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeSource {
    pub epoch: Epoch,
    pub step: u64,
    /// All shards in order, or none.
    pub shards: Vec<ShardHolder>,
    pub durable: Option<DurableCopy>,
}

/// A checkpoint that is committed in a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableCopy {
    /// Has the checkpoint's URL, and the hash of the manifest there.
    pub record: CheckpointRecord,
    pub access: StoreAccess,
}

/// Instructs an agent to upload a shard, and to keep its checkpoint on disk until the upload ends.
///
/// A repeated order changes nothing while the upload runs, and gets a new [`UploadResult`] after its end. An order for
/// another checkpoint of the job cancels this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadOrder {
    pub job: JobId,
    pub shard: CheckpointShard,
    /// The checkpoint's directory in the store.
    pub target: StoreLocation,
}

impl UploadOrder {
    pub fn key(&self) -> CheckpointKey {
        self.shard.record.key(self.job)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedShard {
    pub job: JobId,
    pub shard: CheckpointShard,
    /// As in [`TaskEvent::CheckpointVerified`](crate::TaskEvent::CheckpointVerified).
    pub trains_on: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadResult {
    pub checkpoint: CheckpointKey,
    pub shard: u32,
    /// `None` if the shard's files and manifest are in the store.
    pub failure: Option<UploadFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadFailure {
    /// The node's files are missing or damaged, and the store is not to blame.
    pub is_local: bool,
    /// At most [`MAX_HOST_TEXT_BYTES`](berth_types::host::MAX_HOST_TEXT_BYTES).
    pub reason: String,
}
