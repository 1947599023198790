//! Layouts become workers: one on each node, with all that the job has there.

use std::collections::BTreeMap;

use berth_types::{GroupSpec, JobSpec, Layout, MILLI, NodeShare};

use crate::query::fit::{shut_out, workers_on, workers_that_fit};
use crate::{NodeShape, State};

/// The job with workers for its layouts, on the fewest nodes that this cluster needs for them. `None` if it has no layout.
pub fn with_layouts(state: &State, spec: &JobSpec) -> Option<JobSpec> {
    spec.groups.iter().find(|group| group.layout.is_some())?;
    let mut spec = spec.clone();
    for group in &mut spec.groups {
        if let Some(layout) = group.layout.clone() {
            settle(state, group, &layout);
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

fn settle(state: &State, group: &mut GroupSpec, layout: &Layout) {
    let counts = layout.node_counts();
    let (least, most) = (*counts.start(), *counts.end());
    let known = u32::try_from(state.nodes.len()).unwrap_or(u32::MAX);
    let mut fits = |nodes: &u32| {
        size(state, group, layout, *nodes);
        workers_that_fit(state, group, (*nodes).into()) >= u64::from(*nodes)
            && shut_out(state, 0, group).is_none()
    };
    if !(least..=most.min(known)).any(|nodes| fits(&nodes)) {
        size(state, group, layout, least);
    }
    if layout.is_per_node() && most > least {
        (group.max_workers, group.resources.per_node) = (most, 1);
    }
}

fn size(state: &State, group: &mut GroupSpec, layout: &Layout, nodes: u32) {
    (group.min_workers, group.max_workers) = (nodes, nodes);
    group.resources.per_node = u32::from(nodes > 1);
    group.resources.cpus_by_gpus = false;
    give(group, layout.share(nodes));
    if !(layout.whole_nodes || layout.all_memory) {
        return;
    }
    let Some((millicpu, gpus, mem_bytes)) = usual_node(state, group) else {
        return;
    };
    if layout.whole_nodes {
        give(group, layout.with_memory(millicpu.div_ceil(MILLI), gpus));
        group.resources.millicpu = millicpu;
        group.resources.mem_bytes = group.resources.mem_bytes.min(mem_bytes);
    }
    if layout.all_memory {
        group.resources.mem_bytes = mem_bytes;
    }
}

fn give(group: &mut GroupSpec, share: NodeShare) {
    group.resources.millicpu = share.cpus.saturating_mul(MILLI);
    group.resources.milligpu = share.gpus.saturating_mul(MILLI);
    group.resources.mem_bytes = share.mem_bytes;
}

/// CPUs, GPUs and least memory of the kind of node that most suitable ones are. Memory differs a little between equal machines.
fn usual_node(state: &State, group: &GroupSpec) -> Option<(u32, u32, u64)> {
    let mut open = group.clone();
    if let Some(layout) = &mut open.layout {
        std::sync::Arc::make_mut(layout).whole_nodes = false;
    }
    let named = group.nodes.iter().filter_map(|name| state.node_named(name));
    let named = Vec::from_iter(named.map(|node| NodeShape::of(&node.spec)));
    let all = state.shapes.iter().filter(|_| group.nodes.is_empty());
    let shapes = all
        .map(|(shape, count)| (&**shape, *count))
        .chain(named.iter().map(|shape| (shape, 1)));
    let mut kinds = BTreeMap::<(u32, u32), (u32, u64)>::new();
    for (shape, count) in shapes.filter(|(shape, _)| workers_on(shape, &open) > 0) {
        let (all, least) = kinds
            .entry((shape.millicpu, shape.gpu_count()))
            .or_insert((0, u64::MAX));
        (*all, *least) = (*all + count, shape.mem_bytes.min(*least));
    }
    let ((millicpu, gpus), (_, mem_bytes)) =
        kinds.into_iter().max_by_key(|(_, (count, _))| *count)?;
    Some((millicpu, gpus, mem_bytes))
}
