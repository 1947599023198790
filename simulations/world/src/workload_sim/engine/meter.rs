//! Measures the cluster's GPU occupancy, updating only the nodes that change.

use std::collections::BTreeSet;

use berth_state::{Node, State};
use berth_types::{MILLI, NodeId};

use crate::workload_sim::fragmentation::RequestHistogram;
use crate::workload_sim::series::{OccupancyLevel, OccupancySeries};
use crate::workload_sim::{WorkloadTrace, direct_log};

/// One node's contribution to the [`OccupancyLevel`], in the same units.
#[derive(Clone, Copy, Debug, Default)]
struct NodeOccupancy {
    used: u64,
    free: u64,
    stranded: u64,
}

/// Tracks the cluster's current occupancy and integrates it over time.
#[derive(Debug)]
pub(super) struct OccupancyMeter {
    /// The trace's request sizes, which determine how much free capacity is unusable ("stranded").
    demand: RequestHistogram,
    nodes: Vec<NodeOccupancy>,
    level: OccupancyLevel,
    pub(super) series: OccupancySeries,
}

impl OccupancyMeter {
    pub(super) fn new(trace: &WorkloadTrace) -> Self {
        let demand = RequestHistogram::from_trace(trace);
        Self {
            series: OccupancySeries::scaled_by(demand.workers),
            demand,
            nodes: Vec::new(),
            level: OccupancyLevel::default(),
        }
    }

    /// Accumulates the current level up to `now_ms`.
    pub(super) fn on_time(&mut self, now_ms: u64) {
        self.series.on_time(now_ms, &self.level);
    }

    /// Re-measures the `touched` nodes and the job counts.
    pub(super) fn update(&mut self, state: &State, touched: &BTreeSet<NodeId>) {
        for node in touched.iter().filter_map(|node| state.nodes.get(node)) {
            self.update_node(node);
        }
        self.level.waiting = state.pending.len() as u64;
        self.level.running = state.active.len() as u64;
    }

    fn update_node(&mut self, node: &Node) {
        let index = direct_log::node_index(node.id);
        if self.nodes.len() <= index {
            self.nodes.resize(index + 1, NodeOccupancy::default());
        }
        let mut after = NodeOccupancy {
            used: node.gpus.iter().map(|gpu| u64::from(gpu.milligpu)).sum(),
            ..NodeOccupancy::default()
        };
        // Idle GPUs on a node that accepts no jobs do not count as free.
        if node.is_schedulable() {
            // Avoid a heap allocation for nodes with up to 16 GPUs.
            let mut inline = [0; 16];
            let spilled: Vec<u32>;
            let free_per_gpu = node
                .gpus
                .iter()
                .map(|gpu| MILLI.saturating_sub(gpu.milligpu));
            let free_gpus = if node.gpus.len() <= inline.len() {
                for (slot, free) in inline.iter_mut().zip(free_per_gpu) {
                    *slot = free;
                }
                &inline[..node.gpus.len()]
            } else {
                spilled = free_per_gpu.collect();
                &spilled[..]
            };
            after.free = free_gpus.iter().map(|&milli| u64::from(milli)).sum();
            after.stranded = self.demand.stranded(free_gpus);
        }

        let before = std::mem::replace(&mut self.nodes[index], after);
        let level = &mut self.level;
        level.used_milligpu = level.used_milligpu + after.used - before.used;
        level.free_milligpu = level.free_milligpu + after.free - before.free;
        level.stranded = level.stranded + after.stranded - before.stranded;
    }

    pub(super) fn used_milligpu(&self) -> u64 {
        self.level.used_milligpu
    }

    /// GPU capacity in service so far, in thousandths of GPUs times milliseconds.
    pub(super) fn capacity(&self) -> u64 {
        u64::try_from(self.series.capacity()).unwrap_or(u64::MAX)
    }
}
