//! Trials, which promote candidate weights for the learned policy automatically while the current policy keeps running.
//!
//! ```text
//! shadow -> canary -> live     by the leader, once it has enough evidence
//!    '--------'--> dropped     by the guard, or when an operator rolls back or changes anything else
//! ```

use std::sync::Arc;

use berth_types::{CanaryScope, PolicyMode, PolicyStage, PolicyTrial};

use super::rollout::attribution;
use crate::PolicyRollout;
use crate::apply::Rejection;
use crate::apply::transition::{Transition, truncate_reason};
use crate::command::PolicyCommand;

/// The percentage of jobs in a trial's canary stage.
const CANARY_PERCENT: u8 = 25;

impl Transition<'_> {
    /// Puts a candidate on trial in shadow mode, in place of any other candidate.
    pub(super) fn begin_trial(
        &mut self,
        version: &str,
        command: &PolicyCommand,
    ) -> Result<(), Rejection> {
        if !self.state.rollout.has_artifact(version) {
            return Err(Rejection::NoSuchArtifact(version.to_owned()));
        }
        match self.state.rollout.trial.clone() {
            Some(trial) if trial.stage.artifact == version => return Ok(()),
            Some(trial) => self.drop_candidate(&trial.stage.artifact, "there is a newer one", ""),
            None => {}
        }
        let suffix = attribution(&command.user, &command.reason);
        self.put_on_trial(version, PolicyMode::Shadow, &suffix);
        Ok(())
    }

    /// Moves the candidate to its next stage, unless the rollout has changed since the leader saw `serial`.
    pub(in crate::apply) fn advance_trial(
        &mut self,
        serial: u64,
        reason: &str,
    ) -> Result<(), Rejection> {
        if serial != self.state.rollout.serial {
            return Err(Rejection::StaleDemotion);
        }
        let mut rollout = PolicyRollout::clone(&self.state.rollout);
        let trial = rollout.trial.take().ok_or(Rejection::StaleDemotion)?;
        let PolicyStage { mode, artifact } = trial.stage;
        if mode == PolicyMode::Shadow {
            let canary = PolicyMode::Canary(CanaryScope::Percent(CANARY_PERCENT));
            self.put_on_trial(&artifact, canary, &attribution("", reason));
        } else {
            self.set_trial(None);
            let mode = PolicyMode::Live;
            self.push_stage(rollout, PolicyStage { mode, artifact }, reason, "");
        }
        Ok(())
    }

    /// Ends the candidate's trial, if it has one. A candidate that lost in the simulator was never loaded, and only
    /// gets an event.
    pub(super) fn drop_candidate(&mut self, version: &str, reason: &str, user: &str) {
        let trial = self.state.rollout.trial.as_ref();
        if trial.is_some_and(|trial| trial.stage.artifact == version) {
            self.set_trial(None);
        }
        let text = format!(
            "candidate {} is dropped{}",
            truncate_reason(version),
            attribution(user, reason)
        );
        self.event("policy.dropped", None, None, text);
    }

    fn put_on_trial(&mut self, version: &str, mode: PolicyMode, suffix: &str) {
        let text = format!("candidate {version} goes to {mode}{suffix}");
        let artifact = version.to_owned();
        self.set_trial(Some(PolicyTrial {
            stage: PolicyStage { mode, artifact },
            since_ms: self.now(),
        }));
        self.event("policy.trial", None, None, text);
    }

    /// Also raises the serial number, so that the leader's verdicts on the previous stage are rejected as stale.
    fn set_trial(&mut self, trial: Option<PolicyTrial>) {
        let rollout = Arc::make_mut(&mut self.state.rollout);
        rollout.trial = trial;
        rollout.serial = rollout.serial.saturating_add(1);
    }
}
