//! Splits nodes into the equal-sized virtual nodes that Pollux expects, and maps allocations back to real GPUs.

use std::collections::BTreeMap;

use berth_policy::fleet::{GpuFleet, GpuPlacement, HostResources, ManagedJob};
use berth_types::{JobId, NodeId};

use super::problem::AllocationMatrix;

#[derive(Clone, Copy, Debug)]
struct VirtualNode {
    kind: usize,
    node: NodeId,
    gpus: u8,
}

/// A job, the number of GPUs that it still needs on each node, and the GPUs that it has so far.
type PartialPlacement<'f, 'a> = (&'f ManagedJob<'a>, BTreeMap<NodeId, u8>, Vec<(NodeId, u16)>);

#[derive(Debug)]
pub(super) struct VirtualNodes {
    vnodes: Vec<VirtualNode>,
    gpus_by_kind: Vec<u32>,
}

impl VirtualNodes {
    /// Splits every node to the size of the smallest one, leaving out the GPUs of pinned jobs.
    pub(super) fn new(fleet: &GpuFleet<'_>) -> Self {
        let size = fleet
            .kinds
            .iter()
            .map(|kind| kind.gpus_per_node)
            .min()
            .unwrap_or(1)
            .max(1);
        let mut pinned: BTreeMap<NodeId, u32> = BTreeMap::new();
        for job in fleet.jobs.iter().filter(|job| job.pinned) {
            for (node, _) in job
                .allocation
                .iter()
                .flat_map(|allocation| &allocation.gpus)
            {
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

    /// Returns a job's current GPUs per virtual node, reusing its row in `allocations` if that still matches.
    pub(super) fn current_row(
        &self,
        job: &ManagedJob<'_>,
        allocations: &BTreeMap<JobId, AllocationMatrix>,
    ) -> AllocationMatrix {
        let mut counts: BTreeMap<NodeId, u8> = BTreeMap::new();
        for (node, _) in job
            .allocation
            .iter()
            .flat_map(|allocation| &allocation.gpus)
        {
            *counts.entry(*node).or_default() += 1;
        }
        if let Some(row) = allocations
            .get(&job.job.id)
            .filter(|row| row.len() == self.vnodes.len())
            && self.by_node(row) == counts
        {
            return row.clone();
        }
        let part = |vnode: &VirtualNode| {
            let on_node = counts.get_mut(&vnode.node);
            on_node.map_or(0, |remaining| {
                let part = vnode.gpus.min(*remaining);
                *remaining -= part;
                part
            })
        };
        self.vnodes.iter().map(part).collect()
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
        let rank = |kind: &usize| {
            (
                counts[*kind],
                std::cmp::Reverse(self.gpus_by_kind[*kind]),
                *kind,
            )
        };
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
        let nodes = fleet.kinds.iter().flat_map(|kind| &kind.nodes);
        let mut free: BTreeMap<NodeId, Vec<u16>> =
            nodes.map(|node| (node.node, node.gpus.clone())).collect();
        let mut take = |node: NodeId, gpu: u16| {
            let free = free.get_mut(&node)?;
            let index = free.iter().position(|other| *other == gpu)?;
            Some((node, free.remove(index)))
        };
        let nodes = fleet.kinds.iter().flat_map(|kind| &kind.nodes);
        let mut host: BTreeMap<NodeId, HostResources> =
            nodes.map(|node| (node.node, node.host)).collect();
        let mut reserve_host = |node: NodeId, gpus: usize, needed: &HostResources| {
            let host = host.entry(node).or_default();
            let gpus = gpus.min(host.fit_count(needed));
            (0..gpus).for_each(|_| *host = host.minus(*needed));
            gpus
        };
        for job in fleet.jobs.iter().filter(|job| job.pinned) {
            for (node, gpu) in job
                .allocation
                .iter()
                .flat_map(|allocation| &allocation.gpus)
            {
                take(*node, *gpu);
                reserve_host(*node, 1, &job.worker_request());
            }
        }
        let mut partial: Vec<PartialPlacement<'_, '_>> = Vec::new();
        for job in fleet.jobs.iter().filter(|job| !job.pinned) {
            let Some(row) = allocations.get(&job.job.id) else {
                continue;
            };
            let mut counts = self.by_node(row);
            let mut gpus = Vec::new();
            for (node, gpu) in job
                .allocation
                .iter()
                .flat_map(|allocation| &allocation.gpus)
            {
                if let Some(remaining) = counts.get_mut(node).filter(|remaining| **remaining > 0) {
                    *remaining -= 1;
                    gpus.extend(take(*node, *gpu));
                    reserve_host(*node, 1, &job.worker_request());
                }
            }
            partial.push((job, counts, gpus));
        }
        let mut placements = BTreeMap::new();
        for (job, counts, mut gpus) in partial {
            for (node, remaining) in counts {
                let free = free.get_mut(&node).map(|free| {
                    let count = usize::from(remaining).min(free.len());
                    free.drain(..reserve_host(node, count, &job.worker_request()))
                });
                gpus.extend(free.into_iter().flatten().map(|gpu| (node, gpu)));
            }
            if gpus.len() >= job.gpu_range.0 as usize {
                gpus.sort_unstable();
                placements.insert(job.job.id, GpuPlacement(gpus));
            }
        }
        placements
    }
}
