//! The nodes of a pool, by what can be expected of them.

use super::{PoolConfig, Pools, is_given_back};
use crate::agents::is_by_check;
use berth_state::{Node, State};

/// The nodes of one pool.
#[derive(Default)]
pub(super) struct Members<'s> {
    /// In service, or away for a while.
    pub(super) present: Vec<&'s Node>,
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
        count(&self.present).saturating_add(self.coming)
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
        let late = self
            .present
            .iter()
            .filter(|node| is_late(pool, node, now_ms));
        u32::try_from(late.count()).unwrap_or(u32::MAX)
    }

    /// True if most nodes are out of contact. Machines rarely die together: it is the network, and they may well be at work.
    pub(super) fn are_cut_off(&self) -> bool {
        let away = self.present.iter().filter(|node| node.lost).count() + self.gone.len();
        let all = self.present.len() + self.gone.len() + self.given_back.len();
        away * 2 > all
    }
}

impl Pools {
    pub(super) fn members<'s>(
        &self,
        pool: &PoolConfig,
        state: &'s State,
        now_ms: u64,
    ) -> Members<'s> {
        let coming = self.coming.keys().filter(|name| pool.named(name));
        let mut members = Members {
            coming: u32::try_from(coming.count()).unwrap_or(u32::MAX),
            leaving: self.leaving.count(&pool.name),
            ..Members::default()
        };
        for node in state.nodes.values().filter(|node| pool.owns(node)) {
            if self.coming.contains_key(node.name()) || self.leaving.has(node.name()) {
                continue;
            }
            match (node.lost, is_given_back(node)) {
                (true, true) => {}
                (false, true) => members.given_back.push(node),
                (true, false) if is_gone(pool, node, now_ms) => members.gone.push(node),
                (_, false) => members.present.push(node),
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
