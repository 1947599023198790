//! Classifies the instances of a pool. A released node is one that is drained for scaling down.

use std::collections::BTreeMap;

use berth_state::{Node, State};
use berth_types::pool::{InstancePhase, OfferingId};
use berth_types::{DrainCause, NodeDrain};

use super::ManagedPool;

#[derive(Default)]
pub(super) struct PoolMembers<'s> {
    serving: u32,
    /// Lost nodes that are still expected back.
    lost: Vec<&'s Node>,
    /// Nodes that are queued, launching or booting, apart from probes.
    pub(super) starting: BTreeMap<OfferingId, u32>,
    /// Idle nodes that have been lost for too long to be expected back.
    pub(super) dead: Vec<&'s Node>,
    /// Released nodes whose termination has not begun.
    pub(super) released: Vec<&'s Node>,
    /// Spot nodes that the provider is about to reclaim.
    pub(super) interrupted: Vec<&'s Node>,
    pub(super) terminating: u32,
}

impl PoolMembers<'_> {
    pub(super) fn nodes(&self) -> u32 {
        self.serving + saturating_u32(self.lost.len())
    }

    pub(super) fn provisioning(&self) -> u32 {
        self.starting.values().sum()
    }

    /// The number of nodes that count towards the target size.
    pub(super) fn size(&self) -> u32 {
        self.nodes() + self.provisioning()
    }

    /// Whether most nodes are lost. Machines rarely die together, so the network is the likely cause, and they may
    /// still be working.
    pub(super) fn is_partitioned(&self) -> bool {
        let lost = self.lost.len() + self.dead.len();
        let released = self.released.iter().filter(|node| !node.lost);
        lost > self.serving as usize + released.count()
    }
}

pub(super) fn is_interrupted(node: &Node) -> bool {
    node.spec.admission.spot
        && node.drain.as_ref().map(NodeDrain::cause) == Some(DrainCause::Shutdown)
}

pub(super) fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl ManagedPool {
    pub(super) fn members<'s>(&self, state: &'s State, now_ms: u64) -> PoolMembers<'s> {
        let mut members = PoolMembers {
            serving: saturating_u32(self.instances.len() - self.watched.len()),
            ..PoolMembers::default()
        };
        for queued in self.queued.iter().filter(|queued| !queued.request.probe) {
            let request = &queued.request;
            *members
                .starting
                .entry(request.offering.clone())
                .or_default() += request.count;
        }
        for (name, instance) in self.watched_instances() {
            let record = &instance.record;
            if instance.has_ended || instance.is_probe || record.phase == InstancePhase::Terminating
            {
                members.terminating += 1;
                continue;
            }
            let node: Option<&Node> = state.node_named(name).map(|node| &**node);
            let is_ready = node.is_some_and(|node| !node.lost && !super::is_released(node));
            if record.is_restored && !is_ready {
                // It may serve the original cluster.
                continue;
            }
            if instance.is_starting() && !is_ready {
                *members.starting.entry(record.offering.clone()).or_default() += 1;
                continue;
            }
            let Some(node) = node else { continue };
            if record.phase == InstancePhase::Draining {
                members.released.push(node);
            } else if self.is_overdue(node, now_ms) && node.is_idle() {
                members.dead.push(node);
            } else if is_interrupted(node) {
                members.interrupted.push(node);
            } else if node.lost {
                members.lost.push(node);
            } else {
                members.serving += 1;
            }
        }
        members
    }

    /// The nodes in service, the newest first. Visits all instances.
    pub(super) fn serving<'s>(&self, state: &'s State) -> Vec<&'s Node> {
        let mut nodes: Vec<&Node> = Vec::new();
        for (name, instance) in &self.instances {
            if instance.record.phase == InstancePhase::Running
                && !instance.record.is_restored
                && let Some(node) = state.node_named(name)
                && !node.lost
            {
                nodes.push(node);
            }
        }
        nodes.sort_by_key(|node| std::cmp::Reverse(node.id));
        nodes
    }

    /// How many more instances `max_nodes` allows.
    pub(super) fn headroom(&self, members: &PoolMembers<'_>) -> u32 {
        let mut count = self.instances.len() + self.listings.unrecorded_count();
        if self.has_up_down_scripts() {
            // Without listings, only a new node can show that the dead ones are not merely cut off.
            count -= members.dead.len();
        }
        self.status
            .spec
            .max_nodes
            .saturating_sub(saturating_u32(count))
    }

    /// How many nodes the pool could add now. A lost node is replaced once no job waits for it.
    pub(super) fn max_growth(&self, state: &State, now_ms: u64) -> u32 {
        let members = self.members(state, now_ms);
        let reusable = members
            .released
            .iter()
            .filter(|node| self.is_reusable(node));
        let reusable = saturating_u32(reusable.count());
        if !self
            .templates
            .keys()
            .any(|offering| self.is_available(offering, now_ms))
            || self.is_at_spending_limit(state, now_ms)
        {
            return reusable;
        }
        let overdue = members
            .lost
            .iter()
            .filter(|node| self.is_overdue(node, now_ms));
        self.headroom(&members)
            .saturating_add(reusable + saturating_u32(overdue.count()))
    }

    /// Whether a released node may return to service.
    pub(super) fn is_reusable(&self, node: &Node) -> bool {
        let instance = self.instances.get(node.name());
        !node.lost
            && instance.is_some_and(|instance| {
                instance.record.phase == InstancePhase::Draining
                    && !instance.is_retired
                    && !self.is_outdated(&instance.record)
            })
    }

    /// Whether a node has been lost for longer than the boot timeout. A node that an operator has drained is exempt.
    fn is_overdue(&self, node: &Node, now_ms: u64) -> bool {
        let drain = node.drain.as_ref();
        let is_operator_drained = drain.is_some_and(|drain| !drain.ends_when_healthy());
        let deadline_ms = node.since_ms.saturating_add(self.boot_timeout_ms());
        node.lost && deadline_ms <= now_ms && !is_operator_drained
    }
}
