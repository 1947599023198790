//! Validates the slots, or task placements, that a policy proposes.

use std::collections::BTreeMap;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GroupSpec, MILLI, TaskPlacement, WorkerResources};

use crate::capacity::free::{WHOLE_GPU, signed_bytes, signed_milli};
use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::gpu_pick::NodeFreeResources;
use crate::place::{JobPlacement, PlacementSpread};

/// Returns the slots as a placement if they satisfy every hard constraint.
pub(crate) fn validate(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    slots: &[TaskPlacement],
    mask: BackfillMask,
) -> Option<JobPlacement> {
    let sizes = group_sizes(shape, slots)?;
    if !respects_per_node_limit(shape.groups, slots) || capacity.spans_zones(slots) {
        return None;
    }

    // Only a gang needs a rendezvous port.
    let needs_port = slots.len() > 1;
    let mut free_by_node: BTreeMap<u32, NodeFreeResources> = BTreeMap::new();
    let within = shape.within();
    let first = &capacity.nodes[capacity.node_index(slots.first()?.node)? as usize].record;
    for task in slots {
        let index = capacity.node_index(task.node)?;
        let node = &capacity.nodes[index as usize];
        let group = usize::from(task.group);
        let resources = &shape.groups[group].resources;
        let gpu_match = &shape.matches[group][node.class as usize];
        let is_near =
            within.is_none_or(|within| within.is_same_domain(&first.spec, &node.record.spec));
        if !node.is_open(capacity.access, needs_port) || *gpu_match == GpuMatch::No || !is_near {
            return None;
        }
        let free = free_by_node
            .entry(index)
            .or_insert_with(|| NodeFreeResources::for_node(capacity, shape.groups, index, mask));
        if !allocate_task(free, resources, gpu_match, task) {
            return None;
        }
    }

    let spread = if free_by_node.len() == 1 {
        PlacementSpread::Node
    } else {
        PlacementSpread::Wide
    };
    // Policies place only GPUs, so each task's GPU slices are copied from its group.
    let with_slices = |task: &TaskPlacement| TaskPlacement {
        slice_milligpu: shape.groups[usize::from(task.group)]
            .resources
            .slice_milligpu,
        ..task.clone()
    };
    Some(JobPlacement {
        tasks: slots.iter().map(with_slices).collect(),
        sizes,
        spread,
    })
}

/// True if no node has more workers of a group than the group's `per_node` allows, where 0 means no limit.
pub(crate) fn respects_per_node_limit(groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
    let mut counts = BTreeMap::new();
    for task in tasks {
        if let Some(group) = groups.get(usize::from(task.group))
            && group.resources.per_node > 0
        {
            let count = counts.entry((task.group, task.node)).or_insert(0);
            *count += 1;
            if *count > group.resources.per_node {
                return false;
            }
        }
    }
    true
}

/// Returns the workers per group, provided that ranks count from 0, groups are in spec order, and the sizes are
/// allowed.
fn group_sizes(shape: &RequestShape<'_>, slots: &[TaskPlacement]) -> Option<Vec<u32>> {
    let ranks_valid = (0u32..).zip(slots).all(|(rank, task)| task.rank.0 == rank);
    if !ranks_valid || !slots.is_sorted_by_key(|task| task.group) {
        return None;
    }
    let mut sizes = vec![0u32; shape.groups.len()];
    for task in slots {
        *sizes.get_mut(usize::from(task.group))? += 1;
    }
    let sizes_valid = shape.groups.iter().zip(&sizes).all(|(group, size)| {
        group.supports_size(*size) && shape.fixed_size.is_none_or(|fixed| fixed == *size)
    });
    sizes_valid.then_some(sizes)
}

/// Subtracts a task from `free`. Returns false if it is invalid or does not fit, in which case `free` is unusable.
fn allocate_task(
    free: &mut NodeFreeResources,
    resources: &WorkerResources,
    gpu_match: &GpuMatch,
    task: &TaskPlacement,
) -> bool {
    free.cpu -= i64::from(resources.millicpu);
    free.mem -= signed_bytes(resources.mem_bytes);
    let counted_fit = resources.counted.fit_count(&free.counted, &NO_COUNTS) > 0;
    free.counted.remove(&resources.counted);
    for share in &task.gpus {
        let gpu = usize::from(share.gpu);
        let Some(gpu_free) = free.gpus.get_mut(gpu) else {
            return false;
        };
        *gpu_free -= signed_milli(share.milligpu).min(WHOLE_GPU);
        let is_requested_size = share.milligpu == resources.milligpu.min(MILLI);
        if *gpu_free < 0 || !is_requested_size || !gpu_match.accepts(gpu) {
            return false;
        }
    }
    // Strictly ascending indexes also rule out duplicates.
    let gpus_valid = task.gpus.len() == resources.devices() as usize
        && task.gpus.is_sorted_by(|a, b| a.gpu < b.gpu);
    gpus_valid && counted_fit && free.cpu >= 0 && free.mem >= 0
}
