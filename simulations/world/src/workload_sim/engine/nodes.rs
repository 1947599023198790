//! Registers simulated nodes with the state, and translates the state's placements into allocations for job models.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::command::Command;
use berth_types::pool::CloudFacts;
use berth_types::{GroupSpec, MILLI, NodeId, TaskPlacement};

use super::WorkloadSimError;
use crate::workload_sim::SimCluster;
use crate::workload_sim::behaviour::{AllocatedNode, SimAllocation};
use crate::workload_sim::direct_log::{self, DirectLog};

/// Maps between a node's index in the simulated cluster and its id in the state.
#[derive(Debug)]
pub(super) struct NodeDirectory {
    /// GPU model names and speeds, by node index and GPU.
    models: Vec<Vec<(Arc<str>, f64)>>,
    /// Ids by node index. `None` until the node has registered.
    ids: Vec<Option<NodeId>>,
    /// Node indices in id order, which is the order of first registration.
    indexes: Vec<usize>,
    /// The empty model name, shared by all allocations without GPUs.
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
        cloud: Option<CloudFacts>,
        now_ms: u64,
        log: &mut DirectLog,
    ) -> Result<BTreeSet<NodeId>, WorkloadSimError> {
        let count_before = log.state.nodes.len();
        let Some(spec) = cluster.node(index) else {
            return Ok(BTreeSet::new());
        };
        let mut registered = direct_log::with_defaults(spec);
        if cloud.is_some() {
            Arc::make_mut(&mut registered).set_cloud(cloud);
        }
        let command = Command::RegisterNode {
            spec: registered,
            incarnation,
            live_tasks: Vec::new(),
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
            // The state treats a duplicate name as the same node registering again.
            if log.state.nodes.len() == count_before {
                return Err(invalid("its name appears twice".to_owned()));
            }
            // The newest node has the highest id.
            self.ids[index] = log.state.nodes.get_max().map(|(id, _)| *id);
            self.indexes.push(index);
        }
        Ok(applied.touched)
    }

    /// Id of a node of the cluster, once it has registered.
    pub(super) fn id(&self, index: usize) -> Option<NodeId> {
        self.ids.get(index).copied().flatten()
    }

    /// The index of a node in the simulated cluster, or `usize::MAX` if it is unknown.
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
