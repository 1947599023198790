//! Replicas never end by themselves, so they are moved off nodes before a reservation begins.

use berth_state::command::{Command, ServiceOrder};
use berth_state::{Job, State};

/// Starts a replica's successor when a reservation of its nodes is near, and cancels the replica when that begins.
pub(super) fn vacate(state: &State, replica: &Job, now_ms: u64) -> Option<Command> {
    if !state.has_guarantees() || replica.is_being_cancelled() {
        return None;
    }
    let tasks = &replica.attempt.as_ref()?.tasks;
    let nodes = || {
        tasks
            .iter()
            .filter_map(|task| state.nodes.get(&task.placement.node))
    };
    let first = state
        .windows
        .values()
        .filter(|window| {
            state.bars(window, &replica.spec, now_ms)
                && nodes().any(|node| window.covers(node.name()))
        })
        .min_by_key(|window| window.from_ms)?;
    if first.is_open(now_ms) {
        return Some(Command::CancelJob {
            job: replica.id,
            user: format!("reservation {}", first.name),
        });
    }
    (!replica.replica.as_ref()?.is_outdated)
        .then_some(Command::Serve(ServiceOrder::Replace(replica.id)))
}
