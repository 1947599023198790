//! A pool's configuration, and the offerings and node templates that follow from it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{CapacityType, CloudFacts, InstanceShape, OfferingId, POOL_LABEL, ProviderCatalogue};
use crate::node::MAX_GPUS;
use crate::{AgentCapabilities, CalendarPeriod, GpuInfo, NodeSpec};

const DEFAULT_BOOT_MS: u64 = 180_000;
/// The port range that is assumed for a node until one has registered.
const ASSUMED_FIRST_PORT: u16 = 20_000;
const ASSUMED_PORT_COUNT: u16 = 1_000;

/// A `[pools.NAME]` table of the site file, or a `[[pools]]` table of the masters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpec {
    /// Names a `[providers.NAME]` table of the masters. Empty for a `[[pools]]` table, which has its own scripts.
    pub provider: String,
    /// A name or id, optionally with `:VERSION`.
    pub launch_template: String,
    pub instance_types: Vec<String>,
    pub subnets: Vec<String>,
    /// The zones of a script provider.
    pub zones: Vec<String>,
    pub capacity_types: Vec<CapacityType>,
    /// By instance type.
    pub prices: BTreeMap<String, InstancePrices>,
    /// The price of the offerings that `prices` lacks.
    pub price_micros: Option<u64>,
    pub spending_limit: Option<SpendingLimit>,
    pub min_nodes: u32,
    pub max_nodes: u32,
    /// The usual time from a launch to the node's registration.
    pub boot_ms: u64,
    /// Labels that the leader gives to the pool's nodes.
    pub labels: BTreeMap<String, String>,
    pub shape: ShapeOverrides,
    /// What an idle instance may cost while its results cannot be saved.
    #[serde(default)]
    pub unsaved_results_budget_micros: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstancePrices {
    pub on_demand_micros: Option<u64>,
    /// Also the highest bid.
    pub spot_micros: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpendingLimit {
    pub amount_micros: u64,
    pub period: CalendarPeriod,
}

/// The configured parts of an [`InstanceShape`], which take precedence over the provider's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShapeOverrides {
    pub gpus: Option<u32>,
    pub gpu_model: Option<String>,
    pub gpu_mem_bytes: Option<u64>,
    pub millicpu: Option<u32>,
    pub mem_bytes: Option<u64>,
}

impl Default for PoolSpec {
    fn default() -> Self {
        Self {
            provider: String::new(),
            launch_template: String::new(),
            instance_types: Vec::new(),
            subnets: Vec::new(),
            zones: Vec::new(),
            capacity_types: vec![CapacityType::OnDemand],
            prices: BTreeMap::new(),
            price_micros: None,
            spending_limit: None,
            min_nodes: 0,
            max_nodes: 0,
            boot_ms: DEFAULT_BOOT_MS,
            labels: BTreeMap::new(),
            shape: ShapeOverrides::default(),
            unsaved_results_budget_micros: None,
        }
    }
}

/// The distinct names, or one empty name if there are none.
pub(super) fn names_or_blank(names: &[String]) -> BTreeSet<&str> {
    if names.is_empty() {
        return BTreeSet::from([""]);
    }
    names.iter().map(String::as_str).collect()
}

impl PoolSpec {
    /// True for a `[[pools]]` table, whose scripts handle one node at a time and cannot list.
    pub fn has_up_down_scripts(&self) -> bool {
        self.provider.is_empty()
    }

    /// True if both launch the same nodes, whatever their limits and prices.
    pub fn launches_alike(&self, other: &Self) -> bool {
        self.provider == other.provider
            && self.launch_template == other.launch_template
            && self.instance_types == other.instance_types
            && self.subnets == other.subnets
            && self.zones == other.zones
            && self.capacity_types == other.capacity_types
            && self.labels == other.labels
            && self.shape == other.shape
    }

    /// All offerings, sorted. A pool with subnets has none until the catalogue has their zones.
    pub fn offerings(&self, catalogue: Option<&ProviderCatalogue>) -> Vec<OfferingId> {
        let zones = match catalogue {
            _ if self.subnets.is_empty() => &self.zones,
            Some(catalogue) if !catalogue.zones.is_empty() => &catalogue.zones,
            _ => return Vec::new(),
        };
        let mut offerings = Vec::new();
        for instance_type in names_or_blank(&self.instance_types) {
            for zone in names_or_blank(zones) {
                for &capacity_type in &self.capacity_types {
                    offerings.push(OfferingId {
                        instance_type: instance_type.to_owned(),
                        zone: zone.to_owned(),
                        capacity_type,
                    });
                }
            }
        }
        offerings.sort();
        offerings
    }

    /// The price in millionths; `None` if unknown.
    pub fn price_of(&self, instance_type: &str, capacity_type: CapacityType) -> Option<u64> {
        let prices = self.prices.get(instance_type).copied().unwrap_or_default();
        let listed = match capacity_type {
            CapacityType::OnDemand => prices.on_demand_micros,
            CapacityType::Spot => prices.spot_micros,
        };
        listed.or(self.price_micros)
    }

    /// Returns `None` if neither the catalogue nor the configuration has the CPUs and memory.
    pub fn shape_of(
        &self,
        instance_type: &str,
        catalogue: Option<&ProviderCatalogue>,
    ) -> Option<InstanceShape> {
        let own = self.shape.clone();
        let listed = catalogue.and_then(|catalogue| catalogue.shapes.get(instance_type));
        if listed.is_none() && (own.millicpu.is_none() || own.mem_bytes.is_none()) {
            return None;
        }
        let listed = listed.cloned().unwrap_or_default();
        Some(InstanceShape {
            gpus: own.gpus.unwrap_or(listed.gpus),
            gpu_model: own.gpu_model.unwrap_or(listed.gpu_model),
            gpu_mem_bytes: own.gpu_mem_bytes.unwrap_or(listed.gpu_mem_bytes),
            millicpu: own.millicpu.unwrap_or(listed.millicpu),
            mem_bytes: own.mem_bytes.unwrap_or(listed.mem_bytes),
        })
    }

    pub fn cloud_facts(&self, offering: &OfferingId) -> CloudFacts {
        CloudFacts {
            offering: offering.clone(),
            price_micros: self.price_of(&offering.instance_type, offering.capacity_type),
        }
    }

    /// Gives a node the labels of this pool, whose name is `pool`.
    pub fn label_node(&self, pool: &str, node: &mut NodeSpec) {
        node.labels.extend(self.labels.clone());
        node.labels.insert(POOL_LABEL.to_owned(), pool.to_owned());
    }
}

impl InstanceShape {
    /// The nameless spec that is assumed until a node has registered. It has every capability, so that every kind of
    /// work starts a node.
    pub fn node_template(&self) -> NodeSpec {
        let gpu = |number: u32| GpuInfo {
            uuid: number.to_string(),
            model: self.gpu_model.clone(),
            mem_bytes: self.gpu_mem_bytes,
            nvlink_group: 0,
            numa: 0,
        };
        let mut node = NodeSpec {
            millicpu: self.millicpu,
            mem_bytes: self.mem_bytes,
            gpus: (0..self.gpus).take(MAX_GPUS).map(gpu).collect(),
            port_first: ASSUMED_FIRST_PORT,
            port_count: ASSUMED_PORT_COUNT,
            ..NodeSpec::default()
        };
        node.admission.capabilities = AgentCapabilities {
            files: true,
            images: true,
            datasets: true,
            services: true,
            scripts: true,
            object_store: true,
            s3_datasets: true,
            builds: true,
            build_requests: true,
        };
        node
    }
}
