//! Free resources per node, and the indexes that keep placement searches short.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::Node;
use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GpuShare, MILLI, ResourceCounts};

use crate::capacity::free_index::NodesByFreeGpus;
use crate::capacity::node::NodeCapacity;

/// One whole GPU, in signed milli-GPUs.
pub(crate) const WHOLE_GPU: i32 = MILLI as i32;

/// Free resources by node index. Amounts are negative where a nomination overlaps the victims that it waits for.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeAmounts {
    /// Milli-GPUs per GPU. A node's entries start at [`NodeCapacity::first_gpu`].
    pub(crate) gpus: Vec<i32>,
    /// Milli-CPUs per node.
    pub(crate) cpu: Vec<i64>,
    /// Bytes of memory per node.
    pub(crate) mem: Vec<i64>,
    /// Counted resources, such as scratch space, are stored as used rather than free, so that most nodes need no entry.
    used_counted: BTreeMap<u32, ResourceCounts>,
}

/// The assumptions under which a node's free capacity is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CapacityMode {
    Current,
    /// As if nothing ran on the node, not even other schedulers' pods.
    Empty,
    /// As if nothing ran on the node and every GPU were in service.
    EmptyAndHealthy,
}

/// The direction of a change. The discriminant is the sign of its effect on the free amounts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CapacityChange {
    Allocate = -1,
    Release = 1,
}

/// The resources that one task occupies on a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskClaim<'p> {
    pub(crate) node_index: u32,
    pub(crate) gpus: &'p [GpuShare],
    pub(crate) cpu: i64,
    pub(crate) mem: i64,
    pub(crate) counted: &'p ResourceCounts,
}

impl FreeAmounts {
    pub(crate) fn used_counted(&self, node_index: u32) -> &ResourceCounts {
        self.used_counted.get(&node_index).unwrap_or(&NO_COUNTS)
    }

    /// Returns how many times a request for counted resources fits on a node.
    pub(crate) fn counted_fit(
        &self,
        index: u32,
        node: &NodeCapacity,
        requested: &ResourceCounts,
    ) -> u32 {
        if requested.is_empty() {
            return u32::MAX;
        }
        let count = requested.fit_count(&node.record.spec.counted, self.used_counted(index));
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    fn set_used_counted(&mut self, node_index: u32, used: &ResourceCounts) {
        if used.is_empty() {
            self.used_counted.remove(&node_index);
        } else {
            self.used_counted.insert(node_index, used.clone());
        }
    }

    fn adjust_counted(&mut self, claim: TaskClaim<'_>, change: CapacityChange) {
        if !claim.counted.is_empty() {
            let used = self.used_counted.entry(claim.node_index).or_default();
            match change {
                CapacityChange::Allocate => used.add(claim.counted, 1),
                CapacityChange::Release => used.remove(claim.counted),
            }
        }
    }

    /// Appends a node's free amounts.
    pub(crate) fn push_node(&mut self, node: &Node, mode: CapacityMode) {
        self.gpus.extend(free_gpus(node, mode));
        let (cpu, mem) = free_cpu_and_mem(node, mode);
        if mode == CapacityMode::Current {
            let node_index = self.cpu.len() as u32;
            self.set_used_counted(node_index, &node.used_counted);
        }
        self.cpu.push(cpu);
        self.mem.push(mem);
    }

    /// Copies one node's amounts from `other`.
    pub(crate) fn copy_node(&mut self, index: u32, node: &NodeCapacity, other: &Self) {
        let i = index as usize;
        self.gpus[node.gpu_range()].copy_from_slice(&other.gpus[node.gpu_range()]);
        self.cpu[i] = other.cpu[i];
        self.mem[i] = other.mem[i];
        self.set_used_counted(index, other.used_counted(index));
    }

    pub(crate) fn release(&mut self, nodes: &[NodeCapacity], claim: TaskClaim<'_>) {
        self.adjust(nodes, claim, CapacityChange::Release);
    }

    pub(crate) fn allocate(&mut self, nodes: &[NodeCapacity], claim: TaskClaim<'_>) {
        self.adjust(nodes, claim, CapacityChange::Allocate);
    }

    fn adjust(&mut self, nodes: &[NodeCapacity], claim: TaskClaim<'_>, change: CapacityChange) {
        let node = &nodes[claim.node_index as usize];
        for share in claim.gpus {
            if share.gpu < node.gpu_count {
                self.gpus[node.gpu_offset(share.gpu)] +=
                    change as i32 * signed_milli(share.milligpu);
            }
        }
        self.adjust_host(claim, change);
    }

    /// Applies everything in a claim except its GPUs.
    fn adjust_host(&mut self, claim: TaskClaim<'_>, change: CapacityChange) {
        self.cpu[claim.node_index as usize] += change as i64 * claim.cpu;
        self.mem[claim.node_index as usize] += change as i64 * claim.mem;
        self.adjust_counted(claim, change);
    }

    /// True if none of the claim's resources is overcommitted.
    pub(crate) fn is_within_capacity(&self, nodes: &[NodeCapacity], claim: TaskClaim<'_>) -> bool {
        let node = &nodes[claim.node_index as usize];
        let mut gpus = claim.gpus.iter().filter(|share| share.gpu < node.gpu_count);
        self.cpu[claim.node_index as usize] >= 0
            && self.mem[claim.node_index as usize] >= 0
            && claim.counted.as_map().keys().all(|name| {
                self.used_counted(claim.node_index).get(name) <= node.record.spec.counted.get(name)
            })
            && gpus.all(|share| self.gpus[node.gpu_offset(share.gpu)] >= 0)
    }
}

/// Returns the free milli-GPUs of each of a node's GPUs.
fn free_gpus(node: &Node, mode: CapacityMode) -> impl Iterator<Item = i32> {
    (0..node.spec.gpus.len().min(usize::from(u16::MAX))).map(move |gpu| {
        let Some(usage) = node.gpus.get(gpu) else {
            return WHOLE_GPU;
        };
        let allocated = signed_milli(usage.milligpu).saturating_add(signed_milli(usage.reserved));
        let (used, is_blocked) = match mode {
            CapacityMode::Current => (allocated, usage.blocked),
            CapacityMode::Empty => (0, usage.is_out_of_service()),
            CapacityMode::EmptyAndHealthy => (0, false),
        };
        // A blocked GPU counts as one extra, permanent allocation, so releasing its tasks does not make it free.
        WHOLE_GPU
            .saturating_sub(used)
            .saturating_sub(if is_blocked { WHOLE_GPU } else { 0 })
    })
}

fn free_cpu_and_mem(node: &Node, mode: CapacityMode) -> (i64, i64) {
    if mode != CapacityMode::Current {
        let (millicpu, mem_bytes) = node.host_capacity();
        return (millicpu.into(), signed_bytes(mem_bytes));
    }
    (
        i64::from(node.spec.millicpu) - i64::from(node.used_millicpu),
        signed_bytes(node.spec.mem_bytes) - signed_bytes(node.used_mem_bytes),
    )
}

/// Free amounts, indexed by node class.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeCapacity {
    pub(crate) amounts: FreeAmounts,
    /// Number of completely free GPUs per node.
    pub(crate) whole_gpus: Vec<u16>,
    /// The nodes of each class.
    pub(crate) by_whole_gpus: Vec<NodesByFreeGpus>,
    /// Number of completely free GPUs per class.
    pub(crate) whole_in_class: Vec<u32>,
    /// Partly used GPUs as (free milli-GPUs, node index, GPU), per class.
    pub(crate) partial_gpus: Vec<BTreeSet<(i32, u32, u16)>>,
    /// Indexes of the nodes changed since the last reset, in order of change.
    pub(crate) touched: Vec<u32>,
}

impl FreeCapacity {
    pub(crate) fn build(amounts: FreeAmounts, nodes: &[NodeCapacity], class_count: usize) -> Self {
        let mut capacity = Self {
            whole_gpus: vec![0; nodes.len()],
            whole_in_class: vec![0; class_count],
            by_whole_gpus: vec![NodesByFreeGpus::default(); class_count],
            partial_gpus: vec![BTreeSet::new(); class_count],
            touched: Vec::new(),
            amounts,
        };
        for (index, node) in (0u32..).zip(nodes) {
            let class = node.class as usize;
            let mut whole = 0;
            for (gpu, &free) in (0u16..).zip(&capacity.amounts.gpus[node.gpu_range()]) {
                if free >= WHOLE_GPU {
                    whole += 1;
                } else if free > 0 {
                    capacity.partial_gpus[class].insert((free, index, gpu));
                }
            }
            capacity.whole_gpus[index as usize] = whole;
            capacity.whole_in_class[class] += u32::from(whole);
            capacity.by_whole_gpus[class].insert(whole, index);
        }
        capacity
    }

    /// Returns the nodes of a class with at least `whole` free GPUs, or `share` milli-GPUs free on one. Yields
    /// (completely free GPUs, node index) in ascending order.
    pub(crate) fn nodes_with(
        &self,
        class: u32,
        whole: u16,
        share: i32,
    ) -> impl Iterator<Item = (u16, u32)> + '_ {
        let class = class as usize;
        let mut shared: Vec<(u16, u32)> = Vec::new();
        if whole == 0 && share > 0 {
            // Nodes that also have a whole free GPU follow in `rest`.
            for &(_, node_index, _) in self.partial_gpus[class].range((share, 0, 0)..) {
                if self.whole_gpus[node_index as usize] == 0 {
                    shared.push((0, node_index));
                }
            }
            shared.sort_unstable();
            shared.dedup();
        }
        let min_whole = if share > 0 { whole.max(1) } else { whole };
        let rest = self.by_whole_gpus[class].at_least(min_whole);
        shared.into_iter().chain(rest)
    }

    /// Reloads a node's amounts from its record, without marking it as touched.
    pub(crate) fn reset(&mut self, index: u32, node: &NodeCapacity) {
        let i = index as usize;
        let before = self.whole_gpus[i];
        for (gpu, free) in (0u16..).zip(free_gpus(&node.record, CapacityMode::Current)) {
            self.set_gpu(index, node, gpu, free);
        }
        self.reindex(index, node, before);
        (self.amounts.cpu[i], self.amounts.mem[i]) =
            free_cpu_and_mem(&node.record, CapacityMode::Current);
        self.amounts
            .set_used_counted(index, &node.record.used_counted);
    }

    /// Sets one GPU's free amount. The caller must then [`reindex`](Self::reindex) the node.
    fn set_gpu(&mut self, index: u32, node: &NodeCapacity, gpu: u16, free: i32) {
        let i = node.gpu_offset(gpu);
        let before = std::mem::replace(&mut self.amounts.gpus[i], free);
        if before == free {
            return;
        }
        let partial = &mut self.partial_gpus[node.class as usize];
        if (1..WHOLE_GPU).contains(&before) {
            partial.remove(&(before, index, gpu));
        }
        if (1..WHOLE_GPU).contains(&free) {
            partial.insert((free, index, gpu));
        }
        if free >= WHOLE_GPU {
            self.whole_gpus[index as usize] += 1;
        }
        if before >= WHOLE_GPU {
            self.whole_gpus[index as usize] -= 1;
        }
    }

    /// Updates the class indexes for a node that had `before` completely free GPUs.
    fn reindex(&mut self, index: u32, node: &NodeCapacity, before: u16) {
        let class = node.class as usize;
        let whole = self.whole_gpus[index as usize];
        if whole != before {
            self.by_whole_gpus[class].remove(before, index);
            self.by_whole_gpus[class].insert(whole, index);
            self.whole_in_class[class] += u32::from(whole);
            self.whole_in_class[class] -= u32::from(before);
        }
    }

    /// Allocates or releases a claim, and marks its node as touched.
    pub(crate) fn adjust(
        &mut self,
        nodes: &[NodeCapacity],
        claim: TaskClaim<'_>,
        change: CapacityChange,
    ) {
        let node = &nodes[claim.node_index as usize];
        if self.touched.last() != Some(&claim.node_index) {
            self.touched.push(claim.node_index);
        }
        let before = self.whole_gpus[claim.node_index as usize];
        for share in claim.gpus {
            if share.gpu < node.gpu_count {
                let free = self.amounts.gpus[node.gpu_offset(share.gpu)];
                let free = free + change as i32 * signed_milli(share.milligpu);
                self.set_gpu(claim.node_index, node, share.gpu, free);
            }
        }
        self.reindex(claim.node_index, node, before);
        self.amounts.adjust_host(claim, change);
    }

    /// Sets a node's amounts to the minimum of `a` and `b`.
    pub(crate) fn set_to_min(
        &mut self,
        index: u32,
        node: &NodeCapacity,
        a: &FreeAmounts,
        b: &FreeAmounts,
    ) {
        let before = self.whole_gpus[index as usize];
        for (gpu, i) in (0u16..).zip(node.gpu_range()) {
            self.set_gpu(index, node, gpu, a.gpus[i].min(b.gpus[i]));
        }
        self.reindex(index, node, before);
        let i = index as usize;
        self.amounts.cpu[i] = a.cpu[i].min(b.cpu[i]);
        self.amounts.mem[i] = a.mem[i].min(b.mem[i]);
        if a.used_counted.is_empty() && b.used_counted.is_empty() {
            self.amounts.set_used_counted(index, &NO_COUNTS);
        } else {
            // These are stored as used amounts, so the maximum leaves the least free.
            let used = a.used_counted(index).elementwise_max(b.used_counted(index));
            self.amounts.set_used_counted(index, &used);
        }
    }
}

pub(crate) fn signed_milli(milli: u32) -> i32 {
    i32::try_from(milli).unwrap_or(i32::MAX)
}

/// Converts a byte count, capped so that sums of a few cannot overflow.
pub(crate) fn signed_bytes(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX).min(i64::MAX / 4)
}
