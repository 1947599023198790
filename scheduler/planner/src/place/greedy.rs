//! The greedy placement strategies: on one node, below one switch, or anywhere.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_types::{GpuShare, GroupSpec, MILLI, ResourceCounts, TopologyLayer};

use crate::capacity::free::{signed_bytes, signed_milli};
use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::gpu_pick::{self, NodeFreeResources};

/// Maximum number of domains tried per layer before a gang is spread more widely.
const MAX_DOMAINS_TRIED: usize = 8;

/// The layer and id of the topology domain that a search is confined to, if any.
pub(crate) type DomainFilter = Option<(TopologyLayer, u32)>;

/// The node index and GPUs of each worker of one group.
pub(crate) type AssignedWorkers = Vec<(u32, Vec<GpuShare>)>;

/// A node that fits `slots` workers of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CandidateNode {
    pub(crate) slots: u32,
    /// True if the job already has workers on this node.
    touched: bool,
    /// Number of entirely free GPUs.
    whole_gpus: u16,
    node_index: u32,
}

/// A topology domain with enough slots for a group. The smallest is tried first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateDomain {
    nodes_needed: usize,
    slots: u64,
    id: u32,
}

/// The resources that all workers of a job need together.
#[derive(Default)]
struct TotalDemand {
    whole_gpus: u32,
    /// The largest fractional request, in milli-GPUs.
    max_fraction: i32,
    milligpu: u64,
    cpu: i64,
    mem: i64,
    counted: ResourceCounts,
}

impl TotalDemand {
    fn new(groups: &[GroupSpec], sizes: &[u32]) -> Self {
        let mut demand = Self::default();
        for (group, &size) in groups.iter().zip(sizes) {
            let resources = &group.resources;
            if resources.milligpu >= MILLI {
                demand.whole_gpus = demand
                    .whole_gpus
                    .saturating_add(resources.devices().saturating_mul(size));
            } else {
                demand.max_fraction = demand.max_fraction.max(signed_milli(resources.milligpu));
            }
            demand.milligpu += u64::from(resources.milligpu) * u64::from(size);
            demand.cpu += i64::from(resources.millicpu) * i64::from(size);
            let mem = signed_bytes(resources.mem_bytes).saturating_mul(i64::from(size));
            demand.mem = demand.mem.saturating_add(mem);
            demand.counted.add(&resources.counted, size);
        }
        demand
    }
}

/// A placement search for one job. It does not modify the capacity.
pub(crate) struct GreedySearch<'t, 'a> {
    capacity: &'t ClusterCapacity,
    shape: &'t RequestShape<'a>,
    mask: BackfillMask,
    /// Counter of the nodes examined.
    checks: &'t mut u64,
    /// True for a gang, which needs a rendezvous port. A single task can do without one.
    needs_port: bool,
    /// The remaining resources of the nodes that this job already uses.
    touched: BTreeMap<u32, NodeFreeResources>,
}

impl<'t, 'a> GreedySearch<'t, 'a> {
    pub(crate) fn new(
        capacity: &'t ClusterCapacity,
        shape: &'t RequestShape<'a>,
        mask: BackfillMask,
        checks: &'t mut u64,
    ) -> Self {
        Self {
            capacity,
            shape,
            mask,
            checks,
            needs_port: shape.groups.iter().any(|group| group.max_workers > 1)
                || shape.groups.len() > 1,
            touched: BTreeMap::new(),
        }
    }

    /// Orders groups by descending worker size, so that the hardest are placed while most capacity is free.
    fn largest_first(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.shape.groups.len()).collect();
        order.sort_by_key(|&group| {
            let resources = &self.shape.groups[group].resources;
            Reverse((resources.milligpu, resources.millicpu, resources.mem_bytes))
        });
        order
    }

    /// Places all workers on the node with the fewest free GPUs that fits them. A single fractional worker prefers a
    /// GPU that is already in use.
    pub(crate) fn on_one_node(&mut self, sizes: &[u32]) -> Option<Vec<AssignedWorkers>> {
        let demand = TotalDemand::new(self.shape.groups, sizes);
        if let ([group], [1]) = (self.shape.groups, sizes)
            && (1..MILLI).contains(&group.resources.milligpu)
            && let Some(node_index) =
                self.fullest_shared_node(signed_milli(group.resources.milligpu), &demand)
        {
            return self.assign_groups(node_index, sizes, &self.largest_first());
        }

        let needed_gpus = u16::try_from(demand.whole_gpus).ok()?;
        let order = self.largest_first();
        // Each class lists its nodes in the order of this key, so the first fit in a class is its best.
        let mut best: Option<((u16, u32), Vec<AssignedWorkers>)> = None;
        for class in (0u32..).take(self.capacity.classes.len()) {
            if !self.shape.suits_all_groups(class) {
                continue;
            }
            let free = self.capacity.free_for(class, self.mask);
            for (free_gpus, node_index) in free.nodes_with(class, needed_gpus, demand.max_fraction)
            {
                let key = (free_gpus, node_index);
                if best.as_ref().is_some_and(|(best_key, _)| *best_key <= key) {
                    break;
                }
                *self.checks += 1;
                if !self.node_may_fit(node_index, &demand) {
                    continue;
                }
                if let Some(assigned) = self.assign_groups(node_index, sizes, &order) {
                    best = Some((key, assigned));
                    break;
                }
            }
        }
        best.map(|(_, assigned)| assigned)
    }

    /// For a job of one worker, returns the node with the fullest partly used GPU that still fits `need` milli-GPUs.
    fn fullest_shared_node(&mut self, need: i32, demand: &TotalDemand) -> Option<u32> {
        let mut best: Option<(i32, u32)> = None;
        for class in (0u32..).take(self.capacity.classes.len()) {
            let gpu_match = &self.shape.matches[0][class as usize];
            if *gpu_match == GpuMatch::No {
                continue;
            }
            let free = self.capacity.free_for(class, self.mask);
            for &(milligpu, node_index, gpu) in
                free.partial_gpus[class as usize].range((need, 0, 0)..)
            {
                *self.checks += 1;
                if gpu_match.accepts(usize::from(gpu)) && self.node_may_fit(node_index, demand) {
                    let found = (milligpu, node_index);
                    best = Some(best.map_or(found, |best| best.min(found)));
                    break;
                }
            }
        }
        best.map(|(_, node_index)| node_index)
    }

    /// A quick test that ignores which of the node's GPUs are free.
    fn node_may_fit(&self, node_index: u32, demand: &TotalDemand) -> bool {
        let node = &self.capacity.nodes[node_index as usize];
        let amounts = &self.capacity.free_for(node.class, self.mask).amounts;
        node.is_open(self.capacity.access, self.needs_port)
            && amounts.cpu[node_index as usize] >= demand.cpu
            && amounts.mem[node_index as usize] >= demand.mem
            && amounts.counted_fit(node_index, node, &demand.counted) > 0
            && u64::from(node.gpu_count) * u64::from(MILLI) >= demand.milligpu
    }

    /// Assigns all workers to one node, or returns `None`.
    fn assign_groups(
        &self,
        node_index: u32,
        sizes: &[u32],
        order: &[usize],
    ) -> Option<Vec<AssignedWorkers>> {
        let class_id = self.capacity.nodes[node_index as usize].class as usize;
        let class = &self.capacity.classes[class_id];
        let mut free =
            NodeFreeResources::for_node(self.capacity, self.shape.groups, node_index, self.mask);
        let mut assigned: Vec<AssignedWorkers> = vec![Vec::new(); sizes.len()];
        for &group in order {
            let resources = &self.shape.groups[group].resources;
            let gpu_match = &self.shape.matches[group][class_id];
            let mut shares = Vec::with_capacity(sizes[group] as usize);
            if !free.assign(class, gpu_match, resources, sizes[group], &mut shares) {
                return None;
            }
            assigned[group] = shares.into_iter().map(|gpus| (node_index, gpus)).collect();
        }
        Some(assigned)
    }

    /// Places the job within one domain of the lowest possible layer.
    pub(crate) fn below_one_switch(
        &mut self,
        sizes: &[u32],
        max_layer: Option<TopologyLayer>,
    ) -> Option<(Vec<AssignedWorkers>, TopologyLayer)> {
        let domains = &*self.capacity.domains;
        let is_near = |layer: &TopologyLayer| max_layer.is_none_or(|max_layer| *layer <= max_layer);
        let mut layers = domains.layers().filter(is_near).peekable();
        // Without an eligible layer, skip the search for candidates.
        layers.peek()?;
        let largest_group = *self.largest_first().first()?;
        let candidates = self.candidates(largest_group, None, sizes[largest_group]);
        if total_slots(&candidates) < u64::from(sizes[largest_group]) {
            return None;
        }
        layers.find_map(|layer| Some((self.in_one_domain(layer, &candidates, sizes)?, layer)))
    }

    /// Places the job within one domain of `layer`. Prefers the domain that needs the fewest nodes for the largest
    /// workers, whose `candidates` are given, and then the one with the fewest spare slots.
    fn in_one_domain(
        &mut self,
        layer: TopologyLayer,
        candidates: &[CandidateNode],
        sizes: &[u32],
    ) -> Option<Vec<AssignedWorkers>> {
        let largest_group = *self.largest_first().first()?;
        let mut by_domain: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for candidate in candidates {
            if let Some(domain) = self.capacity.domains.domain_id(layer, candidate.node_index) {
                by_domain.entry(domain).or_default().push(candidate.slots);
            }
        }
        let mut domains = Vec::new();
        for (domain, mut slots) in by_domain {
            let total: u64 = slots.iter().map(|&n| u64::from(n)).sum();
            if total < u64::from(sizes[largest_group]) {
                continue;
            }
            domains.push(CandidateDomain {
                nodes_needed: nodes_needed(&mut slots, sizes[largest_group]),
                slots: total,
                id: domain,
            });
        }
        domains.sort_unstable();
        domains
            .iter()
            .take(MAX_DOMAINS_TRIED)
            .find_map(|domain| self.spread(sizes, Some((layer, domain.id))))
    }

    /// Places the job on as few nodes as possible.
    pub(crate) fn spread(
        &mut self,
        sizes: &[u32],
        within: DomainFilter,
    ) -> Option<Vec<AssignedWorkers>> {
        self.spread_in_order(&self.largest_first(), sizes, within)
    }

    /// Orders groups by ascending number of candidate nodes, then largest workers first. Returns `None` if a group does
    /// not fit even alone.
    pub(crate) fn scarcest_first(&mut self, sizes: &[u32]) -> Option<Vec<usize>> {
        self.touched.clear();
        let mut order = self.largest_first();
        let mut node_counts = vec![0; sizes.len()];
        for &group in &order {
            let candidates = self.candidates(group, None, sizes[group]);
            if total_slots(&candidates) < u64::from(sizes[group]) {
                return None;
            }
            node_counts[group] = candidates.len();
        }
        order.sort_by_key(|&group| node_counts[group]);
        Some(order)
    }

    /// Places the groups in the given order, each on as few nodes as possible.
    pub(crate) fn spread_in_order(
        &mut self,
        order: &[usize],
        sizes: &[u32],
        within: DomainFilter,
    ) -> Option<Vec<AssignedWorkers>> {
        self.touched.clear();
        let mut assigned: Vec<AssignedWorkers> = vec![Vec::new(); sizes.len()];
        for &group in order {
            assigned[group] = self.spread_group(group, sizes[group], within)?;
        }
        Some(assigned)
    }

    fn spread_group(
        &mut self,
        group: usize,
        size: u32,
        within: DomainFilter,
    ) -> Option<AssignedWorkers> {
        let mut candidates = self.candidates(group, within, size);
        if total_slots(&candidates) < u64::from(size) {
            return None;
        }
        candidates.sort_unstable_by_key(|node| {
            (
                Reverse(node.slots),
                !node.touched,
                node.whole_gpus,
                node.node_index,
            )
        });

        // Fill the largest nodes until one node can take all remaining workers, then use the tightest such node.
        let mut workers = AssignedWorkers::with_capacity(size as usize);
        let mut remaining = size;
        let mut largest = candidates.iter();
        while remaining > 0 {
            let rest = largest.as_slice();
            let enough = rest.partition_point(|node| node.slots >= remaining);
            let tightest = rest[..enough]
                .iter()
                .min_by_key(|node| (node.slots, !node.touched, node.whole_gpus, node.node_index));
            let candidate = tightest.or_else(|| largest.next())?;
            let count = candidate.slots.min(remaining);
            self.assign_workers(candidate.node_index, group, count, &mut workers)?;
            remaining -= count;
        }
        Some(workers)
    }

    fn assign_workers(
        &mut self,
        node_index: u32,
        group: usize,
        count: u32,
        workers: &mut AssignedWorkers,
    ) -> Option<()> {
        let class_id = self.capacity.nodes[node_index as usize].class as usize;
        let class = &self.capacity.classes[class_id];
        let mut free = self.touched.remove(&node_index).unwrap_or_else(|| {
            NodeFreeResources::for_node(self.capacity, self.shape.groups, node_index, self.mask)
        });
        let mut shares = Vec::with_capacity(count as usize);
        let resources = &self.shape.groups[group].resources;
        let gpu_match = &self.shape.matches[group][class_id];
        let fits = free.assign(class, gpu_match, resources, count, &mut shares);
        // A group visits each node once, so only other groups need what is left.
        if self.shape.groups.len() > 1 {
            self.touched.insert(node_index, free);
        }
        workers.extend(shares.into_iter().map(|gpus| (node_index, gpus)));
        fits.then_some(())
    }

    /// Returns the nodes that fit at least one worker of a group.
    pub(crate) fn candidates(
        &mut self,
        group: usize,
        within: DomainFilter,
        max_workers: u32,
    ) -> Vec<CandidateNode> {
        let resources = &self.shape.groups[group].resources;
        let (needed_gpus, share) = if resources.milligpu >= MILLI {
            (resources.devices(), 0)
        } else {
            (0, signed_milli(resources.milligpu))
        };
        let Ok(needed_gpus) = u16::try_from(needed_gpus) else {
            return Vec::new();
        };
        let mut candidates = Vec::new();
        for class in (0u32..).take(self.capacity.classes.len()) {
            let gpu_match = &self.shape.matches[group][class as usize];
            if *gpu_match == GpuMatch::No {
                continue;
            }
            let free = self.capacity.free_for(class, self.mask);
            for (whole_gpus, node_index) in free.nodes_with(class, needed_gpus, share) {
                *self.checks += 1;
                let node = &self.capacity.nodes[node_index as usize];
                let is_near = within.is_none_or(|(layer, domain)| {
                    self.capacity.domains.domain_id(layer, node_index) == Some(domain)
                });
                if !node.is_open(self.capacity.access, self.needs_port) || !is_near {
                    continue;
                }
                let touched = self.touched.get(&node_index);
                let slots = match touched {
                    Some(free) => free.worker_slots(resources, gpu_match, max_workers),
                    None => {
                        let gpus = &free.amounts.gpus[node.gpu_range()];
                        let cpu = free.amounts.cpu[node_index as usize];
                        let mem = free.amounts.mem[node_index as usize];
                        let counted = &resources.counted;
                        let max_workers =
                            max_workers.min(free.amounts.counted_fit(node_index, node, counted));
                        gpu_pick::worker_slots(gpus, cpu, mem, resources, gpu_match, max_workers)
                    }
                };
                if slots > 0 {
                    candidates.push(CandidateNode {
                        slots,
                        touched: touched.is_some(),
                        whole_gpus,
                        node_index,
                    });
                }
            }
        }
        candidates
    }
}

/// Returns how many nodes `workers` need if those with the most `slots` are filled first.
fn nodes_needed(slots: &mut [u32], mut workers: u32) -> usize {
    slots.sort_unstable_by_key(|&count| Reverse(count));
    let mut nodes = 0;
    while workers > 0 && nodes < slots.len() {
        workers = workers.saturating_sub(slots[nodes]);
        nodes += 1;
    }
    nodes
}

fn total_slots(candidates: &[CandidateNode]) -> u64 {
    candidates
        .iter()
        .map(|candidate| u64::from(candidate.slots))
        .sum()
}
