//! Best-fit placement that keeps a gang close together.
//!
//! The search tries, in order:
//! 1. One node, choosing the one left fullest.
//! 2. One rack, choosing the one that needs the fewest nodes and is left fullest; then likewise one pod and one spine,
//!    if nodes report them.
//! 3. As few nodes as possible anywhere, with the tightest fit last.
//!
//! Within a node, `gpu_pick` prefers a single NVLink group.
//!
//! For one worker group, this finds a placement whenever one exists. Several groups are placed one after another,
//! largest workers first; failing that, the group with the fewest matching nodes first; failing that, by bounded
//! `backtracking`. Ranks always follow the spec's order.

pub(crate) mod backtracking;
pub(crate) mod candidates;
pub(crate) mod failover;
pub(crate) mod gpu_pick;
pub(crate) mod greedy;
pub(crate) mod locality;
pub(crate) mod relocate;
pub(crate) mod slots;
pub(crate) mod spare;
mod zones;

use berth_types::{MILLI, Rank, TaskPlacement, TopologyLayer, hostlist};

use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::backtracking::place_by_backtracking;
use crate::place::greedy::{AssignedWorkers, GreedySearch};

/// The placement of all tasks of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobPlacement {
    /// Task placements, indexed by rank.
    pub tasks: Vec<TaskPlacement>,
    /// Number of workers per group.
    pub sizes: Vec<u32>,
    pub(crate) spread: PlacementSpread,
}

/// How far apart a gang's tasks are in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PlacementSpread {
    /// On one node.
    Node,
    /// On several nodes below one switch of this layer.
    Below(TopologyLayer),
    /// On any nodes.
    Wide,
}

impl PlacementSpread {
    fn distance(self) -> u8 {
        match self {
            PlacementSpread::Node => 0,
            PlacementSpread::Below(layer) => 1 + layer as u8,
            PlacementSpread::Wide => 1 + TopologyLayer::ALL.len() as u8,
        }
    }
}

/// Places a job with `sizes` workers per group. Adds the number of nodes examined to `checks`.
pub fn place(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<JobPlacement> {
    let found = place_across_zones(capacity, shape, sizes, mask, checks)?;
    if !capacity.spans_zones(&found.tasks) {
        return Some(found);
    }
    let by_zone = capacity.zones.iter().filter_map(|zone| {
        let shape = capacity.restrict_to_zone(shape, zone);
        place_across_zones(capacity, &shape, sizes, mask, checks)
    });
    by_zone.min_by_key(|placement| placement.spread)
}

fn place_across_zones(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<JobPlacement> {
    if sizes.len() != shape.groups.len()
        || sizes.iter().all(|&n| n == 0)
        || lacks_gpus(capacity, shape, sizes, mask)
    {
        return None;
    }

    let mut search = GreedySearch::new(capacity, shape, mask, checks);
    let (assigned, spread) = if let Some(assigned) = search.on_one_node(sizes) {
        (assigned, PlacementSpread::Node)
    } else if let Some(within) = shape.within() {
        // A topology constraint allows no wider fallback. It has no layer if it demands a single node.
        let (assigned, layer) = search.below_one_switch(sizes, Some(within.layer()?))?;
        (assigned, PlacementSpread::Below(layer))
    } else if let Some((assigned, layer)) = search.below_one_switch(sizes, None) {
        (assigned, PlacementSpread::Below(layer))
    } else if let Some(assigned) = search.spread(sizes, None) {
        (assigned, PlacementSpread::Wide)
    } else if sizes.len() == 1 {
        // For one group, the greedy search misses nothing.
        return None;
    } else {
        let order = search.scarcest_first(sizes)?;
        let assigned = search
            .spread_in_order(&order, sizes, None)
            .or_else(|| place_by_backtracking(capacity, shape, sizes, mask, checks))?;
        let spread = spread_of(&assigned);
        (assigned, spread)
    };

    let tasks = assign_ranks(capacity, shape, assigned);
    slots::respects_per_node_limit(shape.groups, &tasks).then(|| JobPlacement {
        tasks,
        sizes: sizes.to_vec(),
        spread,
    })
}

/// True if a shape fits at its minimum size, ignoring backfill reservations.
pub(crate) fn fits_at_min_size(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    checks: &mut u64,
) -> bool {
    let sizes = shape.min_sizes();
    place(capacity, shape, &sizes, BackfillMask::ALL, checks).is_some()
}

/// Turns each group's workers into tasks with consecutive ranks.
fn assign_ranks(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    assigned: Vec<AssignedWorkers>,
) -> Vec<TaskPlacement> {
    let node = |index: u32| &capacity.nodes[index as usize];
    let mut tasks = Vec::new();
    for (group, mut workers) in (0u16..).zip(assigned) {
        let spec = &shape.groups[usize::from(group)];
        if spec.layout.is_some() {
            // Slurm scripts expect their nodes in name order, with the script on the first.
            workers.sort_by_key(|(index, _)| hostlist::sort_key(node(*index).name()));
        }
        tasks.reserve(workers.len());
        for (index, gpus) in workers {
            tasks.push(TaskPlacement {
                rank: Rank(tasks.len() as u32),
                group,
                node: node(index).id,
                gpus,
                slice_milligpu: spec.resources.slice_milligpu,
            });
        }
    }
    tasks
}

/// True if some group cannot fit by the count of free GPUs alone. On a busy cluster, most searches end here.
fn lacks_gpus(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
) -> bool {
    let groups = shape.groups.iter().zip(shape.matches.iter());
    groups.zip(sizes).any(|((group, by_class), size)| {
        let per_worker = group.resources.milligpu / MILLI;
        let suitable = (0u32..)
            .zip(by_class)
            .filter(|(_, gpu_match)| **gpu_match != GpuMatch::No);
        let free = suitable.filter_map(|(class, _)| {
            let available = capacity.free_for(class, mask);
            let max_free = available.by_whole_gpus[class as usize].max_free_gpus()?;
            (u32::from(max_free) >= per_worker)
                .then(|| u64::from(available.whole_in_class[class as usize]))
        });
        per_worker > 0 && free.sum::<u64>() < u64::from(per_worker) * u64::from(*size)
    })
}

fn spread_of(assigned: &[AssignedWorkers]) -> PlacementSpread {
    let mut nodes = assigned.iter().flatten().map(|(node_index, _)| node_index);
    let first = nodes.next();
    if nodes.all(|node_index| Some(node_index) == first) {
        PlacementSpread::Node
    } else {
        PlacementSpread::Wide
    }
}

/// Places a job at the largest size that fits within each group's range. With several elastic groups, earlier ones grow
/// first.
pub fn place_largest(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<JobPlacement> {
    let max_sizes = shape.groups.iter().map(|group| group.max_workers).collect();
    place_largest_up_to(capacity, shape, max_sizes, mask, checks)
}

/// Like `place_largest`, but capped at `max_sizes`, which must be at least each group's minimum.
pub(crate) fn place_largest_up_to(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    max_sizes: Vec<u32>,
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<JobPlacement> {
    let placement = largest_in_range(capacity, shape, max_sizes, mask, checks)?;
    // A group may support only some sizes in its range. If rounding down changes a size, place the job again.
    let sizes = || {
        shape
            .groups
            .iter()
            .zip(&placement.sizes)
            .map(|(group, size)| group.round_down(*size))
    };
    if sizes().eq(placement.sizes.iter().copied()) {
        Some(placement)
    } else {
        place(capacity, shape, &Vec::from_iter(sizes()), mask, checks)
    }
}

/// Places the largest size that fits, ignoring the groups' lists of supported sizes.
fn largest_in_range(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    max_sizes: Vec<u32>,
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<JobPlacement> {
    if let Some(placement) = place(capacity, shape, &max_sizes, mask, checks) {
        return Some(placement);
    }
    let mut sizes = shape.min_sizes();
    if sizes == max_sizes {
        return None;
    }

    // For a single group without a topology constraint, counting the free slots gives the size directly.
    if let ([group], [size]) = (shape.groups, sizes.as_mut_slice())
        && shape.within().is_none()
        && !capacity.has_several_zones()
    {
        let candidates =
            GreedySearch::new(capacity, shape, mask, checks).candidates(0, None, max_sizes[0]);
        let fit = candidates
            .iter()
            .fold(0u32, |sum, candidate| sum.saturating_add(candidate.slots));
        if fit < group.min_workers {
            return None;
        }
        *size = fit.min(max_sizes[0]);
        return place(capacity, shape, &sizes, mask, checks);
    }

    // Otherwise, bisect each group's size in turn.
    let mut best = place(capacity, shape, &sizes, mask, checks)?;
    for group in 0..sizes.len() {
        let mut fits = sizes[group];
        let mut fails = max_sizes[group].saturating_add(1);
        while fails - fits > 1 {
            sizes[group] = fits + (fails - fits) / 2;
            match place(capacity, shape, &sizes, mask, checks) {
                Some(placement) => (fits, best) = (sizes[group], placement),
                None => fails = sizes[group],
            }
        }
        sizes[group] = fits;
    }
    Some(best)
}

/// Returns how many workers of one group fit, ignoring the job's other groups.
pub(crate) fn workers_that_fit(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    group: usize,
    mask: BackfillMask,
) -> u32 {
    let max_workers = shape.groups[group].max_workers;
    let mut checks = 0;
    let candidates =
        GreedySearch::new(capacity, shape, mask, &mut checks).candidates(group, None, max_workers);
    candidates
        .iter()
        .fold(0, |sum: u32, candidate| sum.saturating_add(candidate.slots))
}
