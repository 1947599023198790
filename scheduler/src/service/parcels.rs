//! A job's script and environment are sealed like a secret before the log has them, and opened for the node that runs the script.
//!
//! A cluster with neither certificates nor `secret_keys` has no key, and keeps them as they are. The first byte says which.

use std::sync::Arc;

use berth_tls::SealingKeys;
use berth_types::api::{ApiError, ErrorKind};
use berth_types::script::PARCEL;
use berth_types::{Fault, HeldFor, JobSpec, SecretValue};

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
    let (mark, bytes) = keys
        .seal(&spec.user, PARCEL, &parcel)
        .map_or((OPEN, parcel), |sealed| (SEALED, sealed));
    batch.parcel = SecretValue([&[mark][..], &bytes.0].concat());
    Ok(())
}

pub(super) fn open(keys: &SealingKeys, user: &str, kept: &SecretValue) -> Option<SecretValue> {
    match kept.0.split_first()? {
        (&OPEN, bytes) => Some(SecretValue(bytes.to_vec())),
        (_, bytes) => keys.open(user, PARCEL, &SecretValue(bytes.to_vec())),
    }
}
