//! The free capacity of all nodes, cached between rounds for the packing rules.
//!
//! A round changes few nodes, so only those with a new record are read again. A version per node tells dependent caches
//! whether their entries are still valid.

use std::sync::Arc;

use berth_planner::State;
use berth_types::MILLI;

use super::node::PackingNode;
use super::request::PackingRequest;

/// The size of the largest schedulable node, which normalises scores. Both amounts are at least 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeScale {
    pub millicpu: u32,
    pub milligpu: u32,
}

/// All nodes, in id order.
#[derive(Debug, Default)]
pub struct PackingCluster {
    nodes: Vec<PackingNode>,
    /// Per node, a number that changes whenever the node does. Never 0, so caches can use 0 for "not computed".
    versions: Vec<u64>,
    last_version: u64,
    /// The node's index and previous state for each of this round's allocations.
    undo_log: Vec<(usize, PackingNode)>,
    models: Vec<String>,
    scale: NodeScale,
}

impl PackingCluster {
    /// Reads the changes since the last round. Returns true if node indices or the scale have changed, which
    /// invalidates all dependent caches.
    pub fn refresh(&mut self, state: &State) -> bool {
        self.roll_back_all();
        let same_nodes = self.nodes.len() == state.nodes.len()
            && self
                .nodes
                .iter()
                .zip(state.nodes.keys())
                .all(|(node, id)| node.id == *id);
        if !same_nodes {
            self.nodes = state
                .nodes
                .values()
                .map(|node| PackingNode::new(node, state, &mut self.models))
                .collect();
            self.versions = (self.last_version + 1..).take(self.nodes.len()).collect();
            self.last_version += self.nodes.len() as u64;
            self.scale = self.compute_scale();
            return true;
        }

        let mut specs_changed = false;
        for (index, node) in state.nodes.values().enumerate() {
            let previous = &self.nodes[index].record;
            if Arc::ptr_eq(previous, node) {
                continue;
            }
            let same_status = previous.is_schedulable() == node.is_schedulable();
            specs_changed |= !same_status || !Arc::ptr_eq(&previous.spec, &node.spec);
            self.nodes[index] = PackingNode::new(node, state, &mut self.models);
            self.bump_version(index);
        }
        let previous_scale = self.scale;
        if specs_changed {
            self.scale = self.compute_scale();
        }
        self.scale != previous_scale
    }

    fn bump_version(&mut self, index: usize) {
        self.last_version += 1;
        self.versions[index] = self.last_version;
    }

    fn compute_scale(&self) -> NodeScale {
        let schedulable = || self.nodes.iter().filter(|node| node.is_schedulable());
        let millicpu = schedulable()
            .map(PackingNode::total_millicpu)
            .max()
            .unwrap_or(0);
        let gpus = schedulable()
            .map(|node| node.free_per_gpu.len())
            .max()
            .unwrap_or(0);
        let gpus = u32::try_from(gpus).unwrap_or(u32::MAX);
        NodeScale {
            millicpu: millicpu.max(1),
            milligpu: gpus.saturating_mul(MILLI).max(1),
        }
    }

    pub fn nodes(&self) -> &[PackingNode] {
        &self.nodes
    }

    /// Returns, per node, a number that changes whenever the node does.
    pub fn versions(&self) -> &[u64] {
        &self.versions
    }

    /// Returns the GPU model names, indexed by the `model` of a node's GPU group.
    pub fn models(&self) -> &[String] {
        &self.models
    }

    pub fn scale(&self) -> NodeScale {
        self.scale
    }

    /// Allocates `request` on a node until the next `refresh`.
    pub(super) fn allocate(&mut self, index: usize, request: &PackingRequest, gpus: &[u16]) {
        self.undo_log.push((index, self.nodes[index].clone()));
        self.nodes[index].allocate(request, gpus);
        self.bump_version(index);
    }

    /// Returns a position in the undo log for `roll_back`.
    pub(super) fn savepoint(&self) -> usize {
        self.undo_log.len()
    }

    /// Undoes all allocations made since the last `refresh`.
    pub(super) fn roll_back_all(&mut self) {
        self.roll_back(0);
    }

    /// Undoes the allocations made since `savepoint`.
    pub(super) fn roll_back(&mut self, savepoint: usize) {
        while self.undo_log.len() > savepoint {
            if let Some((index, node)) = self.undo_log.pop() {
                self.nodes[index] = node;
                self.bump_version(index);
            }
        }
    }
}
