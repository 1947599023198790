//! The rollout of the learned policy: its mode, its artifacts, and statistics on its decisions.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::cluster_version::RELEASE_0_3;
use crate::job::validate_name;
use crate::validation::ErrorList;
use crate::{JobId, PlacementReport, ValidationError, WeekReplay};

/// The version name of the artifact built into the binary.
pub const SHIPPED_ARTIFACT: &str = "shipped";
/// Artifacts are replicated through the log, whose entries are limited to a megabyte.
pub const MAX_ARTIFACT_BYTES: usize = 256 << 10;
/// The cluster version that introduced the rollout.
const ROLLOUT_SINCE: u32 = 3;
/// 2^64 divided by the golden ratio, for Fibonacci hashing.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// How much control the learned policy has, relative to the configured policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyMode {
    /// The learned policy does not run.
    #[default]
    Off,
    /// The learned policy runs and is evaluated, but only the configured policy decides.
    Shadow,
    /// The learned policy decides for some jobs, and the configured policy for the rest.
    Canary(CanaryScope),
    /// The learned policy decides for all jobs.
    Live,
}

/// Selects the jobs for which the learned policy decides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CanaryScope {
    /// All jobs of a queue.
    Queue(String),
    /// A percentage of jobs, chosen by a hash of their ids.
    Percent(u8),
}

impl CanaryScope {
    /// True if the learned policy decides about this job.
    pub fn covers(&self, job: JobId, queue: &str) -> bool {
        match self {
            CanaryScope::Queue(name) => *name == queue,
            // The hash spreads consecutive ids. Covered jobs stay covered when the percentage grows.
            CanaryScope::Percent(percent) => {
                let hash = job.0.wrapping_mul(HASH_MULTIPLIER) >> 32;
                hash % 100 < u64::from(*percent)
            }
        }
    }
}

impl PolicyMode {
    /// True if the learned policy decides for at least some jobs.
    pub fn decides(&self) -> bool {
        matches!(self, PolicyMode::Canary(_) | PolicyMode::Live)
    }

    /// The mode's stable name, without a canary's scope.
    pub fn name(&self) -> &'static str {
        match self {
            PolicyMode::Off => "off",
            PolicyMode::Shadow => "shadow",
            PolicyMode::Canary(_) => "canary",
            PolicyMode::Live => "live",
        }
    }

    pub fn validate(&self) -> Vec<ValidationError> {
        let mut errors = Vec::new();
        match self {
            PolicyMode::Canary(CanaryScope::Queue(queue)) => {
                validate_name("queue", queue, &mut errors)
            }
            PolicyMode::Canary(CanaryScope::Percent(percent)) if !(1..=99).contains(percent) => {
                let hint = "from 1 to 99; `live` covers all jobs and `shadow` none";
                errors.reject("percent", percent.to_string(), hint);
            }
            _ => {}
        }
        errors
    }
}

impl fmt::Display for PolicyMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PolicyMode::Canary(CanaryScope::Queue(queue)) => write!(f, "canary for queue {queue}"),
            PolicyMode::Canary(CanaryScope::Percent(percent)) => {
                write!(f, "canary for {percent}% of jobs")
            }
            other => f.write_str(other.name()),
        }
    }
}

/// A mode and an artifact: the unit of rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyStage {
    pub mode: PolicyMode,
    /// The artifact's version, or [`SHIPPED_ARTIFACT`].
    pub artifact: String,
}

impl Default for PolicyStage {
    fn default() -> Self {
        Self {
            mode: PolicyMode::Off,
            artifact: SHIPPED_ARTIFACT.to_owned(),
        }
    }
}

/// Weights of the learned policy, with their model card.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyArtifact {
    /// Name and version, unique in the cluster.
    pub version: String,
    /// Hash of the weights, in hexadecimal digits.
    pub sha256: String,
    /// Version of the feature schema used in training.
    pub schema: u32,
    /// The command that reproduces the artifact.
    pub recipe: String,
    /// Evaluation results, as a Markdown table.
    pub results: String,
    /// The contents of the artifact's file.
    pub file: Vec<u8>,
}

/// A change to the rollout. Stored in the log, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyChange {
    Mode(PolicyMode),
    /// Stores an artifact for later promotion.
    Load(PolicyArtifact),
    /// Activates a loaded artifact or [`SHIPPED_ARTIFACT`].
    Promote(String),
    /// Restores the previous mode and artifact.
    RollBack,
    /// Starts a trial, which moves an artifact through shadow and canary to live automatically. The current policy
    /// continues meanwhile.
    Try(String),
    /// Discards the candidate of this version, and ends its trial.
    Drop(String),
}

impl PolicyChange {
    /// The first cluster version that supports this change.
    pub fn min_cluster_version(&self) -> u32 {
        match self {
            PolicyChange::Try(_) | PolicyChange::Drop(_) => RELEASE_0_3,
            _ => ROLLOUT_SINCE,
        }
    }
}

/// The result that `berth-train site` writes to [`TrainingResult::FILE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingResult {
    /// The version of the candidate in [`TrainingResult::CANDIDATE`].
    pub version: String,
    /// The candidate is significantly better than the current policy on the newest jobs.
    pub wins: bool,
    /// A one-sentence summary of the comparison.
    pub summary: String,
    /// Present only if training ran on a backup.
    #[serde(default)]
    pub replay: Option<WeekReplay>,
}

impl TrainingResult {
    /// The trainer's arguments for running on a backup.
    pub const ARGUMENTS: [&str; 4] = ["site", "--format", "berth", "--skip-oversized"];
    /// The result's JSON file in the trainer's directory.
    pub const FILE: &str = "comparison.json";
    /// The candidate's weights in the trainer's directory.
    pub const CANDIDATE: &str = "candidate.safetensors";

    /// The rollout changes that follow from this result, given the candidate's file.
    pub fn changes(&self, file: Vec<u8>) -> Vec<PolicyChange> {
        let version = self.version.clone();
        if !self.wins {
            return vec![PolicyChange::Drop(version)];
        }
        // Only the file is sent; the other fields are read from it when it is loaded.
        let artifact = PolicyArtifact {
            file,
            ..PolicyArtifact::default()
        };
        vec![PolicyChange::Load(artifact), PolicyChange::Try(version)]
    }
}

/// A candidate artifact that is being evaluated for promotion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTrial {
    /// The candidate, in shadow or as a canary.
    pub stage: PolicyStage,
    /// When the candidate entered this stage.
    pub since_ms: u64,
}

/// The rollout as the API returns it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyView {
    /// The configured policy.
    pub configured: String,
    /// The current mode and artifact.
    pub stage: PolicyStage,
    /// When `stage` last changed; 0 if it never has.
    pub since_ms: u64,
    /// The user who made the last change.
    pub user: String,
    /// The reason for the last change.
    pub reason: String,
    /// The stage that a rollback restores.
    pub before: Option<PolicyStage>,
    /// Artifacts in load order, without their files. Clients see the shipped artifact first.
    pub artifacts: Vec<PolicyArtifact>,
    /// Statistics since the last change, or since this leader was elected.
    #[serde(rename = "tally")]
    pub stats: PolicyStats,
    /// The running trial. If set, `stats` describes its candidate.
    #[serde(default)]
    pub trial: Option<PolicyTrial>,
    /// The number of entries in the learned state, by subject.
    #[serde(default)]
    pub learned: BTreeMap<String, u64>,
    #[serde(default)]
    pub placement: PlacementReport,
    /// The replay from the last training run.
    #[serde(default)]
    pub replay: Option<WeekReplay>,
    /// What training minimises. The master that answers the client sets it, unless it is older than 0.5.0.
    #[serde(default)]
    pub train_objective: String,
}

/// Statistics on the learned policy's decisions since its last change, or since the leader was elected.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename = "PolicyTally")]
pub struct PolicyStats {
    /// Rounds in which the learned policy was due and ran.
    pub decisions: u64,
    /// Rounds whose decision was discarded, by reason.
    pub fallbacks: BTreeMap<String, u64>,
    /// Jobs that either policy would have started, stopped or changed.
    pub jobs: u64,
    /// The part of `jobs` on which the two policies disagreed.
    pub differing: u64,
    /// The share of utility lost or of jobs badly placed, by the heuristic's estimate, averaged over recent decisions.
    pub regret: f64,
}

/// Explains the learned policy's decision for a job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyExplanation {
    pub job: JobId,
    /// When the decision was made.
    pub at_ms: u64,
    /// The version of the artifact that made the decision.
    pub artifact: String,
    /// The learned policy's decision, in human-readable form.
    pub learned: String,
    /// The configured policy's decision in the same round.
    pub configured: String,
    /// The learned policy's decision was the one applied.
    #[serde(rename = "counted")]
    pub was_applied: bool,
    /// The scored configuration, such as `4 x a100`.
    pub configuration: String,
    /// Natural logarithm of the factor by which the network scaled the configuration's utility.
    pub score: f64,
    /// Contributions to the score, strongest first.
    pub features: Vec<PolicyFeature>,
}

/// A feature's contribution to a score.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyFeature {
    /// The feature's documented name.
    pub name: String,
    pub value: f64,
    /// How much lower the score would be if the feature had its typical value in training.
    #[serde(rename = "moved")]
    pub contribution: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_covers_its_percentage_and_keeps_jobs_as_it_grows() {
        let covered = |percent| {
            let canary = CanaryScope::Percent(percent);
            let jobs = (1..=10_000).map(JobId);
            jobs.filter(|job| canary.covers(*job, "any"))
                .collect::<Vec<_>>()
        };
        let few = covered(10);
        let many = covered(30);
        // About 10 % and 30 % of the 10,000 jobs.
        assert!((900..1_100).contains(&few.len()), "{}", few.len());
        assert!((2_800..3_200).contains(&many.len()), "{}", many.len());
        assert!(few.iter().all(|job| many.contains(job)));
    }
}
