//! Checks whether a job could start on this cluster if it were empty.
//!
//! Lost and draining nodes count, because they may come back. The check runs for each submission, so it works on the
//! few node shapes, and stops as soon as they suffice.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, MILLI, NodeSpec, TopologyScope, ValidationError};

use super::shortage::{format_bytes, format_gpus, shortage_error, worker_size_error};
use crate::{NodeShape, State};

/// Returns every reason why the job can never start here. A cluster without nodes accepts any size.
///
/// The check is necessary but not sufficient: each group's workers must fit some nodes, and all groups together must
/// fit the cluster's totals and the queue's limit.
pub fn can_ever_fit(state: &State, spec: &JobSpec) -> Result<(), Vec<ValidationError>> {
    fits_capacity(state, spec).or_else(|errors| {
        // Other schedulers' pods may end, so try again without them. That does not apply to a job for whole nodes,
        // which is sized by what they offer now.
        let mut layouts = spec.groups.iter().flat_map(|group| &group.layout);
        match without_foreign_load(state) {
            Some(state) if !layouts.any(|layout| layout.whole_nodes) => fits_capacity(&state, spec),
            _ => Err(errors),
        }
    })
}

/// Returns the state with the CPUs and memory of other schedulers' pods added back; `None` if they use none.
fn without_foreign_load(state: &State) -> Option<State> {
    let mut freed = None;
    for node in state.nodes.values().filter(|node| node.has_foreign_load()) {
        let freed = freed.get_or_insert_with(|| state.clone());
        let mut spec = NodeSpec::clone(&node.spec);
        (spec.millicpu, spec.mem_bytes) = node.host_capacity();
        freed.remove_shape(&node.spec);
        freed.add_shape(&spec);
        freed.node_mut(node.id)?.spec = Arc::new(spec);
    }
    freed
}

fn fits_capacity(state: &State, spec: &JobSpec) -> Result<(), Vec<ValidationError>> {
    if let Some(error) = queue_limit_error(state, spec) {
        return Err(vec![error]);
    }
    if state.shapes.is_empty() {
        return Ok(());
    }
    let mut errors = Vec::new();
    for (index, group) in spec.groups.iter().enumerate() {
        if let Some(error) = group_error(state, spec, index, group) {
            errors.push(error);
        }
    }
    if errors.is_empty() && spec.groups.len() > 1 {
        errors.extend(total_capacity_errors(state, spec));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// Returns the first reason why a group can never start.
fn group_error(
    state: &State,
    spec: &JobSpec,
    index: usize,
    group: &GroupSpec,
) -> Option<ValidationError> {
    let queue_nodes = state
        .limits_for(spec)
        .map_or(&[][..], |(_, limits)| &limits.nodes);
    if let Some(error) = unknown_node_error(state, index, group, queue_nodes) {
        return Some(error);
    }
    let needed = u64::from(group.min_workers);
    let capacity = workers_that_fit(state, group, needed);
    if capacity == 0 {
        Some(worker_size_error(state, index, group))
    } else if capacity < needed {
        per_node_error(state, index, group, capacity)
            .or_else(|| Some(shortage_error(state, index, group, capacity)))
    } else {
        single_node_error(state, index, group).or_else(|| exclusion_error(state, index, group))
    }
}

fn queue_limit_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    let name = state.queue_of(spec)?;
    let limit = state.queues.get(name)?.quota.limit_milligpu;
    let needed = spec.min_milligpu();
    (needed > limit).then(|| {
        let message = format!(
            "the job needs {}, and queue `{name}` never gets more than {}",
            format_gpus(needed),
            format_gpus(limit)
        );
        let hint = "ask for fewer GPUs, or see `berth queues`";
        ValidationError::new("queue", message, hint)
    })
}

/// Reports an unknown name in a group's `nodes` or `exclude_nodes`. Names from the queue pass, since a queue may list
/// nodes that have yet to join.
fn unknown_node_error(
    state: &State,
    index: usize,
    group: &GroupSpec,
    queue_nodes: &[String],
) -> Option<ValidationError> {
    let lists = [
        ("nodes", &group.nodes),
        ("exclude_nodes", &group.exclude_nodes),
    ];
    lists.iter().find_map(|(field, names)| {
        let is_unknown =
            |name: &&String| !state.node_ids.contains_key(*name) && !queue_nodes.contains(name);
        let name = names.iter().find(is_unknown)?;
        let message = format!("no node is called `{name}`");
        let field = format!("groups[{index}].{field}");
        let hint = match name.parse::<u32>() {
            Ok(_) => {
                "this key lists node names; for a number of nodes, use `workers` or `layout.nodes`"
            }
            Err(_) => "`berth nodes` lists them",
        };
        Some(ValidationError::new(field, message, hint))
    })
}

/// Reports a group of which only `capacity` workers fit, if all would fit without `workers_per_node`.
fn per_node_error(
    state: &State,
    index: usize,
    group: &GroupSpec,
    capacity: u64,
) -> Option<ValidationError> {
    let per_node = group.resources.per_node;
    // 0 means no limit per node.
    if per_node == 0 {
        return None;
    }
    let needed = u64::from(group.min_workers);
    let mut packed = group.clone();
    packed.resources.per_node = 0;
    (workers_that_fit(state, &packed, needed) >= needed).then(|| {
        let message = format!(
            "with {per_node} on each node, the cluster has room for {capacity} of {needed} workers"
        );
        let field = format!("groups[{index}].workers_per_node");
        let hint = "allow more on a node, or ask for fewer workers";
        ValidationError::new(field, message, hint)
    })
}

/// Reports a group that must run on one node, and fits on none.
fn single_node_error(state: &State, index: usize, group: &GroupSpec) -> Option<ValidationError> {
    let capacity = state
        .shapes
        .keys()
        .map(|shape| workers_on(shape, group))
        .max()
        .unwrap_or(0);
    if group.within != Some(TopologyScope::Node) || capacity >= u64::from(group.min_workers) {
        return None;
    }
    let message = format!(
        "{} workers on one node, and no node has room for more than {capacity}",
        group.min_workers
    );
    let hint = "ask for fewer workers, or for a wider place such as \"rack\"";
    let field = format!("groups[{index}].within");
    Some(ValidationError::new(field, message, hint))
}

/// Reports a group that fits only with the nodes that it excludes.
pub(crate) fn exclusion_error(
    state: &State,
    index: usize,
    group: &GroupSpec,
) -> Option<ValidationError> {
    if group.exclude_nodes.is_empty() {
        return None;
    }
    let named = BTreeSet::from_iter(&group.nodes);
    let excluded = BTreeSet::from_iter(&group.exclude_nodes)
        .into_iter()
        .filter(|name| named.is_empty() || named.contains(name))
        .filter_map(|name| state.node_named(name));
    // `workers_that_fit` ignores exclusions, so the capacity of the excluded nodes is added to the demand.
    let needed = u64::from(group.min_workers);
    let with_excluded = excluded.fold(needed, |sum, node| {
        sum.saturating_add(workers_on(&NodeShape::from_spec(&node.spec), group))
    });
    (workers_that_fit(state, group, with_excluded) < with_excluded).then(|| {
        let message = "the other nodes have no room for the job";
        let field = format!("groups[{index}].exclude_nodes");
        ValidationError::new(field, message, "exclude fewer nodes")
    })
}

/// Counts the workers of a group that fit on empty nodes. Counting may stop once it reaches `enough`.
pub(crate) fn workers_that_fit(state: &State, group: &GroupSpec, enough: u64) -> u64 {
    if !group.nodes.is_empty() {
        let nodes = group.nodes.iter().filter_map(|name| state.node_named(name));
        return nodes
            .map(|node| workers_on(&NodeShape::from_spec(&node.spec), group))
            .fold(0, u64::saturating_add);
    }
    let mut workers = 0u64;
    for (shape, count) in &state.shapes {
        let per_node = workers_on(shape, group);
        workers = workers.saturating_add(per_node.saturating_mul(u64::from(*count)));
        if workers >= enough.max(1) {
            break;
        }
    }
    workers
}

/// Workers of a group that fit on one empty node.
pub(crate) fn workers_on(shape: &NodeShape, group: &GroupSpec) -> u64 {
    group.max_workers_on(shape, shape.millicpu, shape.mem_bytes)
}

/// Compares all groups at their minimum sizes with the cluster's total capacity.
fn total_capacity_errors(state: &State, spec: &JobSpec) -> Vec<ValidationError> {
    let mut errors = Vec::new();
    let demand = |amount: &dyn Fn(&GroupSpec) -> u64| {
        spec.groups.iter().fold(0u64, |sum, group| {
            sum.saturating_add(amount(group).saturating_mul(u64::from(group.min_workers)))
        })
    };
    let supply = |amount: &dyn Fn(&NodeShape) -> u64| {
        state.shapes.iter().fold(0u64, |sum, (shape, count)| {
            sum.saturating_add(amount(shape).saturating_mul(u64::from(*count)))
        })
    };
    let mut compare = |needed: u64, available: u64, describe: &dyn Fn(u64) -> String| {
        if needed > available {
            let needed = describe(needed);
            let available = describe(available);
            let text =
                format!("all groups together need {needed}, and the cluster has {available}");
            let hint = "ask for fewer workers";
            errors.push(ValidationError::new("groups", text, hint));
        }
    };

    compare(
        demand(&|group| u64::from(group.resources.milligpu)),
        supply(&|shape| u64::from(shape.gpu_count()) * u64::from(MILLI)),
        &format_gpus,
    );
    compare(
        demand(&|group| u64::from(group.resources.millicpu)),
        supply(&|shape| u64::from(shape.millicpu)),
        &|millicpu| format!("{} CPUs", millicpu as f64 / f64::from(MILLI)),
    );
    compare(
        demand(&|group| group.resources.mem_bytes),
        supply(&|shape| shape.mem_bytes),
        &|bytes| format!("{} of memory", format_bytes(bytes)),
    );
    errors
}
