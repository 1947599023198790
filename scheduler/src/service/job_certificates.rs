//! Certificates of allocations. Their commands start programs through the masters, from nodes that have no certificate of the user's.

use berth_proto::run::JOB_TLS;
use berth_tls::{Leaf, now_ms};
use berth_types::api::ApiError;
use berth_types::{Directive, Identity, JobId, LaunchTask, Role, SecretValue, TaskSecret};

use super::access::denied;
use crate::shared::Shared;

/// What `berth run` and `berth rsh` call. Each of them also checks that it is about the certificate's job.
const CALLS: [&str; 3] = [
    "/berth.v1.Jobs/Get",
    "/berth.v1.Jobs/Attach",
    "/berth.v1.Jobs/Change",
];

/// Adds one to each task of an allocation, in a cluster with certificates.
pub(super) fn give(shared: &Shared, directive: &mut Directive) {
    let Some(acceptor) = &shared.acceptor else {
        return;
    };
    let issue = |launch: &LaunchTask| {
        let user = Identity::new(Role::Submitter, &launch.user)?;
        let files = acceptor
            .authority()
            .issue_to_job(&user, launch.key.job, now_ms());
        files.map_err(|error| error.to_string())
    };
    for launch in directive
        .launch
        .iter_mut()
        .filter(|launch| launch.rules.allocation)
    {
        match issue(launch) {
            Ok(files) => {
                let files = files.map(|(name, text)| TaskSecret {
                    name: format!("{JOB_TLS}/{name}"),
                    value: Ok(SecretValue(text.into())),
                });
                launch.secrets = launch.secrets.iter().cloned().chain(files).collect();
            }
            Err(why) => tracing::warn!(job = %launch.key.job, why, "it gets no certificate"),
        }
    }
}

/// Refuses a call that a job may not make.
pub(super) fn check_call(leaf: &Leaf, path: &str) -> Result<(), ApiError> {
    check(Some(leaf), |_| CALLS.contains(&path))
}

/// Refuses a caller who is a job for which `may` is false.
pub(super) fn check(caller: Option<&Leaf>, may: impl Fn(JobId) -> bool) -> Result<(), ApiError> {
    match caller.and_then(|leaf| leaf.job) {
        Some(job) if !may(job) => Err(denied(
            "JOB_CERTIFICATE",
            format!("the certificate of job {job} only starts programs in that job"),
            "for more, name your own with BERTH_TLS_DIR",
        )),
        _ => Ok(()),
    }
}
