//! Updates the derived parts of the state incrementally. Only [`apply`](crate::apply) calls this;
//! [`derive`](super::derive) builds the same from scratch.

use std::sync::Arc;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GpuShare, JobId, NodeId, NodeSpec, Rank, ResourceCounts, TaskPlacement};

use super::{GpuUse, Job, Node, NodeShape, State};

/// The resources that one placement takes from its node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResourceClaim<'a> {
    pub(crate) rank: Rank,
    pub(crate) node: NodeId,
    pub(crate) gpus: &'a [GpuShare],
    pub(crate) millicpu: u32,
    pub(crate) mem_bytes: u64,
    pub(crate) counted: &'a ResourceCounts,
}

impl<'a> ResourceClaim<'a> {
    /// Returns the claim of one of a job's placements. An unknown group claims no CPU and no memory.
    pub(crate) fn new(job: &'a Job, placement: &'a TaskPlacement) -> Self {
        let group = job.spec.groups.get(usize::from(placement.group));
        Self {
            rank: placement.rank,
            node: placement.node,
            gpus: &placement.gpus,
            millicpu: group.map_or(0, |group| group.resources.millicpu),
            mem_bytes: group.map_or(0, |group| group.resources.mem_bytes),
            counted: group.map_or(&NO_COUNTS, |group| &group.resources.counted),
        }
    }
}

impl Node {
    /// Allocates a task's resources.
    pub(crate) fn take_task(&mut self, job: JobId, claim: ResourceClaim<'_>) {
        self.take_host(claim);
        for share in claim.gpus {
            let gpu = self.gpu_mut(share.gpu);
            gpu.milligpu = gpu.milligpu.saturating_add(share.milligpu);
        }
        let ranks = self.jobs.entry(job).or_default();
        let index = ranks.partition_point(|rank| *rank <= claim.rank);
        ranks.insert(index, claim.rank);
    }

    /// Releases a task's resources.
    pub(crate) fn free_task(&mut self, job: JobId, claim: ResourceClaim<'_>) {
        self.free_host(claim);
        for share in claim.gpus {
            let gpu = self.gpu_mut(share.gpu);
            gpu.milligpu = gpu.milligpu.saturating_sub(share.milligpu);
        }
        if let Some(ranks) = self.jobs.get_mut(&job) {
            if let Ok(index) = ranks.binary_search(&claim.rank) {
                ranks.remove(index);
            }
            if ranks.is_empty() {
                self.jobs.remove(&job);
            }
        }
        self.trim_gpus();
    }

    /// Sets resources aside for a nomination or an orphan.
    pub(crate) fn reserve(&mut self, claim: ResourceClaim<'_>) {
        self.take_host(claim);
        self.reserved_millicpu = self.reserved_millicpu.saturating_add(claim.millicpu);
        self.reserved_mem_bytes = self.reserved_mem_bytes.saturating_add(claim.mem_bytes);
        self.reserved_counted.add(claim.counted, 1);
        for share in claim.gpus {
            let gpu = self.gpu_mut(share.gpu);
            gpu.reserved = gpu.reserved.saturating_add(share.milligpu);
        }
    }

    /// Undoes `reserve`.
    pub(crate) fn unreserve(&mut self, claim: ResourceClaim<'_>) {
        self.free_host(claim);
        self.reserved_millicpu = self.reserved_millicpu.saturating_sub(claim.millicpu);
        self.reserved_mem_bytes = self.reserved_mem_bytes.saturating_sub(claim.mem_bytes);
        self.reserved_counted.remove(claim.counted);
        for share in claim.gpus {
            let gpu = self.gpu_mut(share.gpu);
            gpu.reserved = gpu.reserved.saturating_sub(share.milligpu);
        }
        self.trim_gpus();
    }

    fn take_host(&mut self, claim: ResourceClaim<'_>) {
        self.used_millicpu = self.used_millicpu.saturating_add(claim.millicpu);
        self.used_mem_bytes = self.used_mem_bytes.saturating_add(claim.mem_bytes);
        self.used_counted.add(claim.counted, 1);
    }

    fn free_host(&mut self, claim: ResourceClaim<'_>) {
        self.used_millicpu = self.used_millicpu.saturating_sub(claim.millicpu);
        self.used_mem_bytes = self.used_mem_bytes.saturating_sub(claim.mem_bytes);
        self.used_counted.remove(claim.counted);
    }

    /// Extends the list if necessary, since a task may hold a GPU that the node's spec no longer has.
    fn gpu_mut(&mut self, index: u16) -> &mut GpuUse {
        let index = usize::from(index);
        if self.gpus.len() <= index {
            self.gpus.resize(index + 1, GpuUse::default());
        }
        &mut self.gpus[index]
    }

    /// GPUs that the spec no longer has stay listed only as long as something holds them.
    pub(crate) fn trim_gpus(&mut self) {
        let gpu_count = self.spec.gpus.len();
        while self.gpus.len() > gpu_count && self.gpus.last() == Some(&GpuUse::default()) {
            self.gpus.pop();
        }
        if self.gpus.len() < gpu_count {
            self.gpus.resize(gpu_count, GpuUse::default());
        }
    }
}

impl State {
    pub(crate) fn node_mut(&mut self, node: NodeId) -> Option<&mut Node> {
        self.nodes.get_mut(&node).map(Arc::make_mut)
    }

    pub(crate) fn job_mut(&mut self, job: JobId) -> Option<&mut Job> {
        self.jobs.get_mut(&job).map(Arc::make_mut)
    }

    /// Recomputes whether a node and its GPUs are blocked, from its health and its kubelet.
    pub(crate) fn refresh_health(&mut self, id: NodeId) {
        let health = self.health.get(&id).cloned().unwrap_or_default();
        let Some(node) = self.node_mut(id) else {
            return;
        };
        node.quarantined = health.is_quarantined();
        let gpu_count = node.spec.gpus.len();
        let kubelet = node.kubelet.as_ref();
        for (gpu, used) in (0u16..).zip(&mut node.gpus) {
            let is_taken = kubelet.is_some_and(|kubelet| kubelet.taken_gpus.contains(&gpu));
            let is_foreign = kubelet.is_some_and(|kubelet| kubelet.foreign.gpus.contains(&gpu));
            used.blocked = usize::from(gpu) < gpu_count && (health.is_blocked(gpu) || is_taken);
            used.foreign = used.blocked && is_foreign && !health.is_blocked(gpu);
        }
        node.trim_gpus();
    }

    /// Counts one more node of this shape.
    pub(crate) fn add_shape(&mut self, spec: &NodeSpec) {
        let shape = NodeShape::from_spec(spec);
        match self.shapes.get_mut(&shape) {
            Some(count) => *count = count.saturating_add(1),
            None => {
                self.shapes.insert(Arc::new(shape), 1);
            }
        }
    }

    /// Counts one node fewer of this shape.
    pub(crate) fn remove_shape(&mut self, spec: &NodeSpec) {
        let shape = NodeShape::from_spec(spec);
        let Some(count) = self.shapes.get_mut(&shape) else {
            return;
        };
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.shapes.remove(&shape);
        }
    }
}
