//! Splits nodes into the equal-sized virtual nodes that Pollux expects, and maps allocations back to real GPUs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_policy::fleet::{GpuFleet, GpuPlacement, HostResources, ManagedJob};
use berth_types::{JobId, NodeId};

use super::problem::AllocationMatrix;
use crate::proposals::min_gpus;

#[derive(Clone, Copy, Debug)]
struct VirtualNode {
    /// Index into [`GpuFleet::kinds`].
    kind: usize,
    node: NodeId,
    gpus: u8,
}

fn held_gpus<'j>(job: &'j ManagedJob<'_>) -> &'j [(NodeId, u16)] {
    match &job.allocation {
        Some(allocation) => &allocation.gpus,
        None => &[],
    }
}

#[derive(Debug)]
pub(super) struct VirtualNodes {
    vnodes: Vec<VirtualNode>,
    gpus_by_kind: Vec<u32>,
}

impl VirtualNodes {
    /// Splits every node to the size of the smallest one, leaving out the GPUs of pinned jobs.
    pub(super) fn new(fleet: &GpuFleet<'_>) -> Self {
        let node_sizes = fleet.kinds.iter().map(|kind| kind.gpus_per_node);
        let size = node_sizes.min().unwrap_or(1).max(1);
        let mut pinned: BTreeMap<NodeId, u32> = BTreeMap::new();
        for job in fleet.jobs.iter().filter(|job| job.pinned) {
            for (node, _) in held_gpus(job) {
                *pinned.entry(*node).or_default() += 1;
            }
        }

        let mut vnodes = Vec::new();
        for (index, kind) in fleet.kinds.iter().enumerate() {
            for node in &kind.nodes {
                let pinned = pinned.get(&node.node).copied().unwrap_or(0);
                let mut remaining = (node.gpus.len() as u32).saturating_sub(pinned);
                for _ in 0..kind.gpus_per_node.div_ceil(size) {
                    let gpus = remaining.min(size);
                    remaining -= gpus;
                    vnodes.push(VirtualNode {
                        kind: index,
                        node: node.node,
                        gpus: u8::try_from(gpus).unwrap_or(u8::MAX),
                    });
                }
            }
        }
        Self {
            vnodes,
            gpus_by_kind: fleet.kinds.iter().map(|kind| kind.gpus()).collect(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.vnodes.len()
    }

    pub(super) fn capacities(&self) -> Vec<u8> {
        self.vnodes.iter().map(|vnode| vnode.gpus).collect()
    }

    /// Returns a job's current GPUs per virtual node. Reuses its row in `allocations` if that still matches, since the
    /// search would count another split of the same node as a restart.
    pub(super) fn current_row(
        &self,
        job: &ManagedJob<'_>,
        allocations: &BTreeMap<JobId, AllocationMatrix>,
    ) -> AllocationMatrix {
        let mut counts: BTreeMap<NodeId, u8> = BTreeMap::new();
        for (node, _) in held_gpus(job) {
            *counts.entry(*node).or_default() += 1;
        }
        if let Some(row) = allocations.get(&job.job.id)
            && row.len() == self.vnodes.len()
            && self.by_node(row) == counts
        {
            return row.clone();
        }
        let mut row = vec![0; self.vnodes.len()];
        for (vnode, count) in self.vnodes.iter().zip(&mut row) {
            if let Some(remaining) = counts.get_mut(&vnode.node) {
                *count = vnode.gpus.min(*remaining);
                *remaining -= *count;
            }
        }
        row
    }

    fn by_node(&self, row: &[u8]) -> BTreeMap<NodeId, u8> {
        let mut counts = BTreeMap::new();
        for (vnode, count) in self.vnodes.iter().zip(row).filter(|(_, count)| **count > 0) {
            *counts.entry(vnode.node).or_default() += count;
        }
        counts
    }

    /// Keeps only the GPUs of the commonest suitable kind in `row`. Ties go to the scarcer kind.
    pub(super) fn keep_commonest(
        &self,
        row: &mut [u8],
        fleet: &GpuFleet<'_>,
        job: &ManagedJob<'_>,
    ) {
        let mut counts = vec![0u32; self.gpus_by_kind.len()];
        for (vnode, count) in self.vnodes.iter().zip(row.iter()) {
            counts[vnode.kind] += u32::from(*count);
        }
        let rank = |&kind: &usize| (counts[kind], Reverse(self.gpus_by_kind[kind]), kind);
        let kept = (0..counts.len())
            .filter(|kind| job.suits(&fleet.kinds[*kind]))
            .max_by_key(rank);
        for (vnode, count) in self.vnodes.iter().zip(row.iter_mut()) {
            if Some(vnode.kind) != kept || !job.may_use(vnode.node) {
                *count = 0;
            }
        }
    }

    /// Turns rows into concrete GPUs, as far as CPUs and memory allow. Jobs keep their current GPUs on the nodes where
    /// they stay. A job that falls below its minimum size gets nothing.
    pub(super) fn place(
        &self,
        fleet: &GpuFleet<'_>,
        allocations: &BTreeMap<JobId, AllocationMatrix>,
    ) -> BTreeMap<JobId, GpuPlacement> {
        let nodes = || fleet.kinds.iter().flat_map(|kind| &kind.nodes);
        let mut free: BTreeMap<NodeId, Vec<u16>> =
            nodes().map(|node| (node.node, node.gpus.clone())).collect();
        let mut take = |node: NodeId, gpu: u16| {
            let free = free.get_mut(&node)?;
            let index = free.iter().position(|other| *other == gpu)?;
            Some((node, free.remove(index)))
        };
        let mut host: BTreeMap<NodeId, HostResources> =
            nodes().map(|node| (node.node, node.host)).collect();
        // Takes the CPUs and memory of up to `gpus` workers, and returns how many fit.
        let mut reserve_host = |node: NodeId, gpus: usize, needed: &HostResources| {
            let host = host.entry(node).or_default();
            let gpus = gpus.min(host.fit_count(needed));
            for _ in 0..gpus {
                *host = host.minus(*needed);
            }
            gpus
        };

        // First, all jobs keep the GPUs that they still need.
        for job in fleet.jobs.iter().filter(|job| job.pinned) {
            for (node, gpu) in held_gpus(job) {
                take(*node, *gpu);
                reserve_host(*node, 1, &job.worker_request());
            }
        }
        let mut partial = Vec::new();
        for job in fleet.jobs.iter().filter(|job| !job.pinned) {
            let Some(row) = allocations.get(&job.job.id) else {
                continue;
            };
            let mut missing = self.by_node(row);
            let mut gpus = Vec::new();
            for (node, gpu) in held_gpus(job) {
                if let Some(remaining) = missing.get_mut(node)
                    && *remaining > 0
                {
                    *remaining -= 1;
                    gpus.extend(take(*node, *gpu));
                    reserve_host(*node, 1, &job.worker_request());
                }
            }
            partial.push((job, missing, gpus));
        }

        // Then they get their missing GPUs from those left free.
        let mut placements = BTreeMap::new();
        for (job, missing, mut gpus) in partial {
            for (node, count) in missing {
                if let Some(on_node) = free.get_mut(&node) {
                    let available = usize::from(count).min(on_node.len());
                    let granted = reserve_host(node, available, &job.worker_request());
                    gpus.extend(on_node.drain(..granted).map(|gpu| (node, gpu)));
                }
            }
            if gpus.len() >= min_gpus(job) as usize {
                gpus.sort_unstable();
                placements.insert(job.job.id, GpuPlacement(gpus));
            }
        }
        placements
    }
}
