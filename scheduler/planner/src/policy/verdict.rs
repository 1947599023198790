//! What came of the learned policy in a round: for whoever counts it, explains it, or takes its say away.

use std::collections::BTreeMap;

use berth_types::{JobId, PolicyChange, PolicyExplanation, PolicyTally};

use berth_state::command::{Command, PolicyOrder};

/// What a round found out about the learned policy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verdict {
    /// The [`Rollout::serial`](berth_state::Rollout::serial) that it was asked under.
    pub serial: u64,
    /// The candidate that it is about, if not about the artifact that is promoted.
    pub candidate: Option<String>,
    /// Why its decision did not count, if it was passed over for its own sake.
    pub fallback: Option<Fallback>,
    /// Jobs that would have started, stopped or changed, by it or by the configured policy.
    pub jobs: u64,
    /// Those of them about which the two did not agree.
    pub differing: u64,
    /// Mean regret over its newest decisions, see [`PolicyTally::regret`].
    pub regret: f64,
    /// It should decide no more, and why.
    pub demotion: Option<String>,
    /// Why it wanted what it wanted.
    pub explained: BTreeMap<JobId, PolicyExplanation>,
}

/// Why a decision of the learned policy does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// Its artifact cannot be read by this binary.
    Artifact,
    /// It took too long.
    Deadline,
    /// It panicked.
    Panic,
    /// A score is no finite number.
    NotFinite,
    /// The jobs and the cluster are unlike what it was trained on.
    Unfamiliar,
    /// The planner refused too much of what it wanted.
    Refused,
    /// By the heuristic's own estimate it gives away too much.
    Regret,
}

impl Fallback {
    /// Its name. Stable.
    pub fn as_str(self) -> &'static str {
        match self {
            Fallback::Artifact => "artifact",
            Fallback::Deadline => "deadline",
            Fallback::Panic => "panic",
            Fallback::NotFinite => "not_finite",
            Fallback::Unfamiliar => "unfamiliar",
            Fallback::Refused => "refused",
            Fallback::Regret => "regret",
        }
    }
}

impl Verdict {
    /// Counts it.
    pub fn count(&self, tally: &mut PolicyTally) {
        tally.decisions += 1;
        if let Some(fallback) = self.fallback {
            *tally.fallbacks.entry(fallback.as_str().into()).or_default() += 1;
        }
        tally.jobs += self.jobs;
        tally.differing += self.differing;
        tally.regret = self.regret;
    }

    /// The command that takes its say away, if that is due.
    pub fn command(&self) -> Option<Command> {
        let (serial, reason) = (self.serial, self.demotion.clone()?);
        Some(match self.candidate.clone() {
            None => Command::DemotePolicy { serial, reason },
            Some(version) => Command::ChangePolicy(PolicyOrder {
                change: PolicyChange::Drop(version),
                reason,
                user: String::new(),
            }),
        })
    }
}
