//! The leader's memory of the learned policy: what came of its decisions since the last change of it, and why it wanted them.

use std::collections::BTreeMap;

use berth_api::Response;
use berth_codec::Layout;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    ApiError, ErrorKind, JobId, PlacementReport, PolicyArtifact, PolicyChange, PolicyExplanation,
    PolicyMode, PolicyTally, PolicyView, WeekReplay,
};

use super::errors::{no_such_job, not_found};
use super::leader::Leader;
use berth_planner::policy::Verdict;
use berth_state::command::{Command, PolicyOrder};

/// A candidate takes its next step only after so many decisions: enough for its guard to judge it.
const TRIAL_DECISIONS: u64 = 10;

/// See the [module](self).
#[derive(Default)]
pub(super) struct Findings {
    /// The [`Rollout::serial`](berth_state::Rollout::serial) that they are about.
    serial: u64,
    /// The serial under which the next step was proposed.
    tended: Option<u64>,
    tally: PolicyTally,
    explained: BTreeMap<JobId, PolicyExplanation>,
}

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
    /// Takes down what a round found out, and takes the policy's say away if it should have none.
    pub(super) fn heed_verdict(&mut self, verdict: Verdict) {
        let findings = &mut *self.findings;
        if findings.serial != verdict.serial {
            *findings = Findings {
                serial: verdict.serial,
                tended: findings.tended,
                ..Findings::default()
            };
        }
        verdict.count(&mut findings.tally);
        if let Some(command) = verdict.command() {
            // What led to a demotion is what people look for after it.
            findings.serial += 1;
            self.proposals.push(command, None);
        }
        findings.explained.extend(verdict.explained);
        findings
            .explained
            .retain(|id, _| self.state.jobs.contains_key(id));
    }

    /// Switches the learned policy on in a new cluster, and moves a candidate on that has been watched for long enough.
    pub(super) fn tend_rollout(&mut self) {
        let rollout = &self.state.rollout;
        let serial = rollout.serial;
        if self.findings.tended == Some(serial) {
            return;
        }
        let tally = self.current_findings().map(|findings| &findings.tally);
        let command = match rollout.trial.as_ref().zip(tally) {
            _ if self.config.starts_live
                && serial == 0
                && self.state.cluster_version >= RELEASE_0_3 =>
            {
                Command::ChangePolicy(PolicyOrder {
                    change: PolicyChange::Mode(PolicyMode::Live),
                    reason: "set by the configuration".to_owned(),
                    user: String::new(),
                })
            }
            Some((trial, tally))
                if tally.decisions >= TRIAL_DECISIONS
                    && self.now_ms >= trial.since_ms.saturating_add(self.config.trial_ms) =>
            {
                let fallen: u64 = tally.fallbacks.values().sum();
                let reason = format!(
                    "{fallen} of {} decisions in {} fell back",
                    tally.decisions,
                    trial.stage.mode.name()
                );
                Command::AdvanceTrial { serial, reason }
            }
            _ => return,
        };
        if self.proposals.offer(command, None) {
            self.findings.tended = Some(serial);
        }
    }

    pub(super) fn policy_view(&self) -> PolicyView {
        let rollout = &self.state.rollout;
        let card = |artifact: &PolicyArtifact| PolicyArtifact {
            file: Vec::new(),
            ..artifact.clone()
        };
        PolicyView {
            configured: self.config.policy.clone(),
            stage: rollout.stage.clone(),
            since_ms: rollout.since_ms,
            user: rollout.user.clone(),
            reason: rollout.reason.clone(),
            before: rollout.before.last().cloned(),
            artifacts: rollout.artifacts.iter().map(|a| card(a)).collect(),
            tally: (self.current_findings()).map_or_else(PolicyTally::default, |f| f.tally.clone()),
            trial: rollout.trial.clone(),
            learned: self.state.notes.counts(),
            placement: (self.report(PlacementReport::KEY))
                .and_then(|bytes| berth_codec::from_slice(Layout::Growing, bytes).ok())
                .unwrap_or_default(),
            replay: (self.report(WeekReplay::KEY))
                .and_then(|bytes| berth_codec::from_slice(Layout::Growing, bytes).ok()),
        }
    }

    /// An entry of the learned state that is there for people.
    fn report(&self, key: &str) -> Option<&[u8]> {
        let mut reports = self.state.notes.about(PlacementReport::SUBJECT);
        reports.find_map(|(own, bytes)| (own == key).then_some(bytes))
    }

    /// The command that keeps a replay's result.
    pub(super) fn replay_note(&self, replay: WeekReplay) -> Command {
        let key = format!("{}/{}", PlacementReport::SUBJECT, WeekReplay::KEY);
        let at_ms = self.now_ms;
        let bytes = berth_codec::to_vec(Layout::Growing, &WeekReplay { at_ms, ..replay });
        Command::RecordNotes(vec![(key, bytes)])
    }

    /// What is known of the rollout as it is now.
    fn current_findings(&self) -> Option<&Findings> {
        (self.findings.serial == self.state.rollout.serial).then_some(&*self.findings)
    }

    pub(super) fn explain_policy(&self, job: JobId) -> Response {
        if !self.state.jobs.contains_key(&job) {
            return Response::Error(match self.state.was_issued(job) {
                true => not_found("JOB_FINISHED", format!("job {job} is over"), ""),
                false => no_such_job(job),
            });
        }
        if let Some(known) = self.current_findings().and_then(|f| f.explained.get(&job)) {
            return Response::PolicyExplained(Box::new(known.clone()));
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
