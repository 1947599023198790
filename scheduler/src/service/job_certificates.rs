//! Certificates of jobs. Their commands start programs and ask to be queued again, from nodes that have no certificate of the user's.

use berth_agent_protocol::{Directive, LaunchTask};
use berth_proto::env_vars::JOB_TLS;
use berth_proto::v1::change_job_request::Change;
use berth_tls::{Leaf, now_ms};
use berth_types::{ApiError, Identity, JobId, Role, SecretValue, TaskSecret};

use super::access::denied;
use crate::shared::Shared;

/// What `berth run`, `berth rsh` and Slurm's commands call. Those about jobs also check that it is the certificate's.
const CALLS: [&str; 10] = [
    "/berth.v1.Jobs/Get",
    "/berth.v1.Jobs/Attach",
    "/berth.v1.Jobs/Change",
    "/berth.v1.Jobs/Cancel",
    "/berth.v1.Nodes/List",
    "/berth.v1.Queues/List",
    "/berth.v1.Queues/ListReservations",
    "/berth.v1.Queues/GetConfig",
    "/berth.v1.Queues/ListTeams",
    "/berth.v1.Queues/GetTeamUsage",
];

/// True for what a job may ask for itself.
pub(super) fn may_ask(change: Option<&Change>) -> bool {
    use Change::{Amend, BeginStep, EndStep, Requeue, Signal, Step, TimeLimitMs};
    match change {
        Some(Amend(amendment)) => amendment.priority.is_none(),
        Some(Change::Update(update)) => {
            update.revision.is_none()
                && update.array_limit.is_none()
                && update
                    .amendment
                    .as_ref()
                    .is_none_or(|amendment| amendment.priority.is_none())
        }
        // Only an admin gives a job that runs more time.
        Some(Step(_) | BeginStep(_) | EndStep(_) | Requeue(_) | Signal(_) | TimeLimitMs(_)) => true,
        _ => false,
    }
}

/// Adds one to each task of an allocation, or of a job that is warned of its time limit, in a cluster with certificates.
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
        .filter(|launch| launch.rules.allocation || launch.rules.signal.is_some())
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
            format!("the certificate of job {job} only starts programs in that job, and ends it"),
            "for more, name your own with BERTH_TLS_DIR",
        )),
        _ => Ok(()),
    }
}
