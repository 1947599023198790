//! Standbys: what a node makes ready for a job's next tasks while the present ones run.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::LaunchTask;

/// Most bytes of [`Imports::recipe`].
pub const MAX_RECIPE_BYTES: usize = 128 << 10;

/// What a job's program had imported by its first step. It may have values of variables, so it is in no log and no answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imports {
    /// The interpreter.
    pub python: String,
    /// For the Python package alone.
    pub recipe: String,
}

/// A node is to get ready for a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyOrder {
    /// Any task of the job: for its account, variables and files.
    pub launch: LaunchTask,
    /// Without them, only its files are fetched.
    pub imports: Option<Arc<Imports>>,
    /// Tasks will start there soon. Otherwise it is for a failure.
    pub is_planned: bool,
}
