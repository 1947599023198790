//! Saving the logs and results of ended tasks, so that they outlive their node.

use serde::{Deserialize, Serialize};

/// How long a node holds what it has taken over from a pool's node.
pub const MOVED_RETENTION_MS: u64 = 7 * 86_400_000;

/// Has a drained node's outputs saved. The leader repeats it to that node and to the holder until it is done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputOrder {
    pub node: String,
    /// When the node was drained, which identifies the order.
    pub drained_ms: u64,
    /// `host:port` of the node's agent.
    pub address: String,
    /// The node that pulls the outputs; empty for the site's store.
    pub holder: String,
}

/// Answers an [`OutputOrder`]. It comes from the holder, if there is one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputProgress {
    pub node: String,
    pub drained_ms: u64,
    /// Jobs of which something is not saved yet; `None` until they are counted.
    pub jobs_left: Option<u64>,
    /// What has been written. A failed transfer is subtracted, so that retries do not look like progress.
    pub bytes: u64,
    /// The last failure, if any.
    pub error: String,
}

/// What has become of the machine that ran a task, and of its outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputWhereabouts {
    /// Tells the job from an earlier one with its id.
    pub submitted_ms: u64,
    pub departure: Option<NodeDeparture>,
    /// The names of the nodes that may have taken the outputs over, the likeliest first.
    pub holders: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeDeparture {
    Terminated,
    Removed,
}

impl NodeDeparture {
    pub fn text(self) -> &'static str {
        match self {
            Self::Terminated => "was terminated by its pool",
            Self::Removed => "was removed",
        }
    }
}
