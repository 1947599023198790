//! Orphans: tasks that were started after the backup from which a cluster was restored.

use serde::{Deserialize, Serialize};

use crate::{JobSpec, TaskKey};

/// An agent's description of a task that the masters have no record of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskDescription {
    pub key: TaskKey,
    pub job_name: String,
    pub user: String,
    /// Indices of the GPUs that the task has a share of.
    pub gpus: Vec<u16>,
    pub millicpu: u32,
    pub mem_bytes: u64,
    /// Start time by the node's clock; 0 if the task is not running.
    pub since_ms: u64,
    /// The task's failure does not stop the other tasks.
    pub independent: bool,
    /// The end of rank 0 stops the other tasks.
    pub allocation: bool,
    /// The ports leased to the task. Since cluster version 18.
    #[serde(default)]
    pub ports: Vec<u16>,
}

impl JobSpec {
    /// True for the placeholder spec of a job that the backup lacked. Every other job has a command or a launcher.
    pub fn is_orphan_stub(&self) -> bool {
        self.launcher.is_none()
            && !self.has_roles()
            && self.groups.iter().all(|group| group.command.is_empty())
    }
}
