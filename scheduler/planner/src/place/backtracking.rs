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

use berth_types::{GpuShare, MILLI};

use crate::capacity::class::NodeClass;
use crate::capacity::free::{WHOLE_GPU, signed_bytes, signed_milli};
use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::gpu_pick::NodeFreeResources;
use crate::place::greedy::AssignedWorkers;

/// Maximum number of assignments tried. At about 300 ns each, a failed search costs at most about 3 ms.
const MAX_STEPS: u64 = 10_000;

/// Maximum search depth: the workers of all groups but the last. Larger jobs skip the search.
const MAX_WORKERS: u32 = 256;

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
type NodeSignature = (u32, i64, i64, Vec<i32>, berth_types::ResourceCounts);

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
    let all_but_last = search.order.split_last()?.1.iter();
    let depth = all_but_last.fold(0u32, |sum, &group| sum.saturating_add(sizes[group]));
    if depth > MAX_WORKERS || search.is_infeasible() || search.lacks_gpus() {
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
        let gpu_kinds = nodes
            .iter()
            .map(|node| node.class)
            .collect::<BTreeSet<usize>>()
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
        let free = || self.nodes.iter().flat_map(|node| &node.free.gpus);
        let wholly_free = free().filter(|&&free| free >= WHOLE_GPU).count();
        let free: i64 = free().map(|&free| i64::from(free.max(0))).sum();
        free < milligpu || i64::try_from(wholly_free).unwrap_or(i64::MAX) < whole
    }

    /// Assigns the remaining workers of the groups from `position` in `order` on. Returns false and changes nothing on
    /// failure.
    fn assign_from(&mut self, position: usize, start: SearchPosition) -> bool {
        let Some(&group) = self.order.get(position) else {
            return true;
        };
        if position + 1 == self.order.len() {
            self.assign_last_group(group);
            return true;
        }
        if self.unassigned[group] == 0 {
            return self.assign_from(position + 1, SearchPosition::default());
        }
        let mut kinds = BTreeSet::new();
        for index in start.node..self.nodes.len() {
            let node = &self.nodes[index];
            let is_duplicate = node.assigned == 0 && !kinds.insert(node.kind);
            if is_duplicate || node.slots[group] == 0 {
                continue;
            }
            let first_gpu = if index == start.node { start.gpu } else { 0 };
            for gpus in self.gpu_choices(index, group, first_gpu) {
                if self.steps >= MAX_STEPS {
                    return false;
                }
                self.steps += 1;
                let gpu = if self.is_fractional(group) {
                    gpus[0]
                } else {
                    0
                };
                let before = self.assign(index, group, &gpus);
                if !self.is_infeasible()
                    && self.assign_from(position, SearchPosition { node: index, gpu })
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

    /// Returns the non-equivalent GPU sets that a worker could get on a node, fullest or least versatile first.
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
        let mut free: BTreeMap<u16, usize> = BTreeMap::new();
        for (gpu, _) in fitting {
            *free.entry(kinds[usize::from(gpu)]).or_default() += 1;
        }
        let free: Vec<(u16, usize)> = free.into_iter().collect();
        let class = &self.classes[node.class];
        let mut combinations = Vec::new();
        collect_combinations(
            &free,
            resources.devices() as usize,
            &mut Vec::new(),
            &mut combinations,
        );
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
            if node
                .free
                .assign(class, gpu_match, resources, count, &mut shares)
            {
                self.unassigned[group] -= count;
                let node_index = node.node_index;
                self.assigned[group].extend(shares.into_iter().map(|gpus| (node_index, gpus)));
            }
        }
    }
}

/// Returns the nodes that fit some worker, least versatile first. Keeps no more equivalent nodes than there are
/// workers.
fn candidate_nodes(
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    sizes: &[u32],
    mask: BackfillMask,
) -> Vec<SearchNode> {
    let workers = sizes.iter().fold(0u32, |sum, &n| sum.saturating_add(n));
    let mut kinds: BTreeMap<NodeSignature, (u32, u32)> = BTreeMap::new();
    let mut nodes: Vec<SearchNode> = Vec::new();
    for (node_index, node) in (0u32..).zip(&capacity.nodes) {
        let class = node.class as usize;
        if !node.is_open(capacity.access, true)
            || shape.matches.iter().all(|m| m[class] == GpuMatch::No)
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
        let useful = node.slots.iter().filter(|&&slots| slots > 0).count();
        let whole = node.free.gpus.iter().filter(|&&free| free >= WHOLE_GPU);
        (useful, whole.count(), node.node_index)
    });
    nodes
}

/// Numbers a class's GPUs by the set of groups that can use them. GPUs that fewer groups can use get lower numbers.
fn gpu_kinds(shape: &RequestShape<'_>, class: usize, node_class: &NodeClass) -> Vec<u16> {
    let accepted = |gpu: usize| -> (usize, Vec<bool>) {
        let uses = |gpu_match: &Vec<GpuMatch>| gpu_match[class].accepts(gpu);
        let accepted: Vec<bool> = shape.matches.iter().map(uses).collect();
        (
            accepted.iter().filter(|&&is_accepted| is_accepted).count(),
            accepted,
        )
    };
    let by_gpu: Vec<(usize, Vec<bool>)> = (0..node_class.spec.gpus.len()).map(accepted).collect();
    let mut distinct: Vec<&(usize, Vec<bool>)> = by_gpu.iter().collect();
    distinct.sort_unstable();
    distinct.dedup();
    let kind_of = |accepted| distinct.binary_search(&accepted).unwrap_or(0);
    by_gpu
        .iter()
        .map(|accepted| u16::try_from(kind_of(accepted)).unwrap_or(u16::MAX))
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
    for n in (0..=available.min(count)).rev() {
        if n > 0 {
            taken.push((kind, n));
        }
        collect_combinations(rest, count - n, taken, out);
        if n > 0 {
            taken.pop();
        }
    }
}
