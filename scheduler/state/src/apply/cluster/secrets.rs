//! Secrets, which the state has only sealed.

use std::sync::Arc;

use berth_types::secret::{SealedScript, variable_fault};
use berth_types::{Fault, SealedSecret, SecretChange};

use crate::apply::{CommandResult, Rejection, transition::Transition};

/// Most secrets of a cluster; bounds a master's memory.
pub const MAX_SECRETS: usize = 20_000;
/// So that one user cannot take all of them.
const MAX_OF_USER: usize = 100;

impl Transition<'_> {
    /// A script never changes, so only the end of its job can have come between.
    pub(in crate::apply) fn reseal_script(&mut self, script: &SealedScript) -> CommandResult {
        let old = self
            .state
            .job(script.job)
            .and_then(|job| job.batch.as_ref()?.parcel.clone());
        if old.is_some() {
            let new = self.state.pieces.store(&script.sealed);
            self.state.pieces.release(old.as_deref());
            if let Some(batch) = self.batch_mut(script.job) {
                batch.parcel = Some(new);
            }
        }
        CommandResult::Done
    }

    pub(in crate::apply) fn change_secret(
        &mut self,
        change: &SecretChange,
    ) -> Result<(), Rejection> {
        if let Some(fault) = variable_fault("name", &change.name) {
            return Err(Rejection::BadSecret(fault));
        }
        let key = (change.user.clone(), change.name.clone());
        let known = self.state.secrets.get(&key);
        let set_ms = match (&change.replaces, known) {
            (None, _) => self.now(),
            (Some(old), Some(known)) if known.sealed == *old => known.set_ms,
            (Some(_), _) => return Ok(()),
        };
        let Some(sealed) = change.sealed.clone() else {
            self.state.secrets.remove(&key);
            return Ok(());
        };
        let is_full = self.state.secrets.len() >= MAX_SECRETS
            || self.state.secrets_of(&change.user).count() >= MAX_OF_USER;
        if known.is_none() && is_full {
            let what =
                format!("a user has at most {MAX_OF_USER} secrets, and a cluster {MAX_SECRETS}");
            return Err(Rejection::BadSecret(Fault::new(
                "name",
                what,
                "delete one with `berth secret delete`",
            )));
        }
        let (user, name) = key.clone();
        self.state.secrets.insert(
            key,
            Arc::new(SealedSecret {
                user,
                name,
                sealed,
                set_ms,
            }),
        );
        Ok(())
    }
}
