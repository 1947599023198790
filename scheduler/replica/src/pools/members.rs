//! Classifies the nodes of a pool by their lifecycle state. A released node is one that is drained for scaling down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{PoolConfig, PoolManager, is_released};
use berth_state::{Node, NodeSummary, RecordChange, State};
use berth_types::{NodeId, NodeState};

/// An index of one pool's registered nodes, updated from state changes.
#[derive(Default)]
pub(super) struct PoolRoster {
    /// Nodes that are neither lost nor released.
    serving: BTreeSet<NodeId>,
    /// Nodes that are either lost or released. A node that is both has left the pool.
    out_of_service: BTreeSet<NodeId>,
    /// Nodes that are drained for any reason, and not lost.
    pub(super) drained: BTreeSet<NodeId>,
    /// Nodes that are not lost, ordered by GPU count.
    pub(super) by_gpu_count: BTreeSet<(usize, NodeId)>,
}

/// The nodes of one pool.
#[derive(Default)]
pub(super) struct PoolMembers<'s> {
    serving: u32,
    /// Lost nodes that are still expected back.
    lost: Vec<&'s Node>,
    pub(super) launching: u32,
    /// Idle nodes that have been lost for too long to be expected back.
    pub(super) dead: Vec<&'s Node>,
    /// Released nodes whose termination has not begun.
    pub(super) released: Vec<&'s Node>,
    pub(super) terminating: u32,
}

impl PoolMembers<'_> {
    /// The number of nodes that count towards the target size.
    pub(super) fn size(&self) -> u32 {
        self.serving
            .saturating_add(saturating_u32(self.lost.len()))
            .saturating_add(self.launching)
    }

    /// How many more nodes `max_nodes` allows. Released and terminating nodes still count.
    pub(super) fn headroom(&self, pool: &PoolConfig) -> u32 {
        let total = self.size().saturating_add(self.terminating);
        let total = total.saturating_add(self.reusable());
        pool.max_nodes.saturating_sub(total)
    }

    /// The number of released nodes, which only need to be undrained.
    pub(super) fn reusable(&self) -> u32 {
        saturating_u32(self.released.len())
    }

    /// The number of lost nodes that would count as dead if no job waited for them.
    pub(super) fn overdue(&self, pool: &PoolConfig, now_ms: u64) -> u32 {
        let lost = self.lost.iter();
        saturating_u32(lost.filter(|node| is_overdue(pool, node, now_ms)).count())
    }

    /// Whether most nodes are lost. Machines rarely die together, so the network is the likely cause, and they may
    /// still be working.
    pub(super) fn is_partitioned(&self) -> bool {
        let lost = self.lost.len() + self.dead.len();
        let total = self.serving as usize + lost + self.released.len();
        lost * 2 > total
    }
}

impl PoolManager {
    pub(crate) fn on_node_changed(
        &mut self,
        pools: &[PoolConfig],
        state: &State,
        change: &RecordChange<NodeId, NodeSummary>,
    ) {
        // Most changes are tasks that come and go, which do not affect a roster.
        if let (Some(before), Some(after)) = (&change.before, &change.after)
            && before.state == NodeState::Ready
            && after.state == NodeState::Ready
            && Arc::ptr_eq(&before.spec, &after.spec)
        {
            return;
        }
        let id = change.id;
        for pool in pools {
            let Some(roster) = self.rosters.get_mut(&pool.name) else {
                continue;
            };
            if let Some(before) = &change.before {
                roster.serving.remove(&id);
                roster.drained.remove(&id);
                roster.out_of_service.remove(&id);
                roster.by_gpu_count.remove(&(before.spec.gpus.len(), id));
            }
            let Some(node) = state.nodes.get(&id).filter(|node| pool.owns(node)) else {
                continue;
            };
            let has_left = node.lost && is_released(node);
            if has_left {
                continue;
            }
            if node.lost || is_released(node) {
                roster.out_of_service.insert(id);
            } else {
                roster.serving.insert(id);
            }
            if !node.lost && node.drain.is_some() {
                roster.drained.insert(id);
            }
            if !node.lost {
                roster.by_gpu_count.insert((node.spec.gpus.len(), id));
            }
        }
    }

    /// The registered nodes, of any pool, that are launching or terminating.
    pub(super) fn in_transit<'s>(&self, state: &'s State) -> BTreeMap<NodeId, &'s Node> {
        let names = self.launching.keys().chain(self.terminating.names());
        let nodes = names.filter_map(|name| state.node_named(name));
        nodes.map(|node| (node.id, &**node)).collect()
    }

    /// The nodes in service, the newest first.
    pub(super) fn serving<'s>(
        &'s self,
        pool: &PoolConfig,
        state: &'s State,
    ) -> impl Iterator<Item = &'s Node> {
        let in_transit = self.in_transit(state);
        let ids = self.rosters[&pool.name].serving.iter().rev();
        ids.filter(move |id| !in_transit.contains_key(id))
            .filter_map(|id| state.nodes.get(id).map(AsRef::as_ref))
    }

    pub(super) fn members<'s>(
        &self,
        pool: &PoolConfig,
        state: &'s State,
        now_ms: u64,
    ) -> PoolMembers<'s> {
        let launching = self.launching.keys().filter(|name| pool.owns_name(name));
        let roster = &self.rosters[&pool.name];
        let in_transit = self.in_transit(state);
        let serving_in_transit = in_transit.keys().filter(|id| roster.serving.contains(id));
        let mut members = PoolMembers {
            serving: saturating_u32(roster.serving.len() - serving_in_transit.count()),
            launching: saturating_u32(launching.count()),
            terminating: self.terminating.count(&pool.name),
            ..PoolMembers::default()
        };
        let out_of_service = roster
            .out_of_service
            .iter()
            .filter(|id| !in_transit.contains_key(id));
        for node in out_of_service.filter_map(|id| state.nodes.get(id)) {
            if !node.lost {
                members.released.push(node);
            } else if is_dead(pool, node, now_ms) {
                members.dead.push(node);
            } else {
                members.lost.push(node);
            }
        }
        members
    }
}

/// A lost node does not count as dead while a job waits for it.
fn is_dead(pool: &PoolConfig, node: &Node, now_ms: u64) -> bool {
    is_overdue(pool, node, now_ms) && node.is_idle()
}

/// Whether a node has been lost for longer than the boot timeout. A node that an operator has drained is exempt.
fn is_overdue(pool: &PoolConfig, node: &Node, now_ms: u64) -> bool {
    let drain = node.drain.as_ref();
    let is_operator_drained = drain.is_some_and(|drain| !drain.ends_when_healthy());
    let deadline_ms = node.since_ms.saturating_add(pool.boot_timeout_ms());
    node.lost && deadline_ms <= now_ms && !is_operator_drained
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
