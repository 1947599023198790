//! Standbys: Python processes that load a job's imports in advance, so that its next tasks start faster.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::LaunchTask;

/// Maximum size of [`PythonImports::recipe`].
pub const MAX_RECIPE_BYTES: usize = 128 << 10;

/// What a job's program had imported by its first step. May contain values of environment variables, so it must not
/// appear in logs or API responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PythonImports {
    /// The interpreter that the program runs in.
    pub python: String,
    /// Opaque data that only Berth's Python package interprets.
    pub recipe: String,
}

/// Asks a node to prepare a standby for a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyOrder {
    /// Any task of the job, which supplies the account, variables and files.
    pub launch: LaunchTask,
    /// If `None`, only the job's files are fetched.
    pub imports: Option<Arc<PythonImports>>,
    /// Whether tasks will start on the node soon. If not, the standby is a precaution against failures.
    pub is_planned: bool,
}
