//! Stores secrets and re-encrypts scripts. The state holds secrets only in encrypted form.

use std::sync::Arc;

use berth_types::secret::{SealedScript, variable_name_error};
use berth_types::{SealedSecret, SecretChange, ValidationError};

use crate::apply::{CommandResult, Rejection, transition::Transition};

/// Maximum number of secrets per cluster; bounds a master's memory.
pub const MAX_SECRETS: usize = 20_000;
/// Keeps one user from exhausting `MAX_SECRETS`.
const MAX_SECRETS_PER_USER: usize = 100;

impl Transition<'_> {
    /// Replaces a script with its re-encrypted form. Scripts are immutable, so the only possible race is with the end
    /// of the job.
    pub(in crate::apply) fn reseal_script(&mut self, script: &SealedScript) -> CommandResult {
        let job = self.state.job(script.job);
        let old = job.and_then(|job| job.batch.as_ref()?.payload.clone());
        if old.is_some() {
            let new = self.state.script_chunks.store(&script.sealed);
            self.state.script_chunks.release(old.as_deref());
            if let Some(batch) = self.batch_mut(script.job) {
                batch.payload = Some(new);
            }
        }
        CommandResult::Done
    }

    /// Stores a secret, or deletes it if the change has no value.
    pub(in crate::apply) fn change_secret(
        &mut self,
        change: &SecretChange,
    ) -> Result<(), Rejection> {
        if let Some(error) = variable_name_error("name", &change.name) {
            return Err(Rejection::BadSecret(error));
        }
        let key = (change.user.clone(), change.name.clone());
        let existing = self.state.secrets.get(&key);
        // With `replaces`, the change is a compare-and-swap that keeps the secret's age.
        let set_ms = match (&change.replaces, existing) {
            (None, _) => self.now(),
            (Some(old), Some(existing)) if existing.sealed == *old => existing.set_ms,
            (Some(_), _) => return Ok(()),
        };
        let Some(sealed) = change.sealed.clone() else {
            self.state.secrets.remove(&key);
            return Ok(());
        };

        let is_full = self.state.secrets.len() >= MAX_SECRETS
            || self.state.secrets_of(&change.user).count() >= MAX_SECRETS_PER_USER;
        if existing.is_none() && is_full {
            let problem = format!(
                "a user has at most {MAX_SECRETS_PER_USER} secrets, and a cluster {MAX_SECRETS}"
            );
            let hint = "delete one with `berth secret delete`";
            let error = ValidationError::new("name", problem, hint);
            return Err(Rejection::BadSecret(error));
        }
        let secret = SealedSecret {
            user: change.user.clone(),
            name: change.name.clone(),
            sealed,
            set_ms,
        };
        self.state.secrets.insert(key, Arc::new(secret));
        Ok(())
    }
}
