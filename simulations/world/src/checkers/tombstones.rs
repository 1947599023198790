//! Only a committed decision stops a task, the lease of a `fence` job, or a shutdown: never an empty, restored or
//! foreign master.

use berth_state::State;
use berth_types::{AttemptPhase, LostNodeRule, NodeId, TaskKey, TaskPhase};

use super::Checked;
use crate::machine::Machine;
use crate::report::Violation;
use crate::world::agents::JUST_HEARD_MS;

/// The lease that masters name, and the part of it after which an agent may begin to stop.
const LEASE_HALF_MS: u64 = 4_000;

/// Looks at signals.
#[derive(Debug, Default)]
pub(crate) struct Tombstones;

impl Tombstones {
    /// A process is about to be signalled, by the agent or by the keeper's lease.
    pub(crate) fn on_signal(
        &self,
        machine: &Machine,
        key: TaskKey,
        by_lease: bool,
        now_ms: u64,
        state: &State,
    ) -> Checked {
        let Some(process) = machine.keeper.processes.get(&key) else {
            return Ok(());
        };
        let fence = process.launch.lost_node == LostNodeRule::Fence;
        let heard = machine.heard_ms;
        let just_heard = now_ms.saturating_sub(heard) < JUST_HEARD_MS;
        let silence = now_ms.saturating_sub(heard);
        // The lease is looked at before the directive that ends a silence.
        let silent =
            silence >= LEASE_HALF_MS || (just_heard && machine.silence_ms >= LEASE_HALF_MS);
        if process.dying || machine.is_shutting_down || (fence && silent) {
            return Ok(());
        }
        let node = state.node_ids.get(&machine.full_spec.name).copied();
        let decided = !wants(state, node, key);
        Violation::unless(decided, "only a committed decision stops a task", || {
            let job = state.job(key.job);
            format!(
                "{key:?} on machine {} was signalled (by the node's lease: {by_lease}); its job is {:?} at epoch {:?}",
                machine.number,
                job.map(|j| j.state()),
                job.map(|j| j.epoch),
            )
        })
    }
}

/// True for a task from after a backup, unless the restored cluster has decided to stop it.
pub(super) fn is_running_orphan(state: &State, key: TaskKey) -> bool {
    state.may_be_orphan(key.job, key.epoch)
        && state
            .restored
            .orphans
            .get(&key.job)
            .is_none_or(|orphan| !orphan.stops)
}

/// True if the state wants this task to run on this node, or does not know its job.
fn wants(state: &State, node: Option<NodeId>, key: TaskKey) -> bool {
    if key.job.0 >= state.next_job || is_running_orphan(state, key) {
        return true;
    }
    let Some(job) = state.job(key.job) else {
        return false;
    };
    let attempt = job.attempt.as_ref().filter(|a| a.epoch == key.epoch);
    let Some(attempt) = attempt else {
        return key.epoch > job.epoch;
    };
    if let Some(copy) = state.speculation(key.job, key.rank) {
        if Some(copy.task.placement.node) == node {
            return copy.is_wanted();
        }
        if copy.has_won() {
            return false;
        }
    }
    let task = attempt.tasks.get(key.rank.0 as usize);
    let ended = task.is_none_or(|t| matches!(t.phase, TaskPhase::Ended { .. }));
    let goes = |own: &berth_types::Generation| own.position(key.rank).is_none();
    !ended
        && !job.generation().is_some_and(goes)
        && !matches!(attempt.phase, AttemptPhase::Stopping(_))
}
