//! Locates a task's logs.

use berth_api::Response;
use berth_state::{Job, State};
use berth_types::{ApiError, Epoch, ErrorKind, NodeId, Rank};

use crate::errors::{not_found, use_kubectl_error};

/// Finds the node that has a task's log files.
pub(super) fn locate(state: &State, job: &Job, epoch: Option<Epoch>, rank: Rank) -> Response {
    if let Some(error) = use_kubectl_error(job, "read their logs or run commands in them") {
        return Response::Error(error);
    }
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
            return Response::Error(not_found(
                "ATTEMPT_NOT_FOUND",
                text,
                "`berth job ID` lists its attempts",
            ));
        }
    };
    let Some(node) = nodes.get(rank.0 as usize).copied() else {
        let text = format!(
            "attempt {epoch} of job {} has {} ranks, from 0",
            job.id,
            nodes.len()
        );
        return Response::Error(not_found("RANK_NOT_FOUND", text, "choose a smaller rank"));
    };
    let copy = current.and(state.speculation(job.id, rank));
    let replacement = copy.filter(|copy| copy.role == berth_state::CopyRole::Alone);
    let node = replacement.map_or(node, |copy| copy.task.placement.node);
    let node_name = state
        .nodes
        .get(&node)
        .map(|node| node.spec.name.clone())
        .unwrap_or_default();
    Response::Logs {
        node,
        node_name,
        epoch,
        live: current.is_some(),
    }
}

fn no_logs_error(job: &Job) -> Response {
    let (text, hint) = match &job.spec.array {
        Some(array) => (
            format!(
                "job {} is an array, and only its elements have logs",
                job.id
            ),
            format!(
                "such as `berth logs {}_{}`",
                job.id,
                array.indices.index_at(0).unwrap_or(0)
            ),
        ),
        None if job.service.is_some() => (
            format!(
                "job {} is a service, and only its replicas have logs",
                job.id
            ),
            format!("`berth job {}` lists them", job.id),
        ),
        None => (
            format!("job {} has not started yet", job.id),
            format!("`berth why {}` tells what it waits for", job.id),
        ),
    };
    Response::Error(ApiError::new(
        ErrorKind::FailedPrecondition,
        "NOT_STARTED",
        text,
        hint,
    ))
}
