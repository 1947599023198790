//! Lists secrets and batch scripts, and selects those that a job gets. They stay sealed (encrypted), since the replica
//! has no key.

use std::sync::Arc;

use berth_state::State;
use berth_types::secret::SealedScript;
use berth_types::slurm_job::PAYLOAD_SECRET;
use berth_types::{
    JobId, JobSpec, MAX_PAGE_SIZE, SealedSecret, SecretValue, TaskSecret, ValidationError,
};

/// A page of scripts ends once it has this many bytes, so that it fits a message between masters.
const PAGE_BYTES: usize = 256 << 10;

/// The page of sealed batch scripts that follows the job `after`.
pub(super) fn scripts(state: &State, after: JobId) -> Vec<SealedScript> {
    let mut page = Vec::new();
    let mut bytes = 0;
    for (id, job) in state.jobs.range(JobId(after.0.saturating_add(1))..) {
        if bytes >= PAGE_BYTES || page.len() >= MAX_PAGE_SIZE as usize {
            break;
        }
        if let Some(batch) = &job.batch
            && let Some(payload) = batch.payload.as_deref()
        {
            let sealed = state.script_chunks.expanded(payload);
            bytes += sealed.0.len();
            page.push(SealedScript {
                job: *id,
                user: job.spec.user.clone(),
                sealed,
            });
        }
    }
    page
}

/// The secrets of `user`, or of all users.
pub(super) fn list(state: &State, user: Option<&str>) -> Vec<SealedSecret> {
    match user {
        Some(user) => state.secrets_of(user).cloned().collect(),
        None => state
            .secrets
            .values()
            .map(|secret| (**secret).clone())
            .collect(),
    }
}

/// The secrets that a job names, looked up among its own user's only. A missing one has an error as its value.
pub(super) fn for_job(state: &State, spec: &JobSpec) -> Arc<[TaskSecret]> {
    let names = spec.setup.iter().flat_map(|setup| setup.secret_names());
    let secret = |name: &String| {
        let stored = state.secrets.get(&(spec.user.clone(), name.clone()));
        let value = stored.map(|stored| stored.sealed.clone());
        TaskSecret {
            name: name.clone(),
            value: value.ok_or_else(|| format!("{} has no secret `{name}`", spec.user)),
        }
    };
    names.map(secret).collect()
}

/// Refuses a job that names a secret which its user does not have.
pub(super) fn validate(state: &State, spec: &JobSpec) -> Result<(), Vec<ValidationError>> {
    let mut errors = Vec::new();
    for secret in for_job(state, spec).iter() {
        if let Err(message) = &secret.value {
            let hint = format!("set it with `berth secret set {}`", secret.name);
            errors.push(ValidationError::new("secrets", message, hint));
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// Appends the sealed batch script, for the task that runs it.
pub(super) fn with_script(
    secrets: &Arc<[TaskSecret]>,
    script: Option<SecretValue>,
) -> Arc<[TaskSecret]> {
    let Some(script) = script else {
        return Arc::clone(secrets);
    };
    let script = TaskSecret {
        name: PAYLOAD_SECRET.to_owned(),
        value: Ok(script),
    };
    secrets.iter().cloned().chain([script]).collect()
}
