//! The rollout of the learned policy: how much say it has, and by which artifact it decides.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::{Fault, JobId};

/// The artifact that comes with the program.
pub const SHIPPED: &str = "shipped";
/// Largest artifact: it travels through the log, which takes no entry beyond a megabyte.
pub const MAX_ARTIFACT_BYTES: usize = 256 << 10;

/// How much say the learned policy has beside the configured one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyMode {
    /// None: it is not asked.
    #[default]
    Off,
    /// It is asked and its answers are counted, but only the configured policy decides.
    Shadow,
    /// It decides about some jobs, and the configured policy about all others.
    Canary(Canary),
    /// It decides.
    Live,
}

/// For which jobs the learned policy decides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Canary {
    /// Those of a queue.
    Queue(String),
    /// So many of a hundred, by their ids.
    Percent(u8),
}

impl Canary {
    /// True if the learned policy decides about this job.
    pub fn covers(&self, job: JobId, queue: &str) -> bool {
        match self {
            Canary::Queue(name) => *name == queue,
            // Spreads ids that follow each other; the same jobs stay covered when the share grows.
            Canary::Percent(percent) => {
                let mixed = job.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                mixed % 100 < u64::from(*percent)
            }
        }
    }
}

impl PolicyMode {
    /// True if its decisions count for some jobs at least.
    pub fn decides(&self) -> bool {
        matches!(self, PolicyMode::Canary(_) | PolicyMode::Live)
    }

    /// Its name, without what it covers. Stable.
    pub fn name(&self) -> &'static str {
        match self {
            PolicyMode::Off => "off",
            PolicyMode::Shadow => "shadow",
            PolicyMode::Canary(_) => "canary",
            PolicyMode::Live => "live",
        }
    }

    /// Every fault of it.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        match self {
            PolicyMode::Canary(Canary::Queue(queue)) => name_faults("queue", queue, &mut faults),
            PolicyMode::Canary(Canary::Percent(percent)) if !(1..=99).contains(percent) => {
                let hint = "from 1 to 99; `live` covers all jobs and `shadow` none";
                faults.push(Fault::new("percent", percent.to_string(), hint));
            }
            _ => {}
        }
        faults
    }
}

impl fmt::Display for PolicyMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PolicyMode::Canary(Canary::Queue(queue)) => write!(f, "canary for queue {queue}"),
            PolicyMode::Canary(Canary::Percent(percent)) => {
                write!(f, "canary for {percent}% of jobs")
            }
            other => f.write_str(other.name()),
        }
    }
}

/// What can be returned to: a mode and an artifact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyStage {
    /// How much say the learned policy has.
    pub mode: PolicyMode,
    /// Version of the artifact that it decides by, or [`SHIPPED`].
    pub artifact: String,
}

impl Default for PolicyStage {
    fn default() -> Self {
        Self {
            mode: PolicyMode::Off,
            artifact: SHIPPED.to_owned(),
        }
    }
}

/// Weights of the learned policy, with what their card says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyArtifact {
    /// Its name and version, unique in the cluster.
    pub version: String,
    /// Hash of the weights, in hexadecimal digits.
    pub sha256: String,
    /// Version of the features that it was trained on.
    pub schema: u32,
    /// The command that makes it again.
    pub recipe: String,
    /// What it was measured to do, as a table in Markdown.
    pub results: String,
    /// The whole file.
    pub file: Vec<u8>,
}

/// A change of the rollout. Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyChange {
    /// Another mode.
    Mode(PolicyMode),
    /// An artifact is there to be promoted.
    Load(PolicyArtifact),
    /// The learned policy decides by this artifact, a loaded one or [`SHIPPED`].
    Promote(String),
    /// Back to the mode and the artifact before.
    RollBack,
    /// An artifact goes through shadow and canary to live by itself, while what decides now goes on.
    Try(String),
    /// A candidate of this version is given up, and its trial if it has one.
    Drop(String),
}

impl PolicyChange {
    /// The first cluster version whose masters know it.
    pub fn since(&self) -> u32 {
        match self {
            PolicyChange::Try(_) | PolicyChange::Drop(_) => crate::job_rules::RELEASE_0_3,
            _ => 3,
        }
    }
}

/// What `berth-train site` has found, as it writes it into [`Training::FILE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Training {
    /// Of the candidate, which is in [`Training::CANDIDATE`].
    pub version: String,
    /// It is better than the present policy on the newest jobs, beyond chance.
    pub wins: bool,
    /// How they compare, in a sentence.
    pub summary: String,
    /// Only of a backup.
    #[serde(default)]
    pub replay: Option<crate::WeekReplay>,
}

impl Training {
    /// How the trainer is started on a backup.
    pub const ARGUMENTS: [&str; 4] = ["site", "--format", "berth", "--skip-oversized"];
    /// In the trainer's folder, as JSON.
    pub const FILE: &str = "comparison.json";
    /// In the same folder.
    pub const CANDIDATE: &str = "candidate.safetensors";

    /// What follows for the cluster, given the candidate's file.
    pub fn changes(&self, file: Vec<u8>) -> Vec<PolicyChange> {
        let version = self.version.clone();
        match self.wins {
            true => vec![
                PolicyChange::Load(PolicyArtifact {
                    file,
                    ..PolicyArtifact::default()
                }),
                PolicyChange::Try(version),
            ],
            false => vec![PolicyChange::Drop(version)],
        }
    }
}

/// A candidate on its way to live.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTrial {
    /// The candidate, in shadow or as a canary.
    pub stage: PolicyStage,
    /// Since when.
    pub since_ms: u64,
}

/// The rollout as shown to people and scripts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyView {
    /// The configured policy.
    pub configured: String,
    /// What holds.
    pub stage: PolicyStage,
    /// Since when; 0 if it was never changed.
    pub since_ms: u64,
    /// Who changed it last, and why.
    pub user: String,
    /// See `user`.
    pub reason: String,
    /// What a rollback returns to.
    pub before: Option<PolicyStage>,
    /// In the order in which they were loaded; their files are left out. Clients see the one that comes with the program first.
    pub artifacts: Vec<PolicyArtifact>,
    /// What came of it since then, or since this leader began.
    pub tally: PolicyTally,
    /// The candidate that is being tried; the tally is about that one then.
    #[serde(default)]
    pub trial: Option<PolicyTrial>,
    /// How many notes the cluster has of what its leaders have learned, by subject.
    #[serde(default)]
    pub learned: BTreeMap<String, u64>,
    /// What has been measured for placement.
    #[serde(default)]
    pub placement: crate::PlacementReport,
    /// From the last training.
    #[serde(default)]
    pub replay: Option<crate::WeekReplay>,
}

/// What came of the decisions of the learned policy since the last change of it, or since the leader began.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyTally {
    /// Rounds in which it was asked and due.
    pub decisions: u64,
    /// Those of which nothing counted, by reason.
    pub fallbacks: BTreeMap<String, u64>,
    /// Jobs that would have started, stopped or changed, by it or by the configured policy.
    pub jobs: u64,
    /// Those of them about which the two did not agree.
    pub differing: u64,
    /// Share of the worth of all jobs that it gave away by the heuristic's own estimate, on average over its newest
    /// decisions.
    pub regret: f64,
}

/// Why the learned policy wants what it wants for a job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyExplanation {
    /// The job.
    pub job: JobId,
    /// When it was decided.
    pub at_ms: u64,
    /// By which artifact.
    pub artifact: String,
    /// What it wanted, for people.
    pub learned: String,
    /// What the configured policy wanted in the same round.
    pub configured: String,
    /// True if the learned policy's word counted for this job.
    pub counted: bool,
    /// The configuration that the score is of, such as `4 x a100`.
    pub configuration: String,
    /// Natural logarithm of the factor by which the network changed what the configuration is worth.
    pub score: f64,
    /// What moved the score, the strongest first.
    pub features: Vec<PolicyFeature>,
}

/// A feature's part of a score.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyFeature {
    /// Its name, as documented.
    pub name: String,
    /// What it was.
    pub value: f64,
    /// How much lower the score would be with what is usual in training.
    pub moved: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_canary_covers_its_share_and_keeps_it_when_it_grows() {
        let covered = |percent| {
            let canary = Canary::Percent(percent);
            let jobs = (1..=10_000).map(JobId);
            jobs.filter(|job| canary.covers(*job, "any"))
                .collect::<Vec<_>>()
        };
        let (few, many) = (covered(10), covered(30));
        assert!((900..1_100).contains(&few.len()), "{}", few.len());
        assert!((2_800..3_200).contains(&many.len()), "{}", many.len());
        assert!(few.iter().all(|job| many.contains(job)));
    }
}
