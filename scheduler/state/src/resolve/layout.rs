//! Converts layouts (Slurm-style requests in tasks and nodes) into workers: one per node, with the job's resources
//! there.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, MILLI, NodeShare, SlurmLayout};

use crate::query::fit::{exclusion_error, workers_on, workers_that_fit};
use crate::{NodeShape, State};

/// Returns the spec with each layout sized for the fewest nodes on which it fits this cluster; `None` if it has no
/// layout.
pub fn with_layouts(state: &State, spec: &JobSpec) -> Option<JobSpec> {
    if spec.groups.iter().all(|group| group.layout.is_none()) {
        return None;
    }
    let mut spec = spec.clone();
    for group in &mut spec.groups {
        if let Some(layout) = group.layout.clone() {
            fit_group(state, group, &layout);
        }
    }
    // A Slurm job keeps the nodes that it starts with, so by default it does not grow into its range later.
    let is_elastic = |group: &GroupSpec| group.max_workers > group.min_workers;
    if spec.groups.iter().any(is_elastic) {
        spec.borrow.get_or_insert(false);
    }
    Some(spec)
}

/// Sizes a group for the fewest nodes on which it fits, or for its minimum if it fits on none.
fn fit_group(state: &State, group: &mut GroupSpec, layout: &SlurmLayout) {
    let (min_nodes, max_nodes) = layout.node_counts().into_inner();
    let node_count = u32::try_from(state.nodes.len()).unwrap_or(u32::MAX);
    let mut fits = false;
    for nodes in min_nodes..=max_nodes.min(node_count) {
        size_group(state, group, layout, nodes);
        // The group's index only labels the error, which is discarded.
        fits = workers_that_fit(state, group, nodes.into()) >= u64::from(nodes)
            && exclusion_error(state, 0, group).is_none();
        if fits {
            break;
        }
    }
    if !fits {
        size_group(state, group, layout, min_nodes);
    }
    // A worker's size does not depend on the number of nodes here, so the planner may choose any number in the range.
    if layout.is_per_node() && max_nodes > min_nodes {
        group.max_workers = max_nodes;
        group.resources.per_node = 1;
    }
}

fn size_group(state: &State, group: &mut GroupSpec, layout: &SlurmLayout, nodes: u32) {
    group.min_workers = nodes;
    group.max_workers = nodes;
    // Each worker needs its own node. A single worker needs no limit, which is 0.
    group.resources.per_node = if nodes > 1 { 1 } else { 0 };
    group.resources.cpus_by_gpus = false;
    set_resources(group, layout.node_share(nodes));
    if !(layout.whole_nodes || layout.all_memory) {
        return;
    }
    let Some(NodeSize {
        millicpu,
        gpus,
        mem_bytes,
    }) = typical_node(state, group)
    else {
        return;
    };
    if layout.whole_nodes {
        set_resources(group, layout.with_memory(millicpu.div_ceil(MILLI), gpus));
        group.resources.millicpu = millicpu;
        group.resources.mem_bytes = group.resources.mem_bytes.min(mem_bytes);
    }
    if layout.all_memory {
        group.resources.mem_bytes = mem_bytes;
    }
}

fn set_resources(group: &mut GroupSpec, share: NodeShare) {
    group.resources.millicpu = share.cpus.saturating_mul(MILLI);
    group.resources.milligpu = share.gpus.saturating_mul(MILLI);
    group.resources.mem_bytes = share.mem_bytes;
}

struct NodeSize {
    millicpu: u32,
    gpus: u32,
    mem_bytes: u64,
}

/// Returns the size of the most common kind of suitable node. Memory differs a little between equal machines, so the
/// smallest amount is used.
fn typical_node(state: &State, group: &GroupSpec) -> Option<NodeSize> {
    // The group does not have the size of a whole node yet, so any node with enough room counts.
    let mut relaxed = group.clone();
    if let Some(layout) = &mut relaxed.layout {
        Arc::make_mut(layout).whole_nodes = false;
    }

    // The number of nodes and their least memory, by CPUs and GPUs.
    let mut kinds = BTreeMap::<(u32, u32), (u32, u64)>::new();
    let mut add = |shape: &NodeShape, count: u32| {
        if workers_on(shape, &relaxed) > 0 {
            let kind = (shape.millicpu, shape.gpu_count());
            let (total, min_bytes) = kinds.entry(kind).or_insert((0, u64::MAX));
            *total += count;
            *min_bytes = shape.mem_bytes.min(*min_bytes);
        }
    };
    if group.nodes.is_empty() {
        for (shape, count) in &state.shapes {
            add(shape, *count);
        }
    }
    for node in group.nodes.iter().filter_map(|name| state.node_named(name)) {
        add(&NodeShape::from_spec(&node.spec), 1);
    }

    let ((millicpu, gpus), (_, mem_bytes)) =
        kinds.into_iter().max_by_key(|(_, (count, _))| *count)?;
    Some(NodeSize {
        millicpu,
        gpus,
        mem_bytes,
    })
}
