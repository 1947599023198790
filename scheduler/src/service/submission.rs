//! The parts of a job that masters vouch for, whatever the submitter has sent.

use std::sync::Arc;

use berth_accounts::{Refusal, Rules};
use berth_types::{Account, ApiError, ErrorKind, Fault, JobSpec, Setup};

use super::access::denied;
use crate::depot;
use crate::shared::Shared;

/// Sets the account, unpins the image, and makes sure that the upload has arrived.
pub(super) async fn complete(shared: &Shared, spec: &mut JobSpec) -> Result<(), ApiError> {
    let mut setup = spec
        .setup
        .take()
        .map(Arc::unwrap_or_clone)
        .unwrap_or_default();
    setup.account = match &shared.people.sends_accounts {
        Some(rules) => Some(account_of(rules.clone(), spec.user.clone()).await?),
        None => None,
    };
    if let Some(image) = &mut setup.image {
        image.pinned.clear();
    }
    if let Some(upload) = &setup.upload
        && depot::get(shared, &spec.user, &upload.index)
            .await
            .is_none()
    {
        let fault = Fault::new(
            "spec.setup.upload",
            "the masters do not have it",
            "send its chunks first, as `berth submit` does",
        );
        return Err(ApiError::faults("INVALID_JOB", vec![fault]));
    }
    spec.setup = (setup != Setup::default()).then(|| Arc::new(setup));
    Ok(())
}

async fn account_of(rules: Rules, user: String) -> Result<Account, ApiError> {
    let found = tokio::task::spawn_blocking(move || rules.account_of(&user)).await;
    let found = found.unwrap_or_else(|error| Err(Refusal::Unanswered(error.to_string())));
    found.map_err(|refusal| match refusal {
        Refusal::Denied(why) => denied(
            "NO_ACCOUNT",
            why,
            "masters look accounts up on their own hosts",
        ),
        Refusal::Unanswered(why) => {
            // Not `Unavailable`, for which clients would try in silence and then blame the cluster.
            let hint = "try again; if it stays so, ask an admin about `account_rules`";
            ApiError::new(ErrorKind::FailedPrecondition, "NO_DIRECTORY", why, hint)
        }
    })
}
