//! Whether a job could start on this cluster if it were empty.
//!
//! Looks at every node ever known, lost and draining ones too, because they may come back. Works on shapes of nodes, of
//! which there are few, and stops at the first that suffices: asked once per submission.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{Fault, GroupSpec, JobSpec, MILLI, NodeSpec, Within};

use super::shortage::{gpus_of, short_of, size, too_large};
use crate::{NodeShape, State};

/// Every reason why the job can never start here; also fine if no node is known yet.
///
/// Necessary, not sufficient: each group's workers must fit some nodes, and all groups together the cluster's totals and
/// the queue's limit.
pub fn can_ever_fit(state: &State, spec: &JobSpec) -> Result<(), Vec<Fault>> {
    fits_offers(state, spec).or_else(|faults| {
        // A job for whole nodes is sized by what they offer now.
        let mut layouts = spec.groups.iter().flat_map(|group| &group.layout);
        match without_foreign_load(state) {
            Some(state) if !layouts.any(|layout| layout.whole_nodes) => fits_offers(&state, spec),
            _ => Err(faults),
        }
    })
}

/// The state with the CPUs and memory that other schedulers' pods use; `None` if they use none.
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

fn fits_offers(state: &State, spec: &JobSpec) -> Result<(), Vec<Fault>> {
    if let Some(fault) = above_limit(state, spec) {
        return Err(vec![fault]);
    }
    if state.shapes.is_empty() {
        return Ok(());
    }
    let mut faults = Vec::new();
    for (i, group) in spec.groups.iter().enumerate() {
        let of_queue = state
            .terms_of(spec)
            .map_or(&[][..], |(_, terms)| &terms.nodes);
        if let Some(fault) = unknown_node(state, (i, group), of_queue) {
            faults.push(fault);
            continue;
        }
        let most = workers_that_fit(state, group, u64::from(group.min_workers));
        if most == 0 {
            faults.push(too_large(state, i, group));
        } else if let Some(fault) = too_spread(state, (i, group), most) {
            faults.push(fault);
        } else if most < u64::from(group.min_workers) {
            faults.push(short_of(state, i, group, most));
        } else if let Some(fault) = scattered(state, i, group) {
            faults.push(fault);
        } else if let Some(fault) = shut_out(state, i, group) {
            faults.push(fault);
        }
    }
    if faults.is_empty() && spec.groups.len() > 1 {
        faults.extend(totals(state, spec));
    }
    if faults.is_empty() {
        Ok(())
    } else {
        Err(faults)
    }
}

fn above_limit(state: &State, spec: &JobSpec) -> Option<Fault> {
    let name = state.queue_of(spec)?;
    let limit = state.queues.get(name)?.rules.limit_milligpu;
    let needs = spec.min_milligpu();
    (needs > limit).then(|| {
        let what = format!(
            "the job needs {}, and queue `{name}` never gets more than {}",
            gpus_of(needs),
            gpus_of(limit)
        );
        Fault::new("queue", what, "ask for fewer GPUs, or see `berth queues`")
    })
}

/// A name among those that a group asks for or will not have that is no node's.
/// A queue may name nodes that have yet to join.
fn unknown_node(
    state: &State,
    (i, group): (usize, &GroupSpec),
    of_queue: &[String],
) -> Option<Fault> {
    let both = [
        ("nodes", &group.nodes),
        ("exclude_nodes", &group.exclude_nodes),
    ];
    both.iter().find_map(|(field, names)| {
        let is_unknown =
            |name: &&String| !state.node_ids.contains_key(*name) && !of_queue.contains(name);
        let name = names.iter().find(is_unknown)?;
        let what = format!("no node is called `{name}`");
        let field = format!("groups[{i}].{field}");
        let hint = match name.parse::<u32>() {
            Ok(_) => {
                "this key lists node names; for a number of nodes, use `workers` or `layout.nodes`"
            }
            Err(_) => "`berth nodes` lists them",
        };
        Some(Fault::new(field, what, hint))
    })
}

/// Only `most` workers fit, and without `workers_per_node` all would.
fn too_spread(state: &State, (i, group): (usize, &GroupSpec), most: u64) -> Option<Fault> {
    let (per_node, wanted) = (group.resources.per_node, u64::from(group.min_workers));
    let mut packed = Some(group)
        .filter(|_| per_node > 0 && most < wanted)?
        .clone();
    packed.resources.per_node = 0;
    (workers_that_fit(state, &packed, wanted) >= wanted).then(|| {
        let what = format!(
            "with {per_node} on each node, the cluster has room for {most} of {wanted} workers"
        );
        let field = format!("groups[{i}].workers_per_node");
        Fault::new(
            field,
            what,
            "allow more on a node, or ask for fewer workers",
        )
    })
}

/// All workers are to run on one node, and none has room for them.
fn scattered(state: &State, i: usize, group: &GroupSpec) -> Option<Fault> {
    let on_each = state.shapes.keys().map(|shape| workers_on(shape, group));
    let most = on_each.max().unwrap_or(0);
    if group.within != Some(Within::Node) || most >= u64::from(group.min_workers) {
        return None;
    }
    let what = format!(
        "{} workers on one node, and no node has room for more than {most}",
        group.min_workers
    );
    let hint = "ask for fewer workers, or for a wider place such as \"rack\"";
    Some(Fault::new(format!("groups[{i}].within"), what, hint))
}

/// The workers fit only with nodes that the group excludes.
pub(crate) fn shut_out(state: &State, i: usize, group: &GroupSpec) -> Option<Fault> {
    if group.exclude_nodes.is_empty() {
        return None;
    }
    let named = BTreeSet::from_iter(&group.nodes);
    let excluded = BTreeSet::from_iter(&group.exclude_nodes)
        .into_iter()
        .filter(|name| named.is_empty() || named.contains(name))
        .filter_map(|name| state.node_named(name));
    let wanted = u64::from(group.min_workers);
    let with_them = excluded.fold(wanted, |sum, node| {
        sum.saturating_add(workers_on(&NodeShape::of(&node.spec), group))
    });
    (workers_that_fit(state, group, with_them) < with_them).then(|| {
        let what = "the other nodes have no room for the job";
        Fault::new(
            format!("groups[{i}].exclude_nodes"),
            what,
            "exclude fewer nodes",
        )
    })
}

/// Workers of a group that fit on empty nodes, counted up to `enough`.
pub(crate) fn workers_that_fit(state: &State, group: &GroupSpec, enough: u64) -> u64 {
    let mut workers = 0u64;
    if !group.nodes.is_empty() {
        let wanted = group.nodes.iter().filter_map(|name| state.node_named(name));
        let shapes = wanted.map(|node| NodeShape::of(&node.spec));
        return shapes.fold(0, |sum: u64, shape| {
            sum.saturating_add(workers_on(&shape, group))
        });
    }
    for (shape, count) in &state.shapes {
        let each = workers_on(shape, group);
        workers = workers.saturating_add(each.saturating_mul(u64::from(*count)));
        if workers >= enough.max(1) {
            break;
        }
    }
    workers
}

/// Workers of a group that fit on one empty node.
pub(crate) fn workers_on(shape: &NodeShape, group: &GroupSpec) -> u64 {
    group.workers_on(shape, shape.millicpu, shape.mem_bytes)
}

/// Several groups at their smallest against everything that there is.
fn totals(state: &State, spec: &JobSpec) -> Vec<Fault> {
    let mut faults = Vec::new();
    let sum = |of: &dyn Fn(&GroupSpec) -> u64| {
        spec.groups.iter().fold(0u64, |n, g| {
            n.saturating_add(of(g).saturating_mul(u64::from(g.min_workers)))
        })
    };
    let all = |of: &dyn Fn(&NodeShape) -> u64| {
        state.shapes.iter().fold(0u64, |n, (shape, count)| {
            n.saturating_add(of(shape).saturating_mul(u64::from(*count)))
        })
    };
    let mut compare = |needed: u64, there: u64, told: &dyn Fn(u64) -> String| {
        if needed > there {
            let (needed, there) = (told(needed), told(there));
            let text = format!("all groups together need {needed}, and the cluster has {there}");
            faults.push(Fault::new("groups", text, "ask for fewer workers"));
        }
    };
    let cpus = |milli: u64| format!("{} CPUs", milli as f64 / f64::from(MILLI));
    compare(
        sum(&|g| u64::from(g.resources.milligpu)),
        all(&|s| u64::from(s.gpu_count()) * u64::from(MILLI)),
        &gpus_of,
    );
    compare(
        sum(&|g| u64::from(g.resources.millicpu)),
        all(&|s| u64::from(s.millicpu)),
        &cpus,
    );
    compare(
        sum(&|g| g.resources.mem_bytes),
        all(&|s| s.mem_bytes),
        &|bytes| format!("{} of memory", size(bytes)),
    );
    faults
}
