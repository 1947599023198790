//! Changes the learned policy's mode and artifact (its weights), handles rollbacks and demotions, and stores what the
//! policy has learned.
//!
//! ```text
//! off -> shadow -> canary -> live    by an operator, in any order; `RollBack` restores the previous stage
//!          ^---------'-------'       by the leader's guard, if the policy does worse or fails too often
//! ```

use std::sync::Arc;

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{
    MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyMode, PolicyStage, SHIPPED_ARTIFACT,
    ValidationError,
};

use crate::PolicyRollout;
use crate::apply::transition::{Transition, truncate_reason};
use crate::apply::{CommandResult, Rejection};
use crate::command::PolicyCommand;

/// Maximum number of stored artifacts. The oldest unused one is evicted first.
pub const MAX_ARTIFACTS: usize = 8;
/// Maximum depth of the rollback history.
pub const MAX_STAGES: usize = 8;
/// Maximum length of an artifact's version string.
const MAX_VERSION_BYTES: usize = 64;
/// Maximum size of an artifact's model card: its recipe, results and hash.
const MAX_CARD_BYTES: usize = 64 << 10;

impl Transition<'_> {
    pub(in crate::apply) fn change_policy(
        &mut self,
        command: &PolicyCommand,
    ) -> Result<(), Rejection> {
        let PolicyCommand {
            change,
            reason,
            user,
        } = command;
        let mut rollout = PolicyRollout::clone(&self.state.rollout);
        let mut stage = rollout.stage.clone();
        match change {
            PolicyChange::Load(artifact) => {
                let is_new = load_artifact(&mut rollout, artifact)?;
                self.state.rollout = Arc::new(rollout);
                if is_new {
                    let suffix = attribution(user, reason);
                    let text = format!("artifact {} is loaded{suffix}", artifact.version);
                    self.event("policy.loaded", None, None, text);
                }
            }
            PolicyChange::Mode(mode) => {
                let errors = mode.validate();
                if !errors.is_empty() {
                    return Err(Rejection::BadPolicy(errors));
                }
                stage.mode = mode.clone();
                self.push_stage(rollout, stage, reason, user);
            }
            PolicyChange::Promote(version) => {
                if !rollout.has_artifact(version) {
                    return Err(Rejection::NoSuchArtifact(version.clone()));
                }
                stage.artifact.clone_from(version);
                self.push_stage(rollout, stage, reason, user);
            }
            PolicyChange::Try(version) => self.begin_trial(version, command)?,
            PolicyChange::Drop(version) => self.drop_candidate(version, reason, user),
            // A trial is the latest change, so it is undone first.
            PolicyChange::RollBack if let Some(trial) = &rollout.trial => {
                self.drop_candidate(&trial.stage.artifact, reason, user);
            }
            PolicyChange::RollBack => {
                let previous = rollout
                    .previous_stages
                    .pop()
                    .ok_or(Rejection::NothingToRollBack)?;
                self.enter_stage(rollout, previous, "policy.changed", reason, user);
            }
        }
        Ok(())
    }

    /// Enters `stage`, and saves the current stage for rollback. Choosing the current stage again only ends a trial.
    pub(super) fn push_stage(
        &mut self,
        mut rollout: PolicyRollout,
        stage: PolicyStage,
        reason: &str,
        user: &str,
    ) {
        if stage != rollout.stage {
            // If the configuration enabled the policy from the start, there is no `off` stage to return to.
            let is_configured =
                rollout.serial == 0 && user.is_empty() && self.state.cluster_version >= USAGE_SINCE;
            if !is_configured {
                rollout.previous_stages.push(rollout.stage.clone());
            }
            let excess = rollout.previous_stages.len().saturating_sub(MAX_STAGES);
            rollout.previous_stages.drain(..excess);
            self.enter_stage(rollout, stage, "policy.changed", reason, user);
        } else if let Some(trial) = rollout.trial {
            self.drop_candidate(&trial.stage.artifact, reason, user);
        }
    }

    pub(in crate::apply) fn record_learned_state(
        &mut self,
        entries: &[(String, Vec<u8>)],
    ) -> CommandResult {
        for (key, value) in entries {
            self.state.learned_state.write(key, value);
        }
        CommandResult::Done
    }

    /// Demotes the learned policy to shadow mode at the guard's request. Stages in which it makes decisions are removed
    /// from the history, so that a rollback cannot restore them.
    pub(in crate::apply) fn demote_policy(
        &mut self,
        serial: u64,
        reason: &str,
    ) -> Result<(), Rejection> {
        let mut rollout = PolicyRollout::clone(&self.state.rollout);
        if serial != rollout.serial || !rollout.stage.mode.decides() {
            return Err(Rejection::StaleDemotion);
        }
        rollout
            .previous_stages
            .retain(|stage| !stage.mode.decides());
        let stage = PolicyStage {
            mode: PolicyMode::Shadow,
            ..rollout.stage.clone()
        };
        // A rollback to the same stage would do nothing.
        while rollout.previous_stages.last() == Some(&stage) {
            rollout.previous_stages.pop();
        }
        self.enter_stage(rollout, stage, "policy.demoted", reason, "");
        Ok(())
    }

    /// Makes `stage` current, and ends any trial. `user` is empty if the change is automatic.
    fn enter_stage(
        &mut self,
        mut rollout: PolicyRollout,
        stage: PolicyStage,
        event_kind: &str,
        reason: &str,
        user: &str,
    ) {
        if let Some(trial) = rollout.trial.take() {
            let cause = "what it was compared with has changed";
            self.drop_candidate(&trial.stage.artifact, cause, "");
        }
        let before = std::mem::replace(&mut rollout.stage, stage);
        rollout.serial = rollout.serial.saturating_add(1);
        rollout.since_ms = self.now();
        rollout.user = truncate_reason(user);
        rollout.reason = truncate_reason(reason);
        let text = format!(
            "the learned policy goes from {} to {}{}",
            stage_text(&before),
            stage_text(&rollout.stage),
            attribution(user, reason)
        );
        self.state.rollout = Arc::new(rollout);
        self.event(event_kind, None, None, text);
    }
}

/// Stores an artifact. Returns false if it was already loaded.
fn load_artifact(
    rollout: &mut PolicyRollout,
    artifact: &PolicyArtifact,
) -> Result<bool, Rejection> {
    let errors = validate_artifact(artifact);
    if !errors.is_empty() {
        return Err(Rejection::BadPolicy(errors));
    }
    if let Some(existing) = rollout.artifact(&artifact.version) {
        return if **existing == *artifact {
            Ok(false)
        } else {
            Err(Rejection::ArtifactExists(artifact.version.clone()))
        };
    }
    if rollout.artifacts.len() >= MAX_ARTIFACTS {
        let on_trial = rollout.trial.as_ref().map(|trial| &trial.stage.artifact);
        let is_used =
            |version: &String| *version == rollout.stage.artifact || Some(version) == on_trial;
        let oldest = rollout.artifacts.iter().position(|a| !is_used(&a.version));
        if let Some(index) = oldest {
            let removed = rollout.artifacts.remove(index);
            rollout
                .previous_stages
                .retain(|stage| stage.artifact != removed.version);
        }
    }
    rollout.artifacts.push(Arc::new(artifact.clone()));
    Ok(true)
}

fn validate_artifact(artifact: &PolicyArtifact) -> Vec<ValidationError> {
    let mut errors = Vec::new();
    let version = &artifact.version;
    let is_printable = version.chars().all(|c| c.is_ascii_graphic());
    let has_valid_length = (1..=MAX_VERSION_BYTES).contains(&version.len());
    if !has_valid_length || !is_printable || version == SHIPPED_ARTIFACT {
        let hint = format!(
            "give it a version of at most {MAX_VERSION_BYTES} letters, digits and signs, other than `{SHIPPED_ARTIFACT}`"
        );
        let problem = format!("`{version}`");
        errors.push(ValidationError::new("load.version", problem, hint));
    }
    let bytes = artifact.file.len();
    if bytes == 0 || bytes > MAX_ARTIFACT_BYTES {
        let hint = format!("an artifact must have 1 to {MAX_ARTIFACT_BYTES} bytes");
        errors.push(ValidationError::new("load", format!("{bytes} bytes"), hint));
    }
    let card_bytes = artifact.recipe.len() + artifact.results.len() + artifact.sha256.len();
    if card_bytes > MAX_CARD_BYTES {
        let hint = format!("shorten its recipe and its results to {MAX_CARD_BYTES} bytes");
        let problem = format!("{card_bytes} bytes");
        errors.push(ValidationError::new("load.results", problem, hint));
    }
    errors
}

fn stage_text(stage: &PolicyStage) -> String {
    match stage.mode {
        PolicyMode::Off => "off".to_owned(),
        _ => format!("{} with artifact {}", stage.mode, stage.artifact),
    }
}

/// The end of an event's text, such as `, by ada: too slow`. Empty parts are left out.
pub(super) fn attribution(user: &str, reason: &str) -> String {
    let mut text = String::new();
    if !user.is_empty() {
        text += &format!(", by {}", truncate_reason(user));
    }
    if !reason.is_empty() {
        text += &format!(": {}", truncate_reason(reason));
    }
    text
}
