//! How an agent learns whether jobs still need their files on its node.
//!
//! An answer holds only for the moment, because `berth requeue` can make a finished job's checkpoints needed again.

use berth_types::JobId;
use serde::{Deserialize, Serialize};

/// Maximum jobs in one query. A leader ignores the rest.
pub const MAX_QUERIED_JOBS: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOwnerQuery {
    pub id: u64,
    pub jobs: Vec<JobId>,
}

/// Sorts the jobs of the query with the same id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOwnerAnswer {
    pub id: u64,
    /// Unfinished, or with a checkpoint that awaits its upload or that an unfinished job has inherited.
    pub needed: Vec<JobId>,
    /// Unfinished, but all their checkpoints are in a store or on the other node that wrote them.
    pub redundant: Vec<JobId>,
    pub finished: Vec<JobId>,
    /// Missing from the backup that the cluster was restored from.
    pub unknown: Vec<JobId>,
}
