//! Confirmation messages for changes to a job.

use berth_state::{Job, JobKind, State};
use berth_types::units::exact_duration;
use berth_types::{JobChange, JobId};

/// Describes the effect of a change, given the unfinished job's current state.
pub(super) fn change_result_text(state: &State, job: &Job, change: &JobChange) -> String {
    let id = job.id;
    let is_running = || {
        let ids = state.with_children(job);
        ids.iter().any(|id| state.active.contains(id))
    };
    match change.unprivileged() {
        JobChange::Requeue { hold: false } if !is_running() => {
            format!("job {id} is not running, and stays in the queue")
        }
        JobChange::Requeue { hold: false } if job.kind() == JobKind::Service => {
            format!("the replicas of service {id} are replaced")
        }
        JobChange::Requeue { hold: true } if job.kind() == JobKind::Service => {
            format!("service {id} runs no replicas until it is resumed")
        }
        JobChange::Release if job.first_started_ms.is_some() => format!("job {id} may continue"),
        JobChange::Hold if job.attempt.is_some() => {
            format!("job {id} keeps running, and is held if it is requeued")
        }
        JobChange::Hold if is_running() => {
            format!("job {id} is held; its running elements continue")
        }
        _ => change_text(id, change),
    }
}

/// Describes a change without regard to the job's state.
pub(super) fn change_text(job: JobId, change: &JobChange) -> String {
    match change {
        JobChange::TimeLimit { limit_ms: 0, .. } => format!("job {job} has no time limit any more"),
        JobChange::TimeLimit { limit_ms, .. } => {
            let limit = exact_duration(*limit_ms);
            format!("job {job} has a time limit of {limit}")
        }
        JobChange::Hold => format!("job {job} is held"),
        JobChange::ByAdmin(_) => change_text(job, change.unprivileged()),
        JobChange::Release => format!("job {job} is released"),
        JobChange::Requeue { hold: true } => {
            format!("job {job} is paused, and waits in the queue until `berth resume {job}`")
        }
        JobChange::Requeue { hold: false } => format!("job {job} goes back to the queue"),
        JobChange::Rollback { step, hold: true } => {
            format!("job {job} is paused, and goes on from step {step} after `berth resume {job}`")
        }
        JobChange::Rollback { step, hold: false } => format!("job {job} goes on from step {step}"),
        JobChange::Limit(0) => format!("the elements of array {job} have no limit any more"),
        JobChange::Limit(limit) => {
            format!("at most {limit} elements of array {job} run at a time")
        }
        JobChange::Step(_)
        | JobChange::BeginStep(_)
        | JobChange::EndStep(..)
        | JobChange::Finish(..) => format!("recorded for job {job}"),
        JobChange::Signal(signal, _) => format!("job {job} is sent signal {signal}"),
        JobChange::Update(_) | JobChange::Amend(_) | JobChange::Revise(_) => {
            format!("job {job} is changed")
        }
        JobChange::CancelElements(indices) => {
            format!("elements {indices} of array {job} are cancelled")
        }
    }
}
