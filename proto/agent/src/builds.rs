//! Orders and reports about the environments that nodes build.

use berth_types::EnvironmentId;
use berth_types::builds::BuildResult;
use serde::{Deserialize, Serialize};

use crate::LaunchTask;

/// Asks a node to build an environment unless it has it. A repeated order changes nothing while the build runs, and
/// gets a new result after its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildOrder {
    pub environment: EnvironmentId,
    /// The build as a task without a command or GPUs.
    pub launch: LaunchTask,
    /// The versions to install; `None` if this build chooses them.
    pub resolution: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildReport {
    /// All environments in the node's store.
    pub cached: Vec<EnvironmentId>,
    /// All builds that run.
    pub running: Vec<EnvironmentId>,
    pub ended: Option<BuildResult>,
}
