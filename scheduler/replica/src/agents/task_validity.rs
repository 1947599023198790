//! What the state says of a task that an agent has.

use berth_types::{AttemptPhase, NodeId, TaskKey, TaskPhase};

use super::eviction_notices::is_evicted;
use super::speculation::is_copy;
use berth_state::State;

/// What the state says of a task that an agent has.
pub(super) enum Standing {
    /// It is of the current attempt and belongs there.
    Current,
    /// It must not run (any more).
    Stale,
    /// The state has not heard of it (it was restored from an older copy, say): left alone.
    Unknown,
}

pub(super) fn judge(state: &State, node: Option<NodeId>, key: TaskKey) -> Standing {
    match node.and_then(|node| state.orphan_task(node, key)) {
        Some(task) if task.is_live() => return Standing::Current,
        Some(_) => return Standing::Stale,
        None if state.may_be_orphan(key.job, key.epoch) => return Standing::Unknown,
        None => {}
    }
    let Some(job) = state.job(key.job) else {
        return if state.was_issued(key.job) {
            Standing::Stale
        } else {
            Standing::Unknown
        };
    };
    if key.epoch > job.epoch {
        return Standing::Unknown;
    }
    let Some(attempt) = job.attempt.as_ref().filter(|a| a.epoch == key.epoch) else {
        return Standing::Stale;
    };
    let here = node.and_then(|node| state.task_on(node, key));
    match here {
        Some(task) if matches!(task.phase, TaskPhase::Ended { .. }) => Standing::Stale,
        // A copy is told by itself when it is not wanted any more: a tombstone would stop others as well.
        Some(task) if is_copy(state, key, task) => Standing::Current,
        // One that is evicted may have time left to save, and a replica to answer: what its tasks are told follows from the state.
        Some(_) if is_evicted(attempt) || job.drains() => Standing::Current,
        Some(_) if matches!(attempt.phase, AttemptPhase::Stopping(_)) => Standing::Stale,
        Some(_) => Standing::Current,
        None => Standing::Stale,
    }
}

/// True if the task must not run and the state does not wait for its end: its place may be another one's.
pub(super) fn is_given_up(state: &State, node: NodeId, key: TaskKey) -> bool {
    let is_stale = matches!(judge(state, Some(node), key), Standing::Stale);
    is_stale && !is_awaited(state, Some(node), key)
}

/// True while the state still waits for the end of this task on this node, whether it runs or is being stopped.
pub(super) fn is_awaited(state: &State, node: Option<NodeId>, key: TaskKey) -> bool {
    let of_orphan = |node| Some(&state.orphan_task(node, key)?.record);
    let task = node.and_then(|node| state.task_on(node, key).or_else(|| of_orphan(node)));
    task.is_some_and(|t| !matches!(t.phase, TaskPhase::Ended { .. }))
}
