//! A candidate for the learned policy's weights goes to live by itself, while what decided before goes on.
//!
//! ```text
//! shadow -> canary -> live     the leader says so, once it has seen enough
//!    '--------'--> dropped     its guard says so, or an operator rolls back or changes anything else
//! ```

use std::sync::Arc;

use berth_types::{Canary, PolicyMode, PolicyStage, PolicyTrial};

use super::rollout::by;
use crate::Rollout;
use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};
use crate::command::PolicyOrder;

/// Of all jobs, for a canary.
const PERCENT: u8 = 25;

impl Transition<'_> {
    pub(super) fn begin_trial(
        &mut self,
        version: &str,
        order: &PolicyOrder,
    ) -> Result<(), Rejection> {
        if !self.state.rollout.has(version) {
            return Err(Rejection::NoSuchArtifact(version.to_owned()));
        }
        match self.state.rollout.trial.clone() {
            Some(trial) if trial.stage.artifact == version => return Ok(()),
            Some(trial) => self.drop_candidate(&trial.stage.artifact, "there is a newer one", ""),
            None => {}
        }
        self.put_on_trial(version, PolicyMode::Shadow, &by(&order.user, &order.reason));
        Ok(())
    }

    pub(in crate::apply) fn advance_trial(
        &mut self,
        serial: u64,
        reason: &str,
    ) -> Result<(), Rejection> {
        let mut rollout = Rollout::clone(&self.state.rollout);
        let trial = rollout.trial.take().filter(|_| serial == rollout.serial);
        let PolicyStage { mode, artifact } = trial.ok_or(Rejection::StaleDemotion)?.stage;
        if mode == PolicyMode::Shadow {
            let canary = PolicyMode::Canary(Canary::Percent(PERCENT));
            self.put_on_trial(&artifact, canary, &by("", reason));
        } else {
            self.set_trial(None);
            let mode = PolicyMode::Live;
            self.go_to(rollout, PolicyStage { mode, artifact }, reason, "");
        }
        Ok(())
    }

    /// One that has lost in the twin was never loaded, and is only told of.
    pub(super) fn drop_candidate(&mut self, version: &str, reason: &str, user: &str) {
        let trial = self.state.rollout.trial.as_ref();
        if trial.is_some_and(|trial| trial.stage.artifact == version) {
            self.set_trial(None);
        }
        let text = format!(
            "candidate {} is dropped{}",
            short(version),
            by(user, reason)
        );
        self.event("policy.dropped", None, None, text);
    }

    fn put_on_trial(&mut self, version: &str, mode: PolicyMode, why: &str) {
        let text = format!("candidate {version} goes to {mode}{why}");
        let artifact = version.to_owned();
        self.set_trial(Some(PolicyTrial {
            stage: PolicyStage { mode, artifact },
            since_ms: self.now(),
        }));
        self.event("policy.trial", None, None, text);
    }

    fn set_trial(&mut self, trial: Option<PolicyTrial>) {
        let rollout = Arc::make_mut(&mut self.state.rollout);
        rollout.trial = trial;
        rollout.serial = rollout.serial.saturating_add(1);
    }
}
