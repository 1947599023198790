//! Orphans: tasks that were started after the backup from which a cluster was restored.

use serde::{Deserialize, Serialize};

use crate::TaskKey;

/// What an agent knows of a task of which the masters have no record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskDescription {
    /// Which task.
    pub key: TaskKey,
    /// Its job's name.
    pub job_name: String,
    /// Who submitted it.
    pub user: String,
    /// Indices of the GPUs that it holds a share of.
    pub gpus: Vec<u16>,
    /// Its CPUs in thousandths.
    pub millicpu: u32,
    /// Its memory.
    pub mem_bytes: u64,
    /// When it started, by the node's clock; 0 if it does not run.
    pub since_ms: u64,
    /// Its failure does not stop the other tasks.
    pub independent: bool,
    /// The end of rank 0 stops the other tasks.
    pub allocation: bool,
    /// The ports that it leases on its node. From cluster version 18 on.
    #[serde(default)]
    pub ports: Vec<u16>,
}

impl crate::JobSpec {
    /// True for the record of a job that the backup lacked. No other job is without a command and a launcher.
    pub fn is_lost(&self) -> bool {
        self.launcher.is_none()
            && !self.has_roles()
            && self.groups.iter().all(|group| group.command.is_empty())
    }
}
