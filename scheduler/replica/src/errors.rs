//! API errors that commands and reads share.

use berth_state::Job;
use berth_types::{ApiError, ErrorKind, JobId};

pub(super) fn not_found(reason: &str, message: String, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::NotFound, reason, message, hint)
}

pub(super) fn no_such_job(job: JobId) -> ApiError {
    let message = format!("job {job} does not exist");
    not_found("JOB_NOT_FOUND", message, "list jobs with `berth jobs`")
}

/// The error for an unknown job. It is retryable during a restore, since a node may still report the job.
pub(super) fn unknown_job(job: JobId, is_restoring: bool) -> ApiError {
    if !is_restoring {
        return no_such_job(job);
    }
    let message =
        format!("job {job} is not in the backup, and not all nodes have reported what they run");
    let hint = "try again in a while";
    ApiError::new(ErrorKind::Unavailable, "RESTORING", message, hint)
}

pub(super) fn no_such_node(name: &str) -> ApiError {
    let message = format!("node `{name}` does not exist");
    not_found("NODE_NOT_FOUND", message, "list nodes with `berth nodes`")
}

/// For a job of pods, an error that refers the user to `kubectl`; otherwise `None`.
pub(super) fn use_kubectl_error(job: &Job, action: &str) -> Option<ApiError> {
    let pods = job.spec.pods.as_ref()?;
    let example = &pods.members.first()?.name;
    let message = format!("job {} consists of pods, such as {example}", job.id);
    let hint = format!("{action} with `kubectl -n {}`", pods.namespace);
    Some(ApiError::new(
        ErrorKind::FailedPrecondition,
        "IS_PODS",
        message,
        hint,
    ))
}
