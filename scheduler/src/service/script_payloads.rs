//! A job's script and environment are sealed like a secret before the log has them, and opened for the node that runs the script.
//!
//! A cluster with neither certificates nor `secret_keys` has no key, and keeps them as they are. The first byte says which.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_api::{Request, Response};
use berth_proto::v1::Parcel;
use berth_state::script_payload;
use berth_tls::SealingKeys;
use berth_types::job_rules::REQUESTS_SINCE;
use berth_types::secret::SealedScript;
use berth_types::slurm_job::{MAX_PARCEL_BYTES, PARCEL};
use berth_types::{ApiError, ErrorKind, Fault, HeldFor, JobId, JobSpec, SecretValue};
use futures_util::future::join_all;

use crate::shared::Shared;

const OPEN: u8 = 0;
const SEALED: u8 = 1;

pub(super) fn seal(shared: &Shared, spec: &mut JobSpec) -> Result<(), ApiError> {
    let Some(batch) = spec.batch.as_mut().map(Arc::make_mut) else {
        return Ok(());
    };
    let parcel = std::mem::take(&mut batch.parcel);
    if batch.held_for != HeldFor::Script {
        return Ok(());
    }
    if parcel.0.is_empty() {
        let fault = Fault::new("spec.batch.parcel", "missing", "send the script");
        return Err(ApiError::faults("INVALID_JOB", vec![fault]));
    }
    let keys = shared.sealing_keys().map_err(|error| {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            "NO_SECRET_KEY",
            error.to_string(),
            "ask an admin about `secret_keys`",
        )
    })?;
    batch.parcel = sealed(shared, &keys, &spec.user, parcel);
    Ok(())
}

/// In pieces that masters store once, unless some master is too old for those or they would exceed the size limit.
fn sealed(shared: &Shared, keys: &SealingKeys, user: &str, parcel: SecretValue) -> SecretValue {
    let seal = |plain: SecretValue| {
        let (mark, bytes) = keys
            .seal_repeatably(user, PARCEL, &plain)
            .map_or((OPEN, plain), |sealed| (SEALED, sealed));
        SecretValue([&[mark][..], &bytes.0].concat())
    };
    Parcel::unpacked(&parcel)
        .filter(|_| shared.cluster_version.load(Ordering::Relaxed) >= REQUESTS_SINCE)
        .map(|parcel| script_payload::join(parcel.pieces().into_iter().map(seal).collect()))
        .filter(|pieces| pieces.0.len() <= MAX_PARCEL_BYTES)
        .unwrap_or_else(|| seal(parcel))
}

/// Puts every script under the first key, and returns how many there are. A repeated call skips those that are done.
pub(super) async fn reseal_all(shared: &Shared, keys: &SealingKeys) -> Result<usize, ApiError> {
    let (mut after, mut count) = (JobId(0), 0);
    loop {
        let page = match shared.call(Request::ListScripts { after }).await? {
            Response::Scripts(page) => page,
            other => return Err(super::refusal(other)),
        };
        let Some(last) = page.last() else {
            return Ok(count);
        };
        (after, count) = (last.job, count + page.len());
        // At once, so that they share log entries.
        let done = join_all(page.into_iter().map(|script| reseal(shared, keys, script))).await;
        done.into_iter().collect::<Result<(), ApiError>>()?;
    }
}

async fn reseal(shared: &Shared, keys: &SealingKeys, script: SealedScript) -> Result<(), ApiError> {
    let SealedScript {
        job,
        user,
        sealed: old,
    } = script;
    let parcel = open(keys, &user, &old).ok_or_else(|| {
        let what = format!("no key of this master decrypts the script of job {job}");
        let hint = format!("put its key back into the file, or run `berth cancel {job}`");
        ApiError::new(ErrorKind::FailedPrecondition, "NO_SECRET_KEY", what, hint)
    })?;
    if keys.is_empty() {
        let (what, hint) = (
            "this cluster has no key for secrets",
            "run `berth secret new-key FILE`, and set `secret_keys` to it",
        );
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            "NO_SECRET_KEY",
            what,
            hint,
        ));
    }
    let sealed = sealed(shared, keys, &user, parcel);
    if sealed == old {
        return Ok(());
    }
    match shared
        .call(Request::ResealScript(SealedScript { job, user, sealed }))
        .await?
    {
        Response::Done(_) => Ok(()),
        other => Err(super::refusal(other)),
    }
}

pub(super) fn open(keys: &SealingKeys, user: &str, kept: &SecretValue) -> Option<SecretValue> {
    if let Some(pieces) = script_payload::split(kept) {
        let opened = pieces.iter().map(|piece| Some(open(keys, user, piece)?.0));
        return Some(SecretValue(opened.collect::<Option<Vec<_>>>()?.concat()));
    }
    match kept.0.split_first()? {
        (&OPEN, bytes) => Some(SecretValue(bytes.to_vec())),
        (_, bytes) => keys.open(user, PARCEL, &SecretValue(bytes.to_vec())),
    }
}
