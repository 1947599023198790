//! The rollout of the learned policy, as the log has it.

use std::sync::Arc;

use berth_types::{PolicyArtifact, PolicyStage, PolicyTrial, SHIPPED};
use serde::{Deserialize, Serialize};

/// How much say the learned policy has, and by which artifact. Every master has the artifacts, so whoever leads next decides by
/// the same one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// What holds.
    pub stage: PolicyStage,
    /// Counts changes of it: what was found out about an earlier one says nothing of this one.
    pub serial: u64,
    /// When it was changed last.
    pub since_ms: u64,
    /// Who did.
    pub user: String,
    /// Why.
    pub reason: String,
    /// What a rollback returns to, the newest last.
    pub before: Vec<PolicyStage>,
    /// In the order in which they were loaded.
    pub artifacts: Vec<Arc<PolicyArtifact>>,
    /// The candidate that is being tried.
    #[serde(default)]
    pub trial: Option<PolicyTrial>,
}

impl Rollout {
    /// A loaded artifact.
    pub fn artifact(&self, version: &str) -> Option<&Arc<PolicyArtifact>> {
        self.artifacts.iter().find(|a| a.version == version)
    }

    /// True if the learned policy can decide by this artifact.
    pub fn has(&self, version: &str) -> bool {
        version == SHIPPED || self.artifact(version).is_some()
    }
}
