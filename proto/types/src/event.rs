//! The event log's record.

use serde::{Deserialize, Serialize};

use crate::{JobId, NodeId};

/// A committed entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Event")]
pub struct ClusterEvent {
    /// Sequence number, from 1 over the cluster's lifetime.
    pub seq: u64,
    /// The replicated state's time when the event happened.
    pub at_ms: u64,
    /// A stable identifier, such as `job.submitted`.
    pub kind: String,
    pub job: Option<JobId>,
    pub node: Option<NodeId>,
    /// Human-readable description.
    pub text: String,
}
