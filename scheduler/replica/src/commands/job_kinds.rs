//! Operations that make no sense for a kind of work.

use berth_api::Request;
use berth_state::{Job, JobKind, State};
use berth_types::{ApiError, ErrorKind, JobChange};

use crate::errors::for_kubectl;

/// Why a request is refused for the kind of its job, if it is.
pub(super) fn refusal(state: &State, request: &Request) -> Option<ApiError> {
    match request {
        Request::Cancel { job, .. } => cancel(state.job(*job)?),
        Request::Scale { job, .. } => scale(state.job(*job)?),
        Request::ChangeJob { job, change, .. } => update(state.job(*job)?, change.unprivileged()),
        _ => None,
    }
}

fn refused(reason: &'static str, what: String, hint: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, reason, what, hint)
}

fn cancel(job: &Job) -> Option<ApiError> {
    match job.kind() {
        // The bridge would submit them again at once.
        JobKind::Pods if job.attempt.is_none() => {
            for_kubectl(job, "delete them, or their Job or other owner")
        }
        JobKind::Command
        | JobKind::Script
        | JobKind::Allocation
        | JobKind::Service
        | JobKind::Pods => None,
    }
}

fn scale(job: &Job) -> Option<ApiError> {
    match job.kind() {
        JobKind::Command => None,
        JobKind::Script | JobKind::Allocation => Some(refused(
            "SIZE_IS_FIXED",
            format!(
                "the size of job {} is fixed by its Slurm options",
                job.label()
            ),
            "submit it again with other --nodes or --ntasks",
        )),
        JobKind::Service => Some(refused(
            "IS_REPLICA",
            format!(
                "job {} is a replica of service {}",
                job.id,
                job.replica.as_ref()?.service
            ),
            "scale the service for another number of replicas, or submit its file with other `workers`",
        )),
        JobKind::Pods => for_kubectl(job, "scale their owner"),
    }
}

fn update(job: &Job, change: &JobChange) -> Option<ApiError> {
    match job.kind() {
        JobKind::Command | JobKind::Script | JobKind::Allocation => None,
        JobKind::Service => {
            let holds = matches!(change, JobChange::Hold | JobChange::Requeue { hold: true });
            (holds && job.service.as_ref()?.begun.is_some()).then(|| {
                refused(
                    "JOB_RUNS",
                    format!("service {} is active, and cannot be held", job.id),
                    "`berth scale ID 0` stops its replicas",
                )
            })
        }
        JobKind::Pods => match change {
            JobChange::Requeue { .. } => {
                for_kubectl(job, "for new ones from their owner, delete them")
            }
            JobChange::Signal(..) => for_kubectl(job, "run `kill` in them"),
            _ => None,
        },
    }
}
