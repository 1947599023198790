//! The replicated rollout state of the learned policy.

use std::sync::Arc;

use berth_types::{PolicyArtifact, PolicyStage, PolicyTrial, SHIPPED_ARTIFACT};
use serde::{Deserialize, Serialize};

/// The learned policy's mode and artifacts (its model files). Every master has them, so a new leader uses the same
/// model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Rollout")]
pub struct PolicyRollout {
    /// The current stage.
    pub stage: PolicyStage,
    /// A counter of stage changes, so that findings about an earlier stage are not applied to this one.
    pub serial: u64,
    /// The time of the last change.
    pub since_ms: u64,
    /// The user who made the last change.
    pub user: String,
    /// The reason for the last change.
    pub reason: String,
    /// The stages that rollbacks return to, newest last.
    #[serde(rename = "before")]
    pub previous_stages: Vec<PolicyStage>,
    /// The artifacts, in the order in which they were loaded.
    pub artifacts: Vec<Arc<PolicyArtifact>>,
    /// The candidate that is being tried.
    #[serde(default)]
    pub trial: Option<PolicyTrial>,
}

impl PolicyRollout {
    pub fn artifact(&self, version: &str) -> Option<&Arc<PolicyArtifact>> {
        self.artifacts.iter().find(|a| a.version == version)
    }

    /// True if the artifact is loaded, or is the shipped one.
    pub fn has_artifact(&self, version: &str) -> bool {
        version == SHIPPED_ARTIFACT || self.artifact(version).is_some()
    }
}
