//! A bounded backtracking search, the last resort for jobs with several worker groups.
//!
//! Placing groups greedily misses some feasible combinations. This search assigns workers one by one, most constrained
//! group first, and backtracks as soon as some group no longer fits. The last group needs no search: it fits if and
//! only if the nodes have enough slots for it in total.
//!
//! Symmetric choices are tried once. A group's workers take ascending positions. Among unused nodes with the same GPUs,
//! links, labels and free amounts, and among equivalent GPUs of a node, only the first is tried.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_types::{GpuShare, MILLI, ResourceCounts};

use crate::capacity::class::NodeClass;
use crate::capacity::free::{WHOLE_GPU, signed_bytes, signed_milli};
use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::gpu_pick::NodeFreeResources;
use crate::place::greedy::AssignedWorkers;

/// Maximum number of assignments tried. At about 300 ns each, a failed search costs at most about 3 ms.
const MAX_STEPS: u64 = 10_000;

/// Maximum search depth: the workers of all groups but the last. Larger jobs skip the search.
const MAX_DEPTH: u32 = 256;

/// The cost of one step, in node checks.
const CHECKS_PER_STEP: u64 = 16;

/// A node that fits at least one worker of the job.
#[derive(Clone, Debug)]
struct SearchNode {
    node_index: u32,
    class: usize,
    /// An id shared by nodes that are equivalent before any assignment.
    kind: u32,
    free: NodeFreeResources,
    /// Number of further workers that fit, per group.
    slots: Vec<u32>,
    /// Number of workers assigned so far.
    assigned: u32,
}

/// The class and the free CPUs, memory, GPUs and counted resources. Nodes with equal signatures are equivalent.
type NodeSignature = (u32, i64, i64, Vec<i32>, ResourceCounts);

/// The earliest position allowed for the next worker of the same group.
#[derive(Clone, Copy, Debug, Default)]
struct SearchPosition {
    node: usize,
    gpu: u16,
}

struct BacktrackingSearch<'s, 'a> {
    shape: &'s RequestShape<'a>,
    sizes: &'s [u32],
    classes: &'s [NodeClass],
    /// Group indexes in assignment order.
    order: Vec<usize>,
    nodes: Vec<SearchNode>,
    /// By class, then by GPU: an id shared by GPUs that the same groups can use.
    gpu_kinds: BTreeMap<usize, Vec<u16>>,
    /// Sum of the nodes' slots, per group.
    total_slots: Vec<u64>,
    unassigned: Vec<u32>,
    assigned: Vec<AssignedWorkers>,
    steps: u64,
}

/// Assigns `sizes` workers per group. Returns `None` if no solution is found within the bounds.
pub(crate) fn place_by_backtracking(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
    checks: &mut u64,
) -> Option<Vec<AssignedWorkers>> {
    *checks += capacity.nodes.len() as u64;
    let mut search = BacktrackingSearch::new(capacity, shape, sizes, mask);
    let (_, all_but_last) = search.order.split_last()?;
    let depth = all_but_last
        .iter()
        .fold(0u32, |sum, &group| sum.saturating_add(sizes[group]));
    if depth > MAX_DEPTH || search.is_infeasible() || search.lacks_gpus() {
        return None;
    }
    let found = search.assign_from(0, SearchPosition::default());
    *checks += CHECKS_PER_STEP * search.steps;
    found.then_some(search.assigned)
}

impl<'s, 'a> BacktrackingSearch<'s, 'a> {
    fn new(
        capacity: &'s ClusterCapacity,
        shape: &'s RequestShape<'a>,
        sizes: &'s [u32],
        mask: BackfillMask,
    ) -> Self {
        let nodes = candidate_nodes(capacity, shape, sizes, mask);
        let groups = 0..sizes.len();
        let matching_nodes =
            |group: usize| nodes.iter().filter(|node| node.slots[group] > 0).count();
        let mut order: Vec<usize> = groups.clone().collect();
        order.sort_by_cached_key(|&group| {
            let resources = &shape.groups[group].resources;
            (
                matching_nodes(group),
                Reverse((resources.milligpu, resources.millicpu, resources.mem_bytes)),
            )
        });
        let total_slots = |group: usize| {
            let slots = nodes.iter().map(|node| u64::from(node.slots[group]));
            slots.sum()
        };
        let used_classes: BTreeSet<usize> = nodes.iter().map(|node| node.class).collect();
        let gpu_kinds = used_classes
            .into_iter()
            .map(|class| (class, gpu_kinds(shape, class, &capacity.classes[class])))
            .collect();
        Self {
            shape,
            sizes,
            classes: &capacity.classes,
            order,
            gpu_kinds,
            total_slots: groups.map(total_slots).collect(),
            unassigned: sizes.to_vec(),
            assigned: vec![Vec::new(); sizes.len()],
            steps: 0,
            nodes,
        }
    }

    /// True if some group's remaining workers no longer fit, even ignoring the other groups.
    fn is_infeasible(&self) -> bool {
        self.total_slots
            .iter()
            .zip(&self.unassigned)
            .any(|(free, &unassigned)| *free < u64::from(unassigned))
    }

    /// True if all groups together ask for more GPUs than are free.
    fn lacks_gpus(&self) -> bool {
        let mut whole = 0i64;
        let mut milligpu = 0i64;
        for (group, &size) in self.shape.groups.iter().zip(self.sizes) {
            let resources = &group.resources;
            if resources.milligpu >= MILLI {
                whole += i64::from(resources.devices()) * i64::from(size);
            }
            milligpu += i64::from(resources.milligpu) * i64::from(size);
        }
        let gpus = || self.nodes.iter().flat_map(|node| &node.free.gpus);
        let free_whole = gpus().filter(|&&free| free >= WHOLE_GPU).count();
        let free_milligpu: i64 = gpus().map(|&free| i64::from(free.max(0))).sum();
        free_milligpu < milligpu || i64::try_from(free_whole).unwrap_or(i64::MAX) < whole
    }

    /// Assigns the remaining workers of the groups from `order[order_index]` on. Returns false and changes nothing on
    /// failure.
    fn assign_from(&mut self, order_index: usize, start: SearchPosition) -> bool {
        let Some(&group) = self.order.get(order_index) else {
            return true;
        };
        if order_index + 1 == self.order.len() {
            self.assign_last_group(group);
            return true;
        }
        if self.unassigned[group] == 0 {
            return self.assign_from(order_index + 1, SearchPosition::default());
        }

        let mut tried_kinds = BTreeSet::new();
        for index in start.node..self.nodes.len() {
            let node = &self.nodes[index];
            let is_duplicate = node.assigned == 0 && !tried_kinds.insert(node.kind);
            if is_duplicate || node.slots[group] == 0 {
                continue;
            }
            let first_gpu = if index == start.node { start.gpu } else { 0 };
            for gpus in self.gpu_choices(index, group, first_gpu) {
                if self.steps >= MAX_STEPS {
                    return false;
                }
                self.steps += 1;
                // Only fractional workers take GPUs in ascending order. Whole GPUs are chosen by kind instead.
                let gpu = if self.is_fractional(group) {
                    gpus[0]
                } else {
                    0
                };
                let before = self.assign(index, group, &gpus);
                if !self.is_infeasible()
                    && self.assign_from(order_index, SearchPosition { node: index, gpu })
                {
                    return true;
                }
                self.undo(index, group, before);
            }
        }
        false
    }

    fn is_fractional(&self, group: usize) -> bool {
        (1..MILLI).contains(&self.shape.groups[group].resources.milligpu)
    }

    /// Returns the non-equivalent GPU sets that a worker could get on a node. The fullest GPUs come first, or those
    /// that the fewest groups can use.
    fn gpu_choices(&self, index: usize, group: usize, first_gpu: u16) -> Vec<Vec<u16>> {
        let node = &self.nodes[index];
        let resources = &self.shape.groups[group].resources;
        let gpu_match = &self.shape.matches[group][node.class];
        let kinds = &self.gpu_kinds[&node.class];
        let need = signed_milli(resources.milligpu).min(WHOLE_GPU);
        let fitting = (0u16..).zip(&node.free.gpus).filter(|&(gpu, &free)| {
            gpu >= first_gpu && free >= need && gpu_match.accepts(usize::from(gpu))
        });
        if need == 0 {
            // A worker without GPUs has exactly one choice: the empty set.
            return vec![Vec::new()];
        }
        if need < WHOLE_GPU {
            let mut by_kind: BTreeMap<(i32, u16), u16> = BTreeMap::new();
            for (gpu, &free) in fitting {
                by_kind
                    .entry((free, kinds[usize::from(gpu)]))
                    .or_insert(gpu);
            }
            return by_kind.into_values().map(|gpu| vec![gpu]).collect();
        }

        // For whole GPUs, only the number taken of each kind matters.
        let mut count_by_kind: BTreeMap<u16, usize> = BTreeMap::new();
        for (gpu, _) in fitting {
            *count_by_kind.entry(kinds[usize::from(gpu)]).or_default() += 1;
        }
        let available = Vec::from_iter(count_by_kind);
        let devices = resources.devices() as usize;
        let mut combinations = Vec::new();
        collect_combinations(&available, devices, &mut Vec::new(), &mut combinations);
        let class = &self.classes[node.class];
        let pick = |combination: Vec<(u16, usize)>| {
            let mut gpus: Vec<u16> = combination
                .into_iter()
                .flat_map(|(kind, count)| {
                    let accepted = kinds.iter().map(|&other| other == kind).collect();
                    node.free
                        .pick_whole(class, &GpuMatch::Some(accepted), count)
                })
                .collect();
            gpus.sort_unstable();
            gpus
        };
        combinations.into_iter().map(pick).collect()
    }

    /// Assigns one worker and returns the node's previous state, for `undo`.
    fn assign(&mut self, index: usize, group: usize, gpus: &[u16]) -> SearchNode {
        let resources = &self.shape.groups[group].resources;
        let milligpu = resources.milligpu.min(MILLI);
        let before = self.nodes[index].clone();
        let node = &mut self.nodes[index];
        node.free.cpu -= i64::from(resources.millicpu);
        node.free.mem -= signed_bytes(resources.mem_bytes);
        node.free.counted.remove(&resources.counted);
        for &gpu in gpus {
            node.free.gpus[usize::from(gpu)] -= signed_milli(milligpu);
        }
        node.assigned += 1;
        let shares = gpus.iter().map(|&gpu| GpuShare { gpu, milligpu });
        self.assigned[group].push((node.node_index, shares.collect()));
        self.unassigned[group] -= 1;
        self.recount_slots(index);
        before
    }

    fn undo(&mut self, index: usize, group: usize, before: SearchNode) {
        self.assigned[group].pop();
        self.unassigned[group] += 1;
        let after = std::mem::replace(&mut self.nodes[index], before);
        let slots = after.slots.iter().zip(&self.nodes[index].slots);
        for (total, (after, before)) in self.total_slots.iter_mut().zip(slots) {
            *total = *total + u64::from(*before) - u64::from(*after);
        }
    }

    fn recount_slots(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        for (group, slots) in node.slots.iter_mut().enumerate() {
            let resources = &self.shape.groups[group].resources;
            let gpu_match = &self.shape.matches[group][node.class];
            let mut max_workers = self.sizes[group];
            if resources.per_node > 0 {
                let on_node = self.assigned[group]
                    .iter()
                    .filter(|(node_index, _)| *node_index == node.node_index);
                max_workers =
                    max_workers.min(resources.per_node.saturating_sub(on_node.count() as u32));
            }
            let fit = node.free.worker_slots(resources, gpu_match, max_workers);
            self.total_slots[group] = self.total_slots[group] + u64::from(fit) - u64::from(*slots);
            *slots = fit;
        }
    }

    /// Assigns the last group, which is known to fit, to as few nodes as possible.
    fn assign_last_group(&mut self, group: usize) {
        let mut indexes: Vec<usize> = (0..self.nodes.len()).collect();
        indexes.sort_by_key(|&index| {
            let node = &self.nodes[index];
            (Reverse(node.slots[group]), Reverse(node.assigned), index)
        });
        for index in indexes {
            let node = &mut self.nodes[index];
            let count = node.slots[group].min(self.unassigned[group]);
            let mut shares = Vec::with_capacity(count as usize);
            let class = &self.classes[node.class];
            let gpu_match = &self.shape.matches[group][node.class];
            let resources = &self.shape.groups[group].resources;
            let fits = node
                .free
                .assign(class, gpu_match, resources, count, &mut shares);
            if fits {
                self.unassigned[group] -= count;
                let node_index = node.node_index;
                self.assigned[group].extend(shares.into_iter().map(|gpus| (node_index, gpus)));
            }
        }
    }
}

/// Returns the nodes that fit some worker, starting with those that fit the fewest groups. Keeps no more equivalent
/// nodes than there are workers.
fn candidate_nodes(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
) -> Vec<SearchNode> {
    let workers = sizes.iter().fold(0u32, |sum, &n| sum.saturating_add(n));
    // The id of each kind of node, and how many nodes of it have been seen.
    let mut kinds: BTreeMap<NodeSignature, (u32, u32)> = BTreeMap::new();
    let mut nodes: Vec<SearchNode> = Vec::new();
    for (node_index, node) in (0u32..).zip(&capacity.nodes) {
        let class = node.class as usize;
        if !node.is_open(capacity.access, /* needs_port */ true) || !shape.can_use_class(node.class)
        {
            continue;
        }
        let free = NodeFreeResources::for_node(capacity, shape.groups, node_index, mask);
        let slots: Vec<u32> = shape
            .groups
            .iter()
            .zip(shape.matches.iter())
            .zip(sizes)
            .map(|((group, gpu_match), &size)| {
                free.worker_slots(&group.resources, &gpu_match[class], size)
            })
            .collect();
        if slots.iter().all(|&slots| slots == 0) {
            continue;
        }
        let next = u32::try_from(kinds.len()).unwrap_or(u32::MAX);
        let signature = (
            node.class,
            free.cpu,
            free.mem,
            free.gpus.clone(),
            free.counted.clone(),
        );
        let (kind, count) = kinds.entry(signature).or_insert((next, 0));
        *count += 1;
        if *count <= workers {
            nodes.push(SearchNode {
                node_index,
                class,
                kind: *kind,
                free,
                slots,
                assigned: 0,
            });
        }
    }
    nodes.sort_by_cached_key(|node| {
        let fitting_groups = node.slots.iter().filter(|&&slots| slots > 0).count();
        let whole = node.free.gpus.iter().filter(|&&free| free >= WHOLE_GPU);
        (fitting_groups, whole.count(), node.node_index)
    });
    nodes
}

/// Numbers a class's GPUs by the set of groups that can use them. GPUs that fewer groups can use get lower numbers.
fn gpu_kinds(shape: &RequestShape<'_>, class: usize, node_class: &NodeClass) -> Vec<u16> {
    let users_of = |gpu: usize| {
        let accepts = |by_class: &Vec<GpuMatch>| by_class[class].accepts(gpu);
        let by_group: Vec<bool> = shape.matches.iter().map(accepts).collect();
        let count = by_group.iter().filter(|&&is_accepted| is_accepted).count();
        (count, by_group)
    };
    let by_gpu: Vec<(usize, Vec<bool>)> = (0..node_class.spec.gpus.len()).map(users_of).collect();
    let mut distinct: Vec<&(usize, Vec<bool>)> = by_gpu.iter().collect();
    distinct.sort_unstable();
    distinct.dedup();
    let kind_of = |users| distinct.binary_search(&users).unwrap_or(0);
    by_gpu
        .iter()
        .map(|users| u16::try_from(kind_of(users)).unwrap_or(u16::MAX))
        .collect()
}

/// Appends to `out` every way to take `count` GPUs from the (kind, available) pairs in `free`, preferring earlier
/// kinds.
fn collect_combinations(
    free: &[(u16, usize)],
    count: usize,
    taken: &mut Vec<(u16, usize)>,
    out: &mut Vec<Vec<(u16, usize)>>,
) {
    if count == 0 {
        out.push(taken.clone());
        return;
    }
    let Some((&(kind, available), rest)) = free.split_first() else {
        return;
    };
    for n in (1..=available.min(count)).rev() {
        taken.push((kind, n));
        collect_combinations(rest, count - n, taken, out);
        taken.pop();
    }
    collect_combinations(rest, count, taken, out);
}
