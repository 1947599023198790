//! Moves service replicas off nodes before a reservation begins, since replicas never end by themselves.

use berth_state::command::{Command, ServiceCommand};
use berth_state::{Job, State};

/// Starts a replica's successor when a reservation of its nodes is near, and cancels the replica when that begins.
pub(super) fn vacate_reserved_nodes(state: &State, replica: &Job, now_ms: u64) -> Option<Command> {
    // `has_guarantees` is false until the cluster version supports these moves.
    if !state.has_guarantees() || replica.is_being_cancelled() {
        return None;
    }
    let tasks = &replica.attempt.as_ref()?.tasks;
    let nodes = || {
        tasks
            .iter()
            .filter_map(|task| state.nodes.get(&task.placement.node))
    };
    // A reservation excludes replicas only from shortly before it begins.
    let earliest = state
        .node_reservations
        .values()
        .filter(|reservation| {
            state.is_excluded_by(reservation, &replica.spec, now_ms)
                && nodes().any(|node| reservation.covers(node.name()))
        })
        .min_by_key(|reservation| reservation.from_ms)?;
    if earliest.is_active(now_ms) {
        return Some(Command::CancelJob {
            job: replica.id,
            // Shown as who cancelled the job.
            user: format!("reservation {}", earliest.name),
        });
    }
    // An outdated replica is already being replaced.
    if replica.replica.as_ref()?.is_outdated {
        return None;
    }
    Some(Command::Serve(ServiceCommand::Replace(replica.id)))
}
