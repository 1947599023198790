//! The nodes of a pool, by what can be expected of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{PoolConfig, Pools, is_given_back};
use crate::agents::is_by_check;
use berth_state::{Change, Node, NodeSummary, State};
use berth_types::{NodeId, NodeState};

/// The nodes that the log has of one pool, kept up to date from its changes.
#[derive(Default)]
pub(super) struct Roster {
    /// Neither lost nor given back.
    serving: BTreeSet<NodeId>,
    /// Either lost or given back. A node that is both is no member.
    out: BTreeSet<NodeId>,
    /// Those that are not lost, by their number of GPUs.
    pub(super) by_size: BTreeSet<(usize, NodeId)>,
}

/// The nodes of one pool.
#[derive(Default)]
pub(super) struct Members<'s> {
    /// In service.
    serving: u32,
    /// Lost, and still expected back.
    away: Vec<&'s Node>,
    /// Asked for, and not in service yet.
    pub(super) coming: u32,
    /// Away for so long that they will not come back, and missed by nobody.
    pub(super) gone: Vec<&'s Node>,
    /// Given back, but nobody was asked to take them away yet.
    pub(super) given_back: Vec<&'s Node>,
    /// Being taken away.
    pub(super) leaving: u32,
}

impl Members<'_> {
    /// What counts towards a target.
    pub(super) fn held(&self) -> u32 {
        self.serving
            .saturating_add(count(&self.away))
            .saturating_add(self.coming)
    }

    /// How many more there may be: whoever is on the way out still takes up its place.
    pub(super) fn room(&self, pool: &PoolConfig) -> u32 {
        let there = self.held().saturating_add(self.leaving);
        let there = there.saturating_add(count(&self.given_back));
        pool.max_nodes.saturating_sub(there)
    }

    /// Those that only have to take work again.
    pub(super) fn idle(&self) -> u32 {
        count(&self.given_back)
    }

    /// Those that nobody would expect back, if no job waited for them.
    pub(super) fn awaited(&self, pool: &PoolConfig, now_ms: u64) -> u32 {
        let late = self.away.iter().filter(|node| is_late(pool, node, now_ms));
        u32::try_from(late.count()).unwrap_or(u32::MAX)
    }

    /// True if most nodes are out of contact. Machines rarely die together: it is the network, and they may well be at work.
    pub(super) fn are_cut_off(&self) -> bool {
        let away = self.away.len() + self.gone.len();
        let all = self.serving as usize + away + self.given_back.len();
        away * 2 > all
    }
}

impl Pools {
    pub(crate) fn on_node_changed(
        &mut self,
        pools: &[PoolConfig],
        state: &State,
        change: &Change<NodeId, NodeSummary>,
    ) {
        // Most changes are tasks that come and go.
        if let (Some(before), Some(after)) = (&change.before, &change.after)
            && (before.state, after.state) == (NodeState::Ready, NodeState::Ready)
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
                roster.out.remove(&id);
                roster.by_size.remove(&(before.spec.gpus.len(), id));
            }
            let Some(node) = state.nodes.get(&id).filter(|node| pool.owns(node)) else {
                continue;
            };
            match (node.lost, is_given_back(node)) {
                (true, true) => {}
                (false, false) => _ = roster.serving.insert(id),
                _ => _ = roster.out.insert(id),
            }
            if !node.lost {
                roster.by_size.insert((node.spec.gpus.len(), id));
            }
        }
    }

    /// The nodes of any pool that the log knows and that are coming or leaving.
    pub(super) fn in_transit<'s>(&self, state: &'s State) -> BTreeMap<NodeId, &'s Node> {
        let names = self.coming.keys().chain(self.leaving.names());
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
    ) -> Members<'s> {
        let coming = self.coming.keys().filter(|name| pool.named(name));
        let (roster, in_transit) = (&self.rosters[&pool.name], self.in_transit(state));
        let moving = in_transit.keys().filter(|id| roster.serving.contains(id));
        let mut members = Members {
            serving: u32::try_from(roster.serving.len() - moving.count()).unwrap_or(u32::MAX),
            coming: u32::try_from(coming.count()).unwrap_or(u32::MAX),
            leaving: self.leaving.count(&pool.name),
            ..Members::default()
        };
        let out = roster.out.iter().filter(|id| !in_transit.contains_key(id));
        for node in out.filter_map(|id| state.nodes.get(id)) {
            if !node.lost {
                members.given_back.push(node);
            } else if is_gone(pool, node, now_ms) {
                members.gone.push(node);
            } else {
                members.away.push(node);
            }
        }
        members
    }
}

/// A job that waits for a lost node still expects something of it.
fn is_gone(pool: &PoolConfig, node: &Node, now_ms: u64) -> bool {
    is_late(pool, node, now_ms) && node.is_idle()
}

/// So does an operator who keeps it out of service.
fn is_late(pool: &PoolConfig, node: &Node, now_ms: u64) -> bool {
    let is_kept = node.drain.as_ref().is_some_and(|drain| !is_by_check(drain));
    let is_late = node.since_ms.saturating_add(pool.patience_ms()) <= now_ms;
    node.lost && is_late && !is_kept
}

fn count(nodes: &[&Node]) -> u32 {
    u32::try_from(nodes.len()).unwrap_or(u32::MAX)
}
