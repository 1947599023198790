//! Converts layouts into workers: one per node, with all the resources that the job has there.

use std::collections::BTreeMap;

use berth_types::{GroupSpec, JobSpec, MILLI, NodeShare, SlurmLayout};

use crate::query::fit::{exclusion_error, workers_on, workers_that_fit};
use crate::{NodeShape, State};

/// Returns the spec with each layout sized for the fewest nodes on which it fits this cluster; `None` if it has no
/// layout.
pub fn with_layouts(state: &State, spec: &JobSpec) -> Option<JobSpec> {
    spec.groups.iter().find(|group| group.layout.is_some())?;
    let mut spec = spec.clone();
    for group in &mut spec.groups {
        if let Some(layout) = group.layout.clone() {
            fit_group(state, group, &layout);
        }
    }
    // Tasks have their nodes from the start, and take no more later.
    if spec
        .groups
        .iter()
        .any(|group| group.max_workers > group.min_workers)
    {
        spec.borrow.get_or_insert(false);
    }
    Some(spec)
}

fn fit_group(state: &State, group: &mut GroupSpec, layout: &SlurmLayout) {
    let counts = layout.node_counts();
    let min_nodes = *counts.start();
    let max_nodes = *counts.end();
    let node_count = u32::try_from(state.nodes.len()).unwrap_or(u32::MAX);
    let mut fits = |nodes: &u32| {
        size_group(state, group, layout, *nodes);
        workers_that_fit(state, group, (*nodes).into()) >= u64::from(*nodes)
            && exclusion_error(state, 0, group).is_none()
    };
    if !(min_nodes..=max_nodes.min(node_count)).any(|nodes| fits(&nodes)) {
        size_group(state, group, layout, min_nodes);
    }
    if layout.is_per_node() && max_nodes > min_nodes {
        group.max_workers = max_nodes;
        group.resources.per_node = 1;
    }
}

fn size_group(state: &State, group: &mut GroupSpec, layout: &SlurmLayout, nodes: u32) {
    group.min_workers = nodes;
    group.max_workers = nodes;
    group.resources.per_node = u32::from(nodes > 1);
    group.resources.cpus_by_gpus = false;
    set_resources(group, layout.node_share(nodes));
    if !(layout.whole_nodes || layout.all_memory) {
        return;
    }
    let Some((millicpu, gpus, mem_bytes)) = typical_node(state, group) else {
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

/// Returns the CPUs, GPUs and minimum memory of the most common kind of suitable node. Memory differs a little between
/// equal machines.
fn typical_node(state: &State, group: &GroupSpec) -> Option<(u32, u32, u64)> {
    let mut relaxed = group.clone();
    if let Some(layout) = &mut relaxed.layout {
        std::sync::Arc::make_mut(layout).whole_nodes = false;
    }
    let named = group.nodes.iter().filter_map(|name| state.node_named(name));
    let named = Vec::from_iter(named.map(|node| NodeShape::from_spec(&node.spec)));
    let cluster_shapes = state.shapes.iter().filter(|_| group.nodes.is_empty());
    let shapes = cluster_shapes
        .map(|(shape, count)| (&**shape, *count))
        .chain(named.iter().map(|shape| (shape, 1)));
    let mut kinds = BTreeMap::<(u32, u32), (u32, u64)>::new();
    for (shape, count) in shapes.filter(|(shape, _)| workers_on(shape, &relaxed) > 0) {
        let (total, min_bytes) = kinds
            .entry((shape.millicpu, shape.gpu_count()))
            .or_insert((0, u64::MAX));
        *total = *total + count;
        *min_bytes = shape.mem_bytes.min(*min_bytes);
    }
    let ((millicpu, gpus), (_, mem_bytes)) =
        kinds.into_iter().max_by_key(|(_, (count, _))| *count)?;
    Some((millicpu, gpus, mem_bytes))
}
