//! Drives the rollout of the learned policy, and keeps statistics and explanations of its decisions.
//!
//! A candidate artifact goes from shadow to canary to live. A guard judges the policy's decisions, and may demote it.
//! The rollout's serial number increases with each such change.

use std::collections::BTreeMap;

use berth_api::Response;
use berth_codec::RecordLayout;
use berth_planner::policy::GuardVerdict;
use berth_state::command::{Command, PolicyCommand};
use berth_types::cluster_version::RELEASE_0_3;
use berth_types::{
    ApiError, ErrorKind, JobId, PlacementReport, PolicyArtifact, PolicyChange, PolicyExplanation,
    PolicyMode, PolicyStats, PolicyView, WeekReplay,
};
use serde::de::DeserializeOwned;

use super::errors::{no_such_job, not_found};
use super::leader::Leader;

/// The decisions that a candidate needs before its next stage, so that its guard can judge it.
const MIN_TRIAL_DECISIONS: u64 = 10;

/// The learned policy's results since the last rollout change.
#[derive(Default)]
pub(super) struct RolloutStats {
    /// The [`PolicyRollout::serial`](berth_state::PolicyRollout::serial) that these results belong to.
    serial: u64,
    /// The serial under which the next stage was proposed, so that it is proposed only once.
    proposed_serial: Option<u64>,
    tally: PolicyStats,
    explanations: BTreeMap<JobId, PolicyExplanation>,
}

/// The confirmation that the operator sees once `change` is applied.
pub(super) fn done_text(change: &PolicyChange) -> String {
    match change {
        PolicyChange::Mode(mode) => format!("the learned policy is in mode {mode}"),
        PolicyChange::Load(artifact) => format!(
            "artifact {} is on every master; `berth policy promote {}` makes the learned policy use it",
            artifact.version, artifact.version
        ),
        PolicyChange::Promote(version) => {
            format!("the learned policy uses artifact {version} from now on")
        }
        PolicyChange::Try(version) => format!(
            "candidate {version} is in shadow, and goes on to canary and live while it does well; `berth policy rollback` drops it"
        ),
        PolicyChange::Drop(version) => format!("candidate {version} is dropped"),
        PolicyChange::RollBack => {
            "the learned policy is rolled back to its previous mode and artifact".to_owned()
        }
    }
}

impl Leader<'_> {
    /// Records the guard's verdict on a round, and proposes a demotion if it calls for one.
    pub(super) fn record_verdict(&mut self, verdict: GuardVerdict) {
        let stats = &mut *self.rollout_stats;
        if stats.serial != verdict.serial {
            *stats = RolloutStats {
                serial: verdict.serial,
                proposed_serial: stats.proposed_serial,
                ..RolloutStats::default()
            };
        }
        verdict.add_to(&mut stats.tally);
        if let Some(command) = verdict.demotion_command() {
            // Keep the statistics across the demotion, since operators will look for its cause.
            stats.serial += 1;
            self.proposals.push(command, None);
        }
        stats.explanations.extend(verdict.explanations);
        stats
            .explanations
            .retain(|id, _| self.state.jobs.contains_key(id));
    }

    /// Enables the learned policy in a new cluster, and advances a candidate whose trial period is over.
    pub(super) fn advance_rollout(&mut self) {
        let rollout = &self.state.rollout;
        let serial = rollout.serial;
        if self.rollout_stats.proposed_serial == Some(serial) {
            return;
        }
        // Serial 0 means that the rollout has never been changed, so no operator's choice is overridden.
        let should_go_live =
            self.config.starts_live && serial == 0 && self.state.cluster_version >= RELEASE_0_3;
        let command = if should_go_live {
            Command::ChangePolicy(PolicyCommand {
                change: PolicyChange::Mode(PolicyMode::Live),
                reason: "set by the configuration".to_owned(),
                user: String::new(),
            })
        } else if let Some(trial) = &rollout.trial
            && let Some(RolloutStats { tally, .. }) = self.current_stats()
            && tally.decisions >= MIN_TRIAL_DECISIONS
            && self.now_ms >= trial.since_ms.saturating_add(self.config.trial_ms)
        {
            let fallbacks: u64 = tally.fallbacks.values().sum();
            let reason = format!(
                "{fallbacks} of {} decisions in {} fell back",
                tally.decisions,
                trial.stage.mode.name()
            );
            Command::AdvanceTrial { serial, reason }
        } else {
            return;
        };
        if self.proposals.try_push(command, None) {
            self.rollout_stats.proposed_serial = Some(serial);
        }
    }

    pub(super) fn policy_view(&self) -> PolicyView {
        let rollout = &self.state.rollout;
        let without_file = |artifact: &PolicyArtifact| PolicyArtifact {
            file: Vec::new(),
            ..artifact.clone()
        };
        PolicyView {
            configured: self.config.policy.clone(),
            stage: rollout.stage.clone(),
            since_ms: rollout.since_ms,
            user: rollout.user.clone(),
            reason: rollout.reason.clone(),
            before: rollout.previous_stages.last().cloned(),
            artifacts: rollout
                .artifacts
                .iter()
                .map(|artifact| without_file(artifact))
                .collect(),
            stats: self
                .current_stats()
                .map_or_else(PolicyStats::default, |stats| stats.tally.clone()),
            trial: rollout.trial.clone(),
            learned: self.state.learned_state.counts(),
            placement: self.stored_report(PlacementReport::KEY).unwrap_or_default(),
            replay: self.stored_report(WeekReplay::KEY),
            train_objective: String::new(),
        }
    }

    /// A report for operators. All such reports are stored in the learned state, under the placement report's subject.
    fn stored_report<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let (_, bytes) = self
            .state
            .learned_state
            .entries_for(PlacementReport::SUBJECT)
            .find(|(name, _)| *name == key)?;
        berth_codec::from_slice(RecordLayout::Growing, bytes).ok()
    }

    pub(super) fn record_replay_command(&self, replay: WeekReplay) -> Command {
        let key = format!("{}/{}", PlacementReport::SUBJECT, WeekReplay::KEY);
        let at_ms = self.now_ms;
        let bytes = berth_codec::to_vec(RecordLayout::Growing, &WeekReplay { at_ms, ..replay });
        Command::RecordNotes(vec![(key, bytes)])
    }

    /// The statistics, unless the rollout has changed since they were collected.
    fn current_stats(&self) -> Option<&RolloutStats> {
        (self.rollout_stats.serial == self.state.rollout.serial).then_some(&*self.rollout_stats)
    }

    pub(super) fn explain_policy(&self, job: JobId) -> Response {
        if !self.state.jobs.contains_key(&job) {
            return Response::Error(if self.state.was_issued(job) {
                not_found("JOB_FINISHED", format!("job {job} is over"), "")
            } else {
                no_such_job(job)
            });
        }
        if let Some(stats) = self.current_stats()
            && let Some(explanation) = stats.explanations.get(&job)
        {
            return Response::PolicyExplained(Box::new(explanation.clone()));
        }
        let hint = match self.state.rollout.stage.mode {
            PolicyMode::Off => {
                "it is off: `berth policy shadow` records its decisions without applying them"
            }
            PolicyMode::Canary(_) => {
                "it decides when jobs come or go and once a minute, about jobs that wait and gangs of workers with a whole GPU each that its canary covers"
            }
            _ => {
                "it decides when jobs come or go and once a minute, about jobs that wait and gangs of workers with a whole GPU each"
            }
        };
        Response::Error(ApiError::new(
            ErrorKind::FailedPrecondition,
            "NOT_DECIDED",
            format!("the learned policy has decided nothing about job {job}"),
            hint,
        ))
    }
}
