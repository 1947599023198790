//! Records of verified checkpoints, and of their copies on other nodes.

use serde::{Deserialize, Serialize};

use crate::{Epoch, JobId, NodeId};

/// One file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFile {
    /// Path relative to the checkpoint's directory.
    pub path: String,
    pub bytes: u64,
    /// Lower-case hexadecimal SHA-256 of the content.
    pub sha256: String,
}

/// The log's record of a checkpoint that an agent has verified. The manifest itself stays with the files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// The attempt that wrote the checkpoint.
    pub epoch: Epoch,
    /// The training step at which the checkpoint was taken.
    pub step: u64,
    /// Absolute path of the checkpoint's directory, or its URL in an object store.
    pub path: String,
    /// Total size of the files.
    pub bytes: u64,
    /// Hash of the manifest, to detect changes to it.
    pub manifest_sha256: String,
    /// How long saving took.
    pub save_ms: u64,
}

/// One task's part of a checkpoint that is spread over several nodes. A whole checkpoint is shard 0 of 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointShard {
    pub index: u32,
    pub count: u32,
    /// Has the checkpoint's directory on the shard's node, and the size and manifest hash of this shard alone.
    pub record: CheckpointRecord,
}

/// Identifies a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckpointKey {
    pub job: JobId,
    /// The attempt that wrote the checkpoint.
    pub epoch: Epoch,
    pub step: u64,
}

/// A node that has a checkpoint on its local disk and serves it to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointHolder {
    /// The attempt that wrote the checkpoint.
    pub epoch: Epoch,
    pub step: u64,
    /// The node's name, which must match its certificate.
    pub node: String,
    /// `host:port` of the node's agent.
    pub address: String,
}

/// The node that has a shard on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHolder {
    pub shard: CheckpointShard,
    /// The node's name, which must match its certificate.
    pub node: String,
    /// `host:port` of the node's agent.
    pub address: String,
}

/// Instructs an agent to keep a copy of another node's checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "CopyOrder")]
pub struct CheckpointCopyOrder {
    pub job: JobId,
    pub record: CheckpointRecord,
    /// Nodes to fetch from, nearest first.
    pub holders: Vec<CheckpointHolder>,
    /// For a checkpoint on several nodes, all shards in order. The agent merges them, and ignores `holders`.
    #[serde(default)]
    pub shards: Vec<ShardHolder>,
}

impl CheckpointCopyOrder {
    pub fn key(&self) -> CheckpointKey {
        self.record.key(self.job)
    }
}

/// The checkpoint copies that an agent keeps for other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "CopyStore")]
pub struct CheckpointCopyStore {
    /// The `host:port` from which other nodes fetch checkpoints.
    pub address: String,
    pub copies: Vec<CheckpointKey>,
}

/// The nodes that have a checkpoint, for job views.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "CheckpointPlaces")]
pub struct CheckpointLocations {
    /// The attempt that wrote the checkpoint.
    pub epoch: Epoch,
    pub step: u64,
    pub written_on: Option<NodeId>,
    /// Nodes that have a copy, ascending.
    pub copied_to: Vec<NodeId>,
}

impl CheckpointRecord {
    /// True if `path` is a store's URL.
    pub fn is_durable(&self) -> bool {
        self.path.starts_with("s3://") || self.path.starts_with("file://")
    }

    pub fn key(&self, job: JobId) -> CheckpointKey {
        CheckpointKey {
            job,
            epoch: self.epoch,
            step: self.step,
        }
    }
}
