//! The machines of a simulated cluster.

use std::collections::BTreeMap;

use berth_planner::policy::POOL_LABEL;
use berth_types::{MILLI, NodeSpec, QueueQuota, SiteConfig, TopologyLayer};

use super::SimOffering;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SimCluster {
    /// The name shown in reports.
    pub name: String,
    /// The initial nodes, in registration order.
    pub nodes: Vec<NodeSpec>,
    /// Nodes that pools can grow by. A policy has to ask for them.
    pub spare_nodes: Vec<NodeSpec>,
    /// Node pools. A node belongs to the one named by its [`POOL_LABEL`] label.
    pub pools: Vec<SimPoolConfig>,
    /// GPU models by name as in [`GpuInfo::model`](berth_types::GpuInfo::model); those not listed have speed 1.
    pub gpu_models: BTreeMap<String, SimGpuModel>,
    /// Quotas by queue name. If empty, only the policy orders jobs.
    pub queues: BTreeMap<String, QueueQuota>,
    /// Teams, QOS, and any queues not defined by `queues` or the run's settings.
    pub site: Option<SiteConfig>,
    /// For each network layer, the bandwidth below a switch divided by that of its uplinks. Layers not listed are
    /// non-blocking.
    pub oversubscription: BTreeMap<TopologyLayer, f64>,
}

/// A node pool's price and provisioning behaviour. Its maximum size is its number of members in [`SimCluster::nodes`]
/// and [`SimCluster::spare_nodes`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SimPoolConfig {
    pub name: String,
    pub min_nodes: u32,
    /// The provider's limit on the pool's size, as opposed to the owner's limit in `spare_nodes`.
    pub quota_nodes: Option<u32>,
    /// Time from requesting a node to its registration.
    pub boot_ms: u64,
    /// Probability that a request for a node is denied.
    pub denied_per_mille: u32,
    /// Back-off after a denial. At least 1.
    pub retry_ms: u64,
    /// Price of one node.
    pub price_per_hour: f64,
    /// Each zone has an on-demand offering at `price_per_hour`, and may have a spot one. If there are none, nodes come one
    /// by one, and have no minimum bill.
    pub offerings: Vec<SimOffering>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SimGpuModel {
    /// A rigid job's speed on this model, relative to the GPU that its duration was recorded on.
    pub speed: f64,
}

impl SimCluster {
    pub fn has_offerings(&self) -> bool {
        self.pools.iter().any(|pool| !pool.offerings.is_empty())
    }

    /// The initial nodes' GPUs, in thousandths.
    pub fn milligpu(&self) -> u64 {
        let gpus: usize = self.nodes.iter().map(|node| node.gpus.len()).sum();
        gpus as u64 * u64::from(MILLI)
    }

    /// How fast rigid jobs run on this GPU model, see [`SimGpuModel::speed`].
    pub fn speed(&self, gpu_model: &str) -> f64 {
        self.gpu_models
            .get(gpu_model)
            .map_or(1.0, |model| model.speed)
    }

    /// The initial nodes, then the spare ones. Node indices refer to this order.
    pub fn all_nodes(&self) -> impl Iterator<Item = &NodeSpec> {
        self.nodes.iter().chain(&self.spare_nodes)
    }

    /// A node by index.
    pub fn node(&self, index: usize) -> Option<&NodeSpec> {
        match index.checked_sub(self.nodes.len()) {
            None => self.nodes.get(index),
            Some(spare) => self.spare_nodes.get(spare),
        }
    }

    /// The multiplier on communication time among the nodes with these indices, relative to nodes under one switch.
    /// Each layer that they span is a bottleneck, assumed to be fully loaded.
    pub fn network_slowdown(&self, nodes: &[usize]) -> f64 {
        let spans_switches = |layer: TopologyLayer| {
            let mut domains = nodes
                .iter()
                .filter_map(|&node| self.node(node)?.domain_path(layer));
            let first = domains.next();
            domains.any(|domain| Some(domain) != first)
        };
        self.oversubscription
            .iter()
            .filter(|(layer, _)| spans_switches(**layer))
            .map(|(_, ratio)| ratio)
            .product()
    }

    /// Index of the pool that a node belongs to.
    pub fn pool_of(&self, node: &NodeSpec) -> Option<usize> {
        let name = node.labels.get(POOL_LABEL)?;
        self.pools.iter().position(|pool| pool.name == *name)
    }
}
