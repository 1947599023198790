//! Places all jobs at once, largest first, leaving jobs where they are if possible.
//!
//! Powers of two up to a node, and whole nodes above that, always fit if their sum does: in order of decreasing size,
//! each node's remainder is a multiple of the current size. Other sizes are split across nodes where necessary.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_types::{GpuShare, JobId, MILLI, NodeId, Rank, TaskPlacement};

use super::host::HostResources;
use super::inventory::{GpuFleet, GpuKind, ManagedJob};
use super::irregular::IrregularPlacement;

/// The kind and number of GPUs that a job is to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetAllocation {
    /// Index into `GpuFleet::kinds`.
    pub kind: usize,
    pub gpus: u32,
}

/// How to choose GPUs for jobs that start or move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStrategy {
    /// Uses as few nodes, and displaces as few jobs, as possible.
    Packed,
    /// Takes the first free GPUs in node order.
    FirstFit,
}

/// The GPUs chosen for a job, sorted by node and index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuPlacement(pub Vec<(NodeId, u16)>);

impl GpuPlacement {
    /// Returns one task per GPU.
    pub fn task_placements(&self) -> Vec<TaskPlacement> {
        let ranked = self.0.iter().zip(0u32..);
        let task = |((node, gpu), rank): (&(NodeId, u16), u32)| TaskPlacement {
            rank: Rank(rank),
            group: 0,
            node: *node,
            gpus: vec![GpuShare {
                gpu: *gpu,
                milligpu: MILLI,
            }],
            slice_milligpu: 0,
        };
        ranked.map(task).collect()
    }
}

/// Chooses GPUs for each pair of job index and target. Jobs that turn out not to fit are omitted.
pub fn place_jobs(
    fleet: &GpuFleet<'_>,
    targets: &[(usize, TargetAllocation)],
    strategy: PlacementStrategy,
) -> BTreeMap<JobId, GpuPlacement> {
    let mut placements = BTreeMap::new();
    let irregular = fleet.place_irregular(targets);
    let targets = fleet.plain_gang_targets(&irregular, targets);
    for (index, kind) in fleet.kinds.iter().enumerate() {
        let mut capacity = KindCapacity::new(kind);
        let on_kind = targets.iter().filter(|(_, target)| target.kind == index);
        let mut order: Vec<(&ManagedJob<'_>, u32)> = on_kind
            .map(|&(job, target)| (&fleet.jobs[job], target.gpus))
            .collect();
        let keeps = |job: &ManagedJob<'_>, gpus: u32| job.kind_and_gpus() == Some((index, gpus));
        for (job, gpus) in &order {
            if keeps(job, *gpus) {
                capacity.claim(job);
            }
        }
        for placement in irregular.values() {
            capacity.take_irregular(placement);
        }

        // Pinned jobs go first, as they cannot move, then jobs that select nodes, then larger jobs. Among equals, jobs
        // that can stay go first. Those that select nodes and can stay also precede larger ones that change.
        order.sort_by_key(|(job, gpus)| {
            let flexibility = (!job.pinned, job.allowed_nodes.is_none());
            let changes_on_selected_nodes = job.allowed_nodes.is_some() && !keeps(job, *gpus);
            (
                flexibility,
                changes_on_selected_nodes,
                Reverse(*gpus),
                !keeps(job, *gpus),
            )
        });
        for (job, gpus) in order {
            let stays = keeps(job, gpus) && capacity.can_stay(job);
            capacity.drop_claims(job);
            let found = if stays {
                Some(job.held_gpus().to_vec())
            } else {
                match strategy {
                    PlacementStrategy::Packed => capacity.best_fit(kind, gpus, job),
                    PlacementStrategy::FirstFit => capacity.first_fit(gpus, job),
                }
            };
            let mut found = match (found, &job.allocation) {
                (Some(found), _) => found,
                // A job that cannot be placed at its new size keeps its GPUs.
                (None, Some(current)) if capacity.can_stay(job) => current.gpus.clone(),
                (None, _) => continue,
            };
            found.sort_unstable();
            capacity.take(&found, job.worker_request());
            placements.insert(job.job.id, GpuPlacement(found));
        }
    }
    for (job, placement) in irregular {
        placements.insert(fleet.jobs[job].job.id, GpuPlacement(placement.gpus));
    }
    placements
}

/// The remaining capacity of one GPU kind during placement.
struct KindCapacity {
    /// GPUs that no job has been placed on yet, including claimed ones.
    free: BTreeMap<NodeId, BTreeSet<u16>>,
    /// GPUs that their jobs would prefer to keep, with the CPUs and memory of the worker on each.
    claimed: BTreeMap<(NodeId, u16), (JobId, HostResources)>,
    /// CPUs and memory that are neither taken nor claimed.
    host: BTreeMap<NodeId, HostResources>,
    /// Nodes with free GPUs, ordered by their count in `unclaimed`.
    by_unclaimed: BTreeSet<(usize, NodeId)>,
    /// The number of each node's free GPUs that no job has claimed.
    unclaimed: BTreeMap<NodeId, usize>,
    /// Nodes whose entries in `by_unclaimed` and `unclaimed` are stale.
    dirty: Vec<NodeId>,
}

impl KindCapacity {
    fn new(kind: &GpuKind) -> Self {
        let nodes = || kind.nodes.iter();
        Self {
            free: nodes()
                .map(|node| (node.node, node.gpus.iter().copied().collect()))
                .collect(),
            claimed: BTreeMap::new(),
            by_unclaimed: BTreeSet::new(),
            unclaimed: BTreeMap::new(),
            dirty: nodes().map(|node| node.node).collect(),
            host: nodes().map(|node| (node.node, node.host)).collect(),
        }
    }

    /// Marks the job's current GPUs, so that other jobs take them only as a last resort.
    fn claim(&mut self, job: &ManagedJob<'_>) {
        let needed = job.worker_request();
        for &(node, gpu) in job.held_gpus() {
            self.claimed.insert((node, gpu), (job.job.id, needed));
            self.update_host(node, |host| host.minus(needed));
        }
    }

    fn drop_claims(&mut self, job: &ManagedJob<'_>) {
        for &(node, gpu) in job.held_gpus() {
            if let Some(&(claimer, _)) = self.claimed.get(&(node, gpu))
                && claimer == job.job.id
            {
                self.drop_claim(node, gpu);
            }
        }
    }

    fn drop_claim(&mut self, node: NodeId, gpu: u16) {
        if let Some((_, needed)) = self.claimed.remove(&(node, gpu)) {
            self.update_host(node, |host| host.plus(needed));
        }
    }

    fn update_host(&mut self, node: NodeId, update: impl Fn(HostResources) -> HostResources) {
        self.dirty.push(node);
        if let Some(host) = self.host.get_mut(&node) {
            *host = update(*host);
        }
    }

    fn reindex(&mut self) {
        for node in self.dirty.drain(..).collect::<BTreeSet<_>>() {
            if let Some(before) = self.unclaimed.remove(&node) {
                self.by_unclaimed.remove(&(before, node));
            }
            if let Some(free) = self.free.get(&node).filter(|free| !free.is_empty()) {
                let unclaimed = free
                    .iter()
                    .filter(|gpu| !self.claimed.contains_key(&(node, **gpu)))
                    .count();
                self.unclaimed.insert(node, unclaimed);
                self.by_unclaimed.insert((unclaimed, node));
            }
        }
    }

    fn can_stay(&self, job: &ManagedJob<'_>) -> bool {
        job.held_gpus()
            .iter()
            .all(|(node, gpu)| self.free.get(node).is_some_and(|free| free.contains(gpu)))
    }

    fn take(&mut self, gpus: &[(NodeId, u16)], needed: HostResources) {
        for (node, gpu) in gpus {
            self.drop_claim(*node, *gpu);
            self.update_host(*node, |host| host.minus(needed));
            if let Some(free) = self.free.get_mut(node) {
                free.remove(gpu);
            }
        }
    }

    /// Returns the GPUs of `node` that workers of size `needed` can use at once, unclaimed ones first.
    fn usable_gpus(&self, node: NodeId, free: &BTreeSet<u16>, needed: &HostResources) -> Vec<u16> {
        let claim = |gpu: &u16| self.claimed.get(&(node, *gpu)).map(|(_, needed)| *needed);
        let mut gpus: Vec<(Option<HostResources>, u16)> =
            free.iter().map(|gpu| (claim(gpu), *gpu)).collect();
        gpus.sort_by_key(|(claim, gpu)| (claim.is_some(), *gpu));
        let mut host = self.host.get(&node).copied().unwrap_or_default();
        let mut usable = Vec::with_capacity(gpus.len());
        for (claim, gpu) in gpus {
            // Overriding a claim also frees the CPUs and memory of its worker.
            let available = host.plus(claim.unwrap_or_default());
            if available.fit_count(needed) > 0 {
                host = available.minus(*needed);
                usable.push(gpu);
            }
        }
        usable
    }

    /// Counts the `usable_gpus`, without listing them unless CPUs or memory are short.
    fn usable_count(&self, node: NodeId, free: &BTreeSet<u16>, needed: &HostResources) -> usize {
        let host = self.host.get(&node).copied().unwrap_or_default();
        if host.fit_count(needed) >= free.len() {
            return free.len();
        }
        self.usable_gpus(node, free, needed).len()
    }

    fn first_fit(&self, gpus: u32, job: &ManagedJob<'_>) -> Option<Vec<(NodeId, u16)>> {
        let free = self
            .free
            .iter()
            .filter(|(node, _)| job.may_use(**node))
            .flat_map(|(node, free)| free.iter().map(|gpu| (*node, *gpu)));
        let found: Vec<(NodeId, u16)> = free.take(gpus as usize).collect();
        (found.len() == gpus as usize).then_some(found)
    }

    fn take_irregular(&mut self, placement: &IrregularPlacement) {
        // An irregular job needs its CPUs and memory per task, not per GPU.
        self.take(&placement.gpus, HostResources::default());
        for (node, needed) in &placement.hosts {
            self.update_host(*node, |host| host.minus(*needed));
        }
    }

    /// Places `gpus` workers in chunks of up to one node each.
    fn best_fit(
        &mut self,
        kind: &GpuKind,
        gpus: u32,
        job: &ManagedJob<'_>,
    ) -> Option<Vec<(NodeId, u16)>> {
        self.reindex();
        let per_node = kind.gpus_per_node.max(1);
        let needed = job.worker_request();
        let mut found = Vec::with_capacity(gpus as usize);
        // Nodes that the job has already been given, or may not use.
        let mut excluded: BTreeSet<NodeId> = BTreeSet::new();
        if let Some(nodes) = &job.allowed_nodes {
            excluded.extend(self.free.keys().filter(|node| !nodes.contains(node)));
        }
        let mut remaining = gpus;
        while remaining > 0 {
            let count = remaining.min(per_node) as usize;
            // Prefer a node that fits the whole chunk. Odd sizes fall back to the emptiest node.
            let (node, free) = self
                .tightest_node(count, &excluded, &needed)
                .or_else(|| self.emptiest_node(&excluded, &needed))?;
            excluded.insert(node);
            let mut usable = self.usable_gpus(node, free, &needed);
            usable.truncate(count);
            remaining -= usable.len() as u32;
            found.extend(usable.into_iter().map(|gpu| (node, gpu)));
        }
        Some(found)
    }

    /// Returns the node that fits `count` workers while overriding the fewest claims, and then with the least left
    /// over.
    fn tightest_node(
        &self,
        count: usize,
        excluded: &BTreeSet<NodeId>,
        needed: &HostResources,
    ) -> Option<(NodeId, &BTreeSet<u16>)> {
        let range_start = |unclaimed: usize| (unclaimed, NodeId(0));
        let with_claims = (0..count).rev().flat_map(|unclaimed| {
            self.by_unclaimed
                .range(range_start(unclaimed)..range_start(unclaimed + 1))
        });
        let mut nodes = self
            .by_unclaimed
            .range(range_start(count)..)
            .chain(with_claims)
            .map(|(_, node)| (*node, &self.free[node]));
        nodes.find(|(node, free)| {
            free.len() >= count
                && !excluded.contains(node)
                && self.usable_count(*node, free, needed) >= count
        })
    }

    fn emptiest_node(
        &self,
        excluded: &BTreeSet<NodeId>,
        needed: &HostResources,
    ) -> Option<(NodeId, &BTreeSet<u16>)> {
        let (usable, node, free) = self
            .free
            .iter()
            .filter(|(node, free)| !free.is_empty() && !excluded.contains(node))
            .map(|(node, free)| (self.usable_count(*node, free, needed), *node, free))
            .max_by_key(|(usable, node, _)| (*usable, Reverse(*node)))?;
        (usable > 0).then_some((node, free))
    }
}
