//! The event log's record.

use serde::{Deserialize, Serialize};

use crate::{JobId, NodeId};

/// Something that happened, as committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Counted from 1 over the cluster's life.
    pub seq: u64,
    /// State time.
    pub at_ms: u64,
    /// What kind, such as `job.submitted`. Stable.
    pub kind: String,
    /// The job concerned.
    pub job: Option<JobId>,
    /// The node concerned.
    pub node: Option<NodeId>,
    /// For people.
    pub text: String,
}
