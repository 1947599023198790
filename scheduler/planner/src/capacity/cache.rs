//! Caches free capacity between rounds, so that a round reloads only the nodes that have changed.
//!
//! The cache is rebuilt if the schedulable nodes or their hardware change. It never affects the resulting plan.

use std::sync::Arc;

use berth_state::{Node, State, TrackedMap};
use berth_types::NodeId;
use imbl::ordmap::DiffItem;

use crate::capacity::ClusterCapacity;
use crate::capacity::class::BuildRule;
use crate::capacity::free::CapacityMode;
use crate::capacity::shape::RequestShape;
use crate::place::fits_at_min_size;

/// The capacity of the previous round.
#[derive(Debug, Default)]
pub struct CapacityCache {
    /// The node table of the previous round's snapshot, for diffing.
    nodes: TrackedMap<NodeId, Node>,
    capacity: Option<ClusterCapacity>,
    /// The capacity of the empty cluster, built on first use.
    empty_cluster: Option<ClusterCapacity>,
    build_rule: BuildRule,
}

impl CapacityCache {
    pub(crate) fn assuming_builds() -> Self {
        Self {
            build_rule: BuildRule::Buildable,
            ..Self::default()
        }
    }

    /// Returns the current free capacity. The caller must [put it back](Self::put_back).
    pub fn take(&mut self, state: &State) -> ClusterCapacity {
        let previous = std::mem::replace(&mut self.nodes, state.nodes.clone());
        if let Some(mut capacity) = self.capacity.take() {
            let is_reusable = previous
                .diff(&state.nodes)
                .all(|change| apply_node_change(&mut capacity, &change, self.build_rule));
            if is_reusable {
                capacity.reset(state.request_groups.len());
                return capacity;
            }
        }
        self.empty_cluster = None;
        let nodes = state.nodes.values().filter(|node| node.is_schedulable());
        ClusterCapacity::with_build_rule(nodes, CapacityMode::Current, self.build_rule)
    }

    /// Stores the capacity from [`take`](Self::take) again. It may have allocations, but no closed nodes.
    pub fn put_back(&mut self, capacity: ClusterCapacity) {
        self.capacity = Some(capacity);
    }

    /// True if the nodes of the last [`take`](Self::take) could run a request if nothing else ran.
    pub fn fits_when_empty(&mut self, shape: &RequestShape<'_>) -> bool {
        fits_at_min_size(self.empty_cluster(), shape, &mut 0)
    }

    /// Returns the capacity as if nothing ran. The caller must not allocate from it.
    pub(crate) fn empty_cluster(&mut self) -> &mut ClusterCapacity {
        self.empty_cluster.get_or_insert_with(|| {
            let nodes = self.nodes.values().filter(|node| node.is_schedulable());
            ClusterCapacity::with_build_rule(nodes, CapacityMode::Empty, self.build_rule)
        })
    }
}

/// Applies a node change. Returns false if the capacity must be rebuilt instead.
fn apply_node_change(
    capacity: &mut ClusterCapacity,
    change: &DiffItem<'_, '_, NodeId, Arc<Node>>,
    build_rule: BuildRule,
) -> bool {
    let (old, new) = match change {
        DiffItem::Add(_, node) | DiffItem::Remove(_, node) => return !node.is_schedulable(),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => (*old, *new),
    };
    let Some(node_index) = capacity.node_index(new.id) else {
        return !new.is_schedulable();
    };
    capacity.nodes[node_index as usize].record = Arc::clone(new);
    capacity.free.touched.push(node_index);

    // The node classes and the empty cluster are derived from these properties.
    let mut gpus = old.gpus.iter().zip(&new.gpus);
    new.is_schedulable()
        && old.spec == new.spec
        && old.is_named == new.is_named
        && build_rule
            .exceptions(&old.environments)
            .eq(build_rule.exceptions(&new.environments))
        && old.host_capacity() == new.host_capacity()
        && gpus.all(|(old, new)| old.blocked == new.blocked && old.foreign == new.foreign)
}
