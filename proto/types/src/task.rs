//! A task's identity and state, as the log records them.

use serde::{Deserialize, Serialize};

use crate::{Epoch, HostUsage, JobId, Rank};

/// One task of one attempt.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TaskKey {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// The task.
    pub rank: Rank,
}

/// How a task ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskExit {
    /// Exit code, 128+n for signal n, -1 if it could not start.
    pub code: i32,
    /// When, by the node's clock.
    pub at_ms: u64,
    /// What went wrong before or beside the exit code; empty if nothing did.
    pub reason: String,
    /// True if the node and not the job is to blame (a leased port in use, no space, …): not charged to the job.
    pub node_fault: bool,
    /// What its processes have used, if that is known.
    #[serde(default)]
    pub usage: Option<HostUsage>,
}

impl TaskExit {
    /// In the reason of a task that its node has stopped on a leader's word.
    pub const STOPPED: &str = "stopped by the scheduler";
    /// In the reason of a failed task in which a copy of a standby has run.
    pub const WARM_START: &str = "it started from a standby";
}

/// What an agent has of one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskInventory {
    /// Accepted, not started yet.
    Preparing,
    /// Its process runs.
    Running {
        /// When it started.
        since_ms: u64,
    },
    /// Its process is gone; the record is durable on the node.
    Ended(TaskExit),
}
