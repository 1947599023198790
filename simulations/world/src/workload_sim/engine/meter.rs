//! Tracks a run's nodes and their GPU occupancy.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::command::Command;
use berth_state::{Node, State};
use berth_types::{GroupSpec, MILLI, NodeId, TaskPlacement};

use super::WorkloadSimError;
use crate::workload_sim::behaviour::{AllocatedNode, SimAllocation};
use crate::workload_sim::direct_log::{self, DirectLog};
use crate::workload_sim::fragmentation::RequestHistogram;
use crate::workload_sim::series::{OccupancyLevel, OccupancySeries};
use crate::workload_sim::{SimCluster, WorkloadTrace};

/// Maps between a node's index in the simulated cluster and its id in the state.
#[derive(Debug)]
pub(super) struct NodeDirectory {
    /// GPU model names and speeds, by node index and GPU.
    models: Vec<Vec<(Arc<str>, f64)>>,
    /// Ids by node index. `None` until the node has registered.
    ids: Vec<Option<NodeId>>,
    /// Node indices in id order, which is the order of first registration.
    indexes: Vec<usize>,
    no_model: Arc<str>,
}

impl NodeDirectory {
    pub(super) fn new(cluster: &SimCluster) -> Self {
        let mut names: BTreeSet<Arc<str>> = BTreeSet::new();
        let mut intern = |model: &str| match names.get(model) {
            Some(name) => Arc::clone(name),
            None => {
                let name: Arc<str> = Arc::from(model);
                names.insert(Arc::clone(&name));
                name
            }
        };
        let models = cluster.all_nodes().map(|node| {
            let gpus = node.gpus.iter().map(|gpu| {
                let speed = cluster.speed(&gpu.model);
                (intern(&gpu.model), speed)
            });
            gpus.collect()
        });
        Self {
            ids: vec![None; cluster.nodes.len() + cluster.spare_nodes.len()],
            models: models.collect(),
            indexes: Vec::new(),
            no_model: Arc::from(""),
        }
    }

    /// Registers or re-registers a node. Returns the nodes that changed.
    pub(super) fn register(
        &mut self,
        cluster: &SimCluster,
        index: usize,
        incarnation: u64,
        now_ms: u64,
        log: &mut DirectLog,
    ) -> Result<BTreeSet<NodeId>, WorkloadSimError> {
        let count_before = log.state.nodes.len();
        let Some(spec) = cluster.node(index) else {
            return Ok(BTreeSet::new());
        };
        let command = Command::RegisterNode {
            spec: direct_log::with_defaults(spec),
            incarnation,
        };
        let invalid = |reason| WorkloadSimError::InvalidNode {
            node: spec.name.clone(),
            reason,
        };
        let applied = match log.commit(now_ms, vec![command]) {
            Ok(applied) => applied,
            Err(WorkloadSimError::Refused { reason, .. }) => return Err(invalid(reason)),
            Err(other) => return Err(other),
        };
        if self.ids[index].is_none() {
            if log.state.nodes.len() == count_before {
                return Err(invalid("its name is there twice".to_owned()));
            }
            self.ids[index] = log.state.nodes.get_max().map(|(id, _)| *id);
            self.indexes.push(index);
        }
        Ok(applied.touched)
    }

    /// Id of a node of the cluster, once it has registered.
    pub(super) fn id(&self, index: usize) -> Option<NodeId> {
        self.ids.get(index).copied().flatten()
    }

    /// The index of a node in the simulated cluster.
    pub(super) fn index(&self, node: NodeId) -> usize {
        let index = self.indexes.get(direct_log::node_index(node));
        index.copied().unwrap_or(usize::MAX)
    }

    /// Describes the resources that these tasks occupy.
    pub(super) fn allocation(
        &self,
        cluster: &SimCluster,
        groups: &[GroupSpec],
        tasks: &[TaskPlacement],
    ) -> SimAllocation {
        let mut workers = vec![0; groups.len()];
        let mut nodes: Vec<AllocatedNode> = Vec::new();
        let mut milligpu = 0;
        let mut seen: BTreeSet<(NodeId, u16)> = BTreeSet::new();
        for task in tasks {
            if let Some(count) = workers.get_mut(usize::from(task.group)) {
                *count += 1;
            }
            let first_gpu = task.gpus.first();
            let (model, speed) = match first_gpu.and_then(|share| self.model(task.node, share.gpu))
            {
                Some((model, speed)) => (model, *speed),
                None => (&self.no_model, 1.0),
            };
            let slot = nodes
                .iter()
                .rposition(|part| part.node == task.node && part.gpu_model == *model)
                .unwrap_or_else(|| {
                    nodes.push(AllocatedNode {
                        node: task.node,
                        gpu_model: Arc::clone(model),
                        speed,
                        workers: 0,
                        gpus: 0,
                    });
                    nodes.len() - 1
                });
            nodes[slot].workers += 1;
            for share in &task.gpus {
                milligpu += u64::from(share.milligpu);
                // Tasks with fractions of the same GPU count it once.
                let is_new = share.milligpu == MILLI || seen.insert((task.node, share.gpu));
                if is_new {
                    nodes[slot].gpus += 1;
                }
                if let Some((_, speed)) = self.model(task.node, share.gpu) {
                    nodes[slot].speed = nodes[slot].speed.min(*speed);
                }
            }
        }
        nodes.sort_by(|a, b| (a.node, &a.gpu_model).cmp(&(b.node, &b.gpu_model)));
        let indexes: Vec<usize> = nodes.iter().map(|node| self.index(node.node)).collect();
        SimAllocation {
            workers,
            nodes,
            milligpu,
            network_slowdown: cluster.network_slowdown(&indexes),
        }
    }

    /// Name and speed of a GPU's model.
    pub(super) fn model(&self, node: NodeId, gpu: u16) -> Option<&(Arc<str>, f64)> {
        self.models.get(self.index(node))?.get(usize::from(gpu))
    }
}

/// One node's contribution to the [`OccupancyLevel`].
#[derive(Clone, Copy, Debug, Default)]
struct NodeOccupancy {
    used: u64,
    free: u64,
    stranded: u64,
}

/// Tracks the cluster's current occupancy and integrates it over time.
#[derive(Debug)]
pub(super) struct OccupancyMeter {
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
