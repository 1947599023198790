//! Locates a task's logs.

use berth_api::Response;
use berth_state::{BuildLog, CopyRole, Job, JobKind, State};
use berth_types::builds::BUILD_EPOCH;
use berth_types::outputs::OutputWhereabouts;
use berth_types::{ApiError, Epoch, ErrorKind, NodeId, Rank, TaskPhase};

use crate::errors::{not_found, use_kubectl_error};

/// Finds the node that has a task's log files. `epoch` selects the attempt, and defaults to the newest.
pub(super) fn locate(state: &State, job: &Job, epoch: Option<Epoch>, rank: Rank) -> Response {
    if let Some(error) = use_kubectl_error(job, "read their logs or run commands in them") {
        return Response::Error(error);
    }
    if epoch == Some(BUILD_EPOCH)
        && let Some(log) = state.build_log(job)
    {
        return locate_build(state, log);
    }
    // After a restore from a backup, tasks may run that the job's record does not know. They have logs too.
    let orphan = state.orphan_attempt(job);
    let attempt = job.attempt.as_deref().or(orphan.as_ref());
    let newest = attempt
        .map(|attempt| attempt.epoch)
        .or(job.past.last().map(|past| past.epoch));
    let Some(epoch) = epoch.or(newest) else {
        return no_logs_error(job);
    };

    let current = attempt.filter(|attempt| attempt.epoch == epoch);
    let nodes: Vec<NodeId> = match (current, job.past.iter().find(|past| past.epoch == epoch)) {
        (Some(attempt), _) => attempt
            .tasks
            .iter()
            .map(|task| task.placement.node)
            .collect(),
        (None, Some(past)) => past.nodes.clone(),
        (None, None) => {
            let text = format!("job {} has no attempt {epoch} on record", job.id);
            let hint = "`berth job ID` lists its attempts";
            return Response::Error(not_found("ATTEMPT_NOT_FOUND", text, hint));
        }
    };
    let Some(mut node) = nodes.get(rank.0 as usize).copied() else {
        let text = format!(
            "attempt {epoch} of job {} has {} ranks, from 0",
            job.id,
            nodes.len()
        );
        return Response::Error(not_found("RANK_NOT_FOUND", text, "choose a smaller rank"));
    };
    // A speculative copy that has replaced the task has the logs on its own node.
    if current.is_some()
        && let Some(copy) = state.speculation(job.id, rank)
        && copy.role == CopyRole::Alone
    {
        node = copy.task.placement.node;
    }

    let mut whereabouts = whereabouts(state, job, epoch, node);
    let task = current.and_then(|attempt| attempt.tasks.get(rank.0 as usize));
    if task.is_some_and(|task| !matches!(task.phase, TaskPhase::Ended { .. })) {
        // It may have joined the attempt on a later machine of that name.
        whereabouts.departure = None;
    }
    let node_name = state.name_of_node(node).unwrap_or_default().to_owned();
    Response::Logs {
        node,
        node_name,
        epoch,
        live: current.is_some(),
        whereabouts: Box::new(whereabouts),
        build_job: None,
    }
}

fn locate_build(state: &State, log: BuildLog) -> Response {
    Response::Logs {
        node: log.node,
        node_name: state.name_of_node(log.node).unwrap_or_default().to_owned(),
        epoch: BUILD_EPOCH,
        live: false,
        whereabouts: Box::default(),
        build_job: Some(log.job),
    }
}

fn whereabouts(state: &State, job: &Job, epoch: Epoch, node: NodeId) -> OutputWhereabouts {
    // A task may join a running attempt or leave it early, so its machine may be that at either end.
    let past = job.past.iter().find(|past| past.epoch == epoch);
    let ended_ms = past.map_or(state.time_ms, |past| past.ended_ms);
    let started_ms = match (past, &job.attempt) {
        (Some(past), _) => past.started_ms,
        (None, Some(attempt)) => attempt.started_ms,
        (None, None) => ended_ms,
    };
    let mut holders: Vec<String> = state
        .output_moves(node, ended_ms)
        .chain(state.output_moves(node, started_ms))
        .filter_map(|moved| state.name_of_node(moved.holder))
        .map(str::to_owned)
        .collect();
    holders.dedup();
    OutputWhereabouts {
        submitted_ms: job.submitted_ms,
        departure: state.node_departure(node, started_ms),
        holders,
    }
}

fn no_logs_error(job: &Job) -> Response {
    let id = job.id;
    let (text, hint) = match &job.spec.array {
        Some(array) => {
            let first_index = array.indices.index_at(0).unwrap_or(0);
            (
                format!("job {id} is an array, and only its elements have logs"),
                format!("such as `berth logs {id}_{first_index}`"),
            )
        }
        None if job.kind() == JobKind::Service => (
            format!("job {id} is a service, and only its replicas have logs"),
            format!("`berth job {id}` lists them"),
        ),
        None => (
            format!("job {id} has not started yet"),
            format!("`berth why {id}` tells what it waits for"),
        ),
    };
    let error = ApiError::new(ErrorKind::FailedPrecondition, "NOT_STARTED", text, hint);
    Response::Error(error)
}
