//! Which secrets there are, and which a job gets. The core has no key: they pass through it sealed.

use std::sync::Arc;

use berth_state::State;
use berth_types::{Fault, JobSpec, SealedSecret, TaskSecret};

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
    parcel: Option<&berth_types::SecretValue>,
) -> Arc<[TaskSecret]> {
    let Some(parcel) = parcel else {
        return Arc::clone(others);
    };
    let parcel = TaskSecret {
        name: berth_types::script::PARCEL.to_owned(),
        value: Ok(parcel.clone()),
    };
    others.iter().cloned().chain([parcel]).collect()
}
