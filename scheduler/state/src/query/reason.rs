//! The one reason that a job list shows, with Slurm's names where the meaning is the same.

use berth_types::{AttemptEnd, AttemptPhase, Dependency, Outcome, When};

use crate::{FinishedJob, HoldCause, Job, State};

/// Most jobs named in one sentence.
const MAX_NAMED: usize = 4;

/// What a job of rule `restart` says that waits for a lost node.
pub fn of_wait(state: &State, job: &Job, now_ms: u64) -> Option<String> {
    let wait = state.away.waits.get(&job.id)?;
    let nodes = job.fencing.iter().flat_map(|fencing| &fencing.nodes);
    let names = nodes.filter_map(|id| Some(state.nodes.get(id)?.name()));
    let names: Vec<&str> = names.collect();
    Some(wait.describe(&names.join(", "), now_ms))
}

/// Code and text for an unfinished job. What the state knows for certain goes before what the planner says.
pub(super) fn of(state: &State, job: &Job, planner: Option<(&str, &str)>) -> (String, String) {
    let both = |code: &str, text: String| (code.to_owned(), text);
    if let Some(fencing) = &job.fencing {
        let nodes = fencing.nodes.iter().filter_map(|id| state.nodes.get(id));
        let names: Vec<&str> = nodes.map(|node| node.name()).collect();
        if let Some(text) = of_wait(state, job, state.time_ms) {
            return both("NodeDown", text);
        }
        let until = match fencing.operator_only {
            true => "is back, or an operator runs `berth node fence`",
            false => "is back or fenced",
        };
        let text = format!(
            "part of it may still run on lost node {}: waits until it {until}",
            names.join(", ")
        );
        return both("NodeDown", text);
    }
    if let Some(attempt) = &job.attempt {
        return match &attempt.phase {
            _ if job.awaits_owner() => both(
                "OwnerResult",
                "its pods have ended; it waits for their owner's result".to_owned(),
            ),
            AttemptPhase::Running if job.idle_told_ms.is_some() => {
                let limit_ms = state
                    .terms_of(&job.spec)
                    .map_or(0, |(_, terms)| terms.idle_limit_ms);
                let limit = berth_types::units::exact_duration(limit_ms);
                both(
                    "IdleGpus",
                    format!("one of its GPUs is idle; its queue evicts it after {limit} of that"),
                )
            }
            AttemptPhase::Starting if let Some(text) = job.role_wait_text() => {
                both("RoleNotReady", text)
            }
            AttemptPhase::Starting | AttemptPhase::Running => (String::new(), String::new()),
            AttemptPhase::Stopping(end) => {
                let (code, text) = of_stop(state, end);
                both(code, text)
            }
        };
    }
    if let Some(service) = job.service.as_ref().filter(|own| own.begun.is_some()) {
        let (code, text) = super::services::reason(state, job, service);
        return both(code, text);
    }
    if let Some((code, text)) = of_order(state, job) {
        return both(code, text);
    }
    if job.not_before_ms > state.time_ms {
        let left_ms = job.not_before_ms - state.time_ms;
        let left = berth_types::units::duration(left_ms);
        let text = match job.epoch.0 {
            0 => format!("starts in {left} at the earliest"),
            _ => format!("pauses for {left} more before its next attempt"),
        };
        return both("BeginTime", text);
    }
    if let Some(reservation) = state.reservations.get(&job.id) {
        let left = reservation.waits_for.len();
        let text = format!(
            "resources are reserved for it; {left} evicted attempts have yet to release them"
        );
        return both("Resources", text);
    }
    let (code, text) = of_round(state, job, planner);
    both(code, text.to_owned())
}

/// The planner's reason. A round looks only at the nodes in service, so it cannot tell that no other node would do either.
fn of_round<'a>(
    state: &State,
    job: &Job,
    planner: Option<(&'a str, &'a str)>,
) -> (&'a str, &'a str) {
    let never_fits = || {
        state.shapes.is_empty()
            || job.is_outside_queue()
            || super::can_ever_fit(state, &job.spec).is_err()
    };
    match planner {
        Some(("ReqNodeNotAvail", text)) if never_fits() => ("BadConstraints", text),
        other => other.unwrap_or(("None", "waits for the next scheduling round")),
    }
}

/// What keeps a job from being looked at for a place.
pub fn of_order(state: &State, job: &Job) -> Option<(&'static str, String)> {
    if let Some(hold) = &job.hold {
        let code = match hold.cause {
            HoldCause::Orphaned => "Orphaned",
            HoldCause::User => "JobHeldUser",
            HoldCause::Unmet => "DependencyNeverSatisfied",
            HoldCause::Loop | HoldCause::Idle | HoldCause::Admin => "JobHeldAdmin",
        };
        return Some((code, hold.text.clone()));
    }
    if job.is_outside_queue() && !job.spec.has_several_queues() {
        let queue = &job.spec.queue;
        let text = format!(
            "the nodes that it requests have left queue {queue} or its reservation; `berth update --queue` moves it"
        );
        return Some(("BadConstraints", text));
    }
    if job.spec.awaited_image().is_some() {
        let text = match super::importers(state, &job.spec).next() {
            Some(_) => "its image is being imported",
            None => {
                "no node in service that would take the job has a container runtime (Apptainer, podman or enroot)"
            }
        };
        return Some(("Image", text.to_owned()));
    }
    if !job.waits_for.is_empty() {
        let told = |d: &Dependency| {
            let what = match d.when {
                When::Ok | When::Each => "to succeed",
                When::Any => "to end",
                When::Failed => "to fail",
                When::Started => "to start",
            };
            format!("job {} {what}", state.label(d.job))
        };
        let shown: Vec<String> = job.waits_for.iter().take(MAX_NAMED).map(told).collect();
        let more = match job.waits_for.len().saturating_sub(MAX_NAMED) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let between = if job.spec.starts.one_of { " or " } else { ", " };
        let text = format!("waits for {}{more}", shown.join(between));
        return Some(("Dependency", text));
    }
    let array = job.array.as_ref()?;
    let waiting = array.left + array.live.saturating_sub(array.placed);
    let text = match array.limit {
        limit if limit > 0 && array.live >= limit => {
            format!("{waiting} elements wait; at most {limit} may run at a time")
        }
        _ => format!("{waiting} elements wait"),
    };
    Some(("JobArrayTaskLimit", text))
}

pub(super) fn of_stop(state: &State, end: &AttemptEnd) -> (&'static str, String) {
    match end {
        AttemptEnd::Completed => ("Completed", "every task exited 0".to_owned()),
        AttemptEnd::Failed { rank, code, reason } => {
            let said = if reason.is_empty() { "" } else { ": " };
            (
                "NonZeroExitCode",
                format!("task {rank} exited {code}{said}{reason}"),
            )
        }
        AttemptEnd::NodeLost { node } => {
            let name = state.nodes.get(node).map_or("?", |n| n.name());
            ("NodeFail", format!("node {name} was lost"))
        }
        AttemptEnd::GpuFault { gpu, reason, .. } => {
            ("NodeFail", format!("GPU {gpu} is out of service: {reason}"))
        }
        AttemptEnd::Hung { reason } => ("NonZeroExitCode", format!("it hung: {reason}")),
        AttemptEnd::NotStarted { reason } => ("JobLaunchFailure", reason.clone()),
        AttemptEnd::Evicted { reason } => ("Preempted", reason.clone()),
        AttemptEnd::Cancelled => ("Cancelled", "it is cancelled".to_owned()),
        AttemptEnd::TimedOut => ("TimeLimit", "its time limit was reached".to_owned()),
    }
}

/// Code for a finished job.
pub(super) fn of_end(finished: &FinishedJob) -> &'static str {
    match finished.outcome {
        Outcome::Completed => "",
        Outcome::Failed { code: -1 } => "JobLaunchFailure",
        Outcome::Failed { .. } => "NonZeroExitCode",
        Outcome::Cancelled => "Cancelled",
        Outcome::TimedOut => "TimeLimit",
        Outcome::NodeLost => "NodeFail",
        Outcome::Rejected if finished.job.is_too_late(finished.ended_ms) => {
            berth_types::slurm_job::DEADLINE_REASON
        }
        Outcome::Rejected => "Rejected",
    }
}
