//! Classifies the tasks that an agent reports against the replicated state.

use berth_types::{Attempt, AttemptPhase, Epoch, JobId, NodeId, TaskKey, TaskPhase};

use super::eviction_notices::is_evicted;
use super::speculation::is_copy;
use berth_state::State;

pub(super) enum TaskValidity {
    /// The task belongs to the current attempt, on this node.
    Current,
    /// The task must be stopped.
    Stale,
    /// The state does not know the task, as after a restore from a backup. The task is left alone.
    Unknown,
}

/// The job's current attempt, if it has this epoch.
pub(super) fn current_attempt(state: &State, job: JobId, epoch: Epoch) -> Option<&Attempt> {
    let attempt = state.job(job)?.attempt.as_deref();
    attempt.filter(|attempt| attempt.epoch == epoch)
}

/// `node` is `None` if the agent's node is not registered yet.
pub(super) fn classify_task(state: &State, node: Option<NodeId>, key: TaskKey) -> TaskValidity {
    // Orphans, the tasks that a restored backup lacks, are recorded apart from their jobs' attempts.
    match node.and_then(|node| state.orphan_task(node, key)) {
        Some(task) if task.is_live() => return TaskValidity::Current,
        Some(_) => return TaskValidity::Stale,
        None if state.may_be_orphan(key.job, key.epoch) => return TaskValidity::Unknown,
        None => {}
    }

    let Some(job) = state.job(key.job) else {
        // A job whose id was issued, but which has no record, has finished.
        return if state.was_issued(key.job) {
            TaskValidity::Stale
        } else {
            TaskValidity::Unknown
        };
    };
    if key.epoch > job.epoch {
        return TaskValidity::Unknown;
    }
    let Some(attempt) = current_attempt(state, key.job, key.epoch) else {
        return TaskValidity::Stale;
    };

    match node.and_then(|node| state.task_on(node, key)) {
        Some(task) if matches!(task.phase, TaskPhase::Ended { .. }) => TaskValidity::Stale,
        // An unwanted copy is stopped individually, since a tombstone would stop other tasks too.
        Some(task) if is_copy(state, key, task) => TaskValidity::Current,
        // An evicted attempt may still be checkpointing, and a replica draining. The normal directives stop them.
        Some(_) if is_evicted(attempt) || job.is_draining() => TaskValidity::Current,
        Some(_) if matches!(attempt.phase, AttemptPhase::Stopping(_)) => TaskValidity::Stale,
        Some(_) => TaskValidity::Current,
        None => TaskValidity::Stale,
    }
}

/// Whether the task is stale and the state does not wait for its end, so that its resources may have been reassigned.
pub(super) fn is_abandoned(state: &State, node: NodeId, key: TaskKey) -> bool {
    let is_stale = matches!(classify_task(state, Some(node), key), TaskValidity::Stale);
    is_stale && !is_awaited(state, Some(node), key)
}

/// [`State::awaits_task`] for a session, which has no node before its first registration.
pub(super) fn is_awaited(state: &State, node: Option<NodeId>, key: TaskKey) -> bool {
    node.is_some_and(|node| state.awaits_task(node, key))
}
