//! The rollout of the learned policy: another mode, another artifact, and the ways back.
//!
//! ```text
//! off -> shadow -> canary -> live    an operator says so, in any order; `RollBack` returns to what was before
//!          ^---------'-------'       the leader's guard says so: it has done worse, or failed too often
//! ```

use std::sync::Arc;

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{
    Fault, MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyMode, PolicyStage, SHIPPED,
};

use crate::Rollout;
use crate::apply::transition::{Transition, short};
use crate::apply::{CommandResult, Rejection};
use crate::command::PolicyOrder;

/// Most artifacts that are kept; the oldest one that does not decide goes first.
pub const MAX_ARTIFACTS: usize = 8;
/// Most stages that can be returned to.
pub const MAX_STAGES: usize = 8;
/// Longest version of an artifact.
const MAX_VERSION_BYTES: usize = 64;
/// Longest recipe and table of results together.
const MAX_CARD_BYTES: usize = 64 << 10;

impl Transition<'_> {
    pub(in crate::apply) fn change_policy(&mut self, order: &PolicyOrder) -> Result<(), Rejection> {
        let PolicyOrder {
            change,
            reason,
            user,
        } = order;
        let mut rollout = Rollout::clone(&self.state.rollout);
        let stage = match change {
            PolicyChange::Load(artifact) => {
                let is_new = load(&mut rollout, artifact)?;
                self.state.rollout = Arc::new(rollout);
                if is_new {
                    let text = format!(
                        "artifact {} is loaded{}",
                        artifact.version,
                        by(user, reason)
                    );
                    self.event("policy.loaded", None, None, text);
                }
                return Ok(());
            }
            PolicyChange::Mode(mode) => {
                let faults = mode.faults();
                if !faults.is_empty() {
                    return Err(Rejection::BadPolicy(faults));
                }
                PolicyStage {
                    mode: mode.clone(),
                    ..rollout.stage.clone()
                }
            }
            PolicyChange::Promote(version) => {
                if !rollout.has(version) {
                    return Err(Rejection::NoSuchArtifact(version.clone()));
                }
                PolicyStage {
                    artifact: version.clone(),
                    ..rollout.stage.clone()
                }
            }
            PolicyChange::Try(version) => return self.begin_trial(version, order),
            PolicyChange::Drop(version) => {
                self.drop_candidate(version, reason, user);
                return Ok(());
            }
            PolicyChange::RollBack if let Some(trial) = &rollout.trial => {
                self.drop_candidate(&trial.stage.artifact, reason, user);
                return Ok(());
            }
            PolicyChange::RollBack => {
                let stage = rollout.before.pop().ok_or(Rejection::NothingBefore)?;
                self.enter(rollout, stage, "policy.changed", reason, user);
                return Ok(());
            }
        };
        self.go_to(rollout, stage, reason, user);
        Ok(())
    }

    /// So that a rollback returns to what holds now.
    pub(super) fn go_to(
        &mut self,
        mut rollout: Rollout,
        stage: PolicyStage,
        reason: &str,
        user: &str,
    ) {
        if stage != rollout.stage {
            // Where the configuration has switched it on, nobody has ever had it off.
            let is_configured =
                rollout.serial == 0 && user.is_empty() && self.state.cluster_version >= USAGE_SINCE;
            rollout
                .before
                .extend((!is_configured).then(|| rollout.stage.clone()));
            let over = rollout.before.len().saturating_sub(MAX_STAGES);
            rollout.before.drain(..over);
            self.enter(rollout, stage, "policy.changed", reason, user);
        } else if let Some(trial) = rollout.trial {
            self.drop_candidate(&trial.stage.artifact, reason, user);
        }
    }

    pub(in crate::apply) fn record_notes(&mut self, notes: &[(String, Vec<u8>)]) -> CommandResult {
        for (key, note) in notes {
            self.state.notes.write(key, note);
        }
        CommandResult::Done
    }

    /// The guard has found that the learned policy should decide no more. Whoever rolls back then does not return to what was
    /// demoted.
    pub(in crate::apply) fn demote_policy(
        &mut self,
        serial: u64,
        reason: &str,
    ) -> Result<(), Rejection> {
        let mut rollout = Rollout::clone(&self.state.rollout);
        if serial != rollout.serial || !rollout.stage.mode.decides() {
            return Err(Rejection::StaleDemotion);
        }
        rollout.before.retain(|stage| !stage.mode.decides());
        let stage = PolicyStage {
            mode: PolicyMode::Shadow,
            ..rollout.stage.clone()
        };
        while rollout.before.last() == Some(&stage) {
            rollout.before.pop();
        }
        self.enter(rollout, stage, "policy.demoted", reason, "");
        Ok(())
    }

    fn enter(
        &mut self,
        mut rollout: Rollout,
        stage: PolicyStage,
        kind: &str,
        reason: &str,
        user: &str,
    ) {
        if let Some(trial) = rollout.trial.take() {
            self.drop_candidate(
                &trial.stage.artifact,
                "what it was compared with has changed",
                "",
            );
        }
        let before = std::mem::replace(&mut rollout.stage, stage);
        rollout.serial = rollout.serial.saturating_add(1);
        rollout.since_ms = self.now();
        (rollout.user, rollout.reason) = (short(user), short(reason));
        let text = format!(
            "the learned policy goes from {} to {}{}",
            words(&before),
            words(&rollout.stage),
            by(user, reason)
        );
        self.state.rollout = Arc::new(rollout);
        self.event(kind, None, None, text);
    }
}

/// True if it was not there yet.
fn load(rollout: &mut Rollout, artifact: &PolicyArtifact) -> Result<bool, Rejection> {
    let faults = faults(artifact);
    if !faults.is_empty() {
        return Err(Rejection::BadPolicy(faults));
    }
    if let Some(known) = rollout.artifact(&artifact.version) {
        return match **known == *artifact {
            true => Ok(false),
            false => Err(Rejection::ArtifactExists(artifact.version.clone())),
        };
    }
    if rollout.artifacts.len() >= MAX_ARTIFACTS {
        let tried = rollout.trial.as_ref().map(|trial| &trial.stage.artifact);
        let is_used =
            |version: &String| *version == rollout.stage.artifact || Some(version) == tried;
        let oldest = rollout.artifacts.iter().position(|a| !is_used(&a.version));
        if let Some(index) = oldest {
            let gone = rollout.artifacts.remove(index);
            rollout
                .before
                .retain(|stage| stage.artifact != gone.version);
        }
    }
    rollout.artifacts.push(Arc::new(artifact.clone()));
    Ok(true)
}

fn faults(artifact: &PolicyArtifact) -> Vec<Fault> {
    let mut faults = Vec::new();
    let version = &artifact.version;
    let is_word = version.chars().all(|c| c.is_ascii_graphic());
    if version.is_empty() || version.len() > MAX_VERSION_BYTES || !is_word || version == SHIPPED {
        let hint = format!(
            "give it a version of at most {MAX_VERSION_BYTES} letters, digits and signs, other than `{SHIPPED}`"
        );
        faults.push(Fault::new("load.version", format!("`{version}`"), hint));
    }
    let bytes = artifact.file.len();
    if bytes == 0 || bytes > MAX_ARTIFACT_BYTES {
        let hint = format!("an artifact must have 1 to {MAX_ARTIFACT_BYTES} bytes");
        faults.push(Fault::new("load", format!("{bytes} bytes"), hint));
    }
    let card = artifact.recipe.len() + artifact.results.len() + artifact.sha256.len();
    if card > MAX_CARD_BYTES {
        let hint = format!("shorten its recipe and its results to {MAX_CARD_BYTES} bytes");
        faults.push(Fault::new("load.results", format!("{card} bytes"), hint));
    }
    faults
}

fn words(stage: &PolicyStage) -> String {
    match stage.mode {
        PolicyMode::Off => "off".to_owned(),
        _ => format!("{} with artifact {}", stage.mode, stage.artifact),
    }
}

pub(super) fn by(user: &str, reason: &str) -> String {
    let user = if user.is_empty() {
        String::new()
    } else {
        format!(", by {}", short(user))
    };
    let reason = if reason.is_empty() {
        String::new()
    } else {
        format!(": {}", short(reason))
    };
    user + &reason
}
