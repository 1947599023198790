//! Which secrets there are, and which a job gets. The core has no key: they pass through it sealed.

use std::sync::Arc;

use berth_state::State;
use berth_types::secret::SealedScript;
use berth_types::{Fault, JobId, JobSpec, SealedSecret, TaskSecret};

/// A page of scripts ends once it has so many bytes, so that it fits a message between masters.
const PAGE_BYTES: usize = 256 << 10;

/// The next page of the scripts that the state has.
pub(super) fn scripts(state: &State, after: JobId) -> Vec<SealedScript> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (id, job) in state.jobs.range(JobId(after.0.saturating_add(1))..) {
        if bytes >= PAGE_BYTES || page.len() >= berth_types::MAX_PAGE as usize {
            break;
        }
        if let Some(parcel) = job.batch.as_ref().and_then(|batch| batch.parcel.as_deref()) {
            let parcel = state.pieces.whole(parcel);
            bytes += parcel.0.len();
            page.push(SealedScript {
                job: *id,
                user: job.spec.user.clone(),
                sealed: parcel,
            });
        }
    }
    page
}

/// Those of a user, or of everybody.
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

/// Those that a job names, of its own user alone.
pub(super) fn of_job(state: &State, spec: &JobSpec) -> Arc<[TaskSecret]> {
    let names = spec.setup.iter().flat_map(|setup| setup.secret_names());
    let secret = |name: &String| {
        let kept = state.secrets.get(&(spec.user.clone(), name.clone()));
        let value = kept.map(|kept| kept.sealed.clone());
        TaskSecret {
            name: name.clone(),
            value: value.ok_or_else(|| format!("{} has no secret `{name}`", spec.user)),
        }
    };
    names.map(secret).collect()
}

/// Refuses a job that names a secret which its user does not have.
pub(super) fn are_set(state: &State, spec: &JobSpec) -> Result<(), Vec<Fault>> {
    let fault = |secret: &TaskSecret| {
        let hint = format!("set it with `berth secret set {}`", secret.name);
        Some(Fault::new("secrets", secret.value.as_ref().err()?, hint))
    };
    let faults: Vec<Fault> = of_job(state, spec).iter().filter_map(fault).collect();
    match faults.is_empty() {
        true => Ok(()),
        false => Err(faults),
    }
}

/// For the task that runs a script.
pub(super) fn with_parcel(
    others: &Arc<[TaskSecret]>,
    parcel: Option<berth_types::SecretValue>,
) -> Arc<[TaskSecret]> {
    let Some(parcel) = parcel else {
        return Arc::clone(others);
    };
    let parcel = TaskSecret {
        name: berth_types::slurm_job::PARCEL.to_owned(),
        value: Ok(parcel),
    };
    others.iter().cloned().chain([parcel]).collect()
}
