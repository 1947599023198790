//! The verdict of the guard, which compares the learned policy's decisions with those of the configured policy. It is
//! used for metrics, explanations and demotion.

use std::collections::BTreeMap;

use berth_state::command::{Command, PolicyCommand};
use berth_types::{JobId, PolicyChange, PolicyExplanation, PolicyStats};

/// The evaluation of the learned policy in one round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GuardVerdict {
    /// The [`PolicyRollout::serial`](berth_state::PolicyRollout::serial) under which the policy ran.
    pub serial: u64,
    /// The version of the evaluated candidate, or `None` for the promoted artifact.
    pub candidate: Option<String>,
    /// Why the learned policy's decision was discarded, if the policy itself was at fault.
    pub fallback: Option<FallbackReason>,
    /// Number of jobs that the learned or the configured policy would have started, stopped or changed.
    pub jobs: u64,
    /// Number of those jobs on which the two policies disagreed.
    pub differing: u64,
    /// Mean regret over the latest decisions, see [`PolicyStats::regret`].
    pub regret: f64,
    /// The reason to demote the policy, if it should stop deciding.
    pub demotion: Option<String>,
    /// The learned policy's reasons for its decisions.
    pub explanations: BTreeMap<JobId, PolicyExplanation>,
}

/// Why a decision of the learned policy was discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FallbackReason {
    /// This binary cannot read the artifact.
    Artifact,
    /// The policy took too long.
    Deadline,
    Panic,
    /// A score was NaN or infinite.
    NotFinite,
    /// The jobs and the cluster are outside the training distribution.
    Unfamiliar,
    /// The planner refused too much of the proposal.
    Refused,
    /// The decision is far worse than the heuristic's, by the heuristic's own estimate.
    Regret,
}

impl FallbackReason {
    /// Returns the reason's stable name.
    pub fn as_str(self) -> &'static str {
        match self {
            FallbackReason::Artifact => "artifact",
            FallbackReason::Deadline => "deadline",
            FallbackReason::Panic => "panic",
            FallbackReason::NotFinite => "not_finite",
            FallbackReason::Unfamiliar => "unfamiliar",
            FallbackReason::Refused => "refused",
            FallbackReason::Regret => "regret",
        }
    }
}

impl GuardVerdict {
    /// Counts this verdict in the policy's running statistics.
    pub fn add_to(&self, tally: &mut PolicyStats) {
        tally.decisions += 1;
        if let Some(fallback) = self.fallback {
            *tally.fallbacks.entry(fallback.as_str().into()).or_default() += 1;
        }
        tally.jobs += self.jobs;
        tally.differing += self.differing;
        tally.regret = self.regret;
    }

    /// Returns the command that demotes the policy or drops the candidate, if the verdict calls for it.
    pub fn demotion_command(&self) -> Option<Command> {
        let serial = self.serial;
        let reason = self.demotion.clone()?;
        Some(match self.candidate.clone() {
            None => Command::DemotePolicy { serial, reason },
            Some(version) => Command::ChangePolicy(PolicyCommand {
                change: PolicyChange::Drop(version),
                reason,
                user: String::new(),
            }),
        })
    }
}
