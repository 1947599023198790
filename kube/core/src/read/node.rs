//! Nodes, their topology, and the devices that DRA drivers publish for them.

use berth_types::Layer;
use serde_json::Value;

use super::amounts::{Amounts, quantity};
use super::api::{self, Labels};
use super::cel::{Facts, Scalar};
use super::node_constraints::Taint;
use crate::Settings;

pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
/// Followed by the name of a layer, this is the topology key of `berth/within`. No label can have such a key.
pub(crate) const WITHIN: &str = "berth/within: ";

/// The standard attribute, and the one of earlier versions of NVIDIA's driver.
const PCI_ADDRESS: [&str; 2] = [
    "attributes/resource.kubernetes.io/pciBusID",
    "attributes/gpu.nvidia.com/pcieBusID",
];

/// The labels of NVIDIA's GPU Operator and Topograph, Google Cloud, AWS and Oracle Cloud.
pub(crate) const TOPOLOGY_LABELS: [(Layer, &str); 18] = [
    (Layer::Nvlink, "nvidia.com/gpu.clique"),
    (Layer::Nvlink, "accelerator.topograph.run/domain"),
    (Layer::Nvlink, "network.topology.nvidia.com/accelerator"),
    (Layer::Rack, "fabric.topograph.run/tier-0"),
    (Layer::Pod, "fabric.topograph.run/tier-1"),
    (Layer::Spine, "fabric.topograph.run/tier-2"),
    (Layer::Rack, "network.topology.nvidia.com/leaf"),
    (Layer::Pod, "network.topology.nvidia.com/spine"),
    (Layer::Spine, "network.topology.nvidia.com/core"),
    (Layer::Rack, "cloud.google.com/gce-topology-subblock"),
    (Layer::Pod, "cloud.google.com/gce-topology-block"),
    (Layer::Nvlink, "topology.k8s.aws/ultraserver-id"),
    (Layer::Rack, "topology.k8s.aws/network-node-layer-3"),
    (Layer::Pod, "topology.k8s.aws/network-node-layer-2"),
    (Layer::Spine, "topology.k8s.aws/network-node-layer-1"),
    (Layer::Rack, "oci.oraclecloud.com/rdma.local_block_id"),
    (Layer::Pod, "oci.oraclecloud.com/rdma.network_block_id"),
    (Layer::Spine, "oci.oraclecloud.com/rdma.hpc_island_id"),
];

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) labels: Labels,
    /// Its domains by the name of the layer.
    pub(crate) topology: Labels,
    pub(crate) taints: Vec<Taint>,
    /// Those with `PreferNoSchedule`.
    pub(crate) soft_taints: Vec<Taint>,
    pub(crate) is_ready: bool,
    pub(crate) is_cordoned: bool,
    pub(crate) allocatable: Amounts,
    pub(crate) capacity: Amounts,
    /// Those of a device plugin, healthy or not.
    pub(crate) plugin_gpus: u64,
    pub(crate) has_renamed_replicas: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeviceId {
    pub(crate) pool: String,
    pub(crate) name: String,
    pub(crate) driver: String,
}

pub(crate) struct Device {
    pub(crate) id: DeviceId,
    /// Of the whole GPU, except for a VFIO device, whose UUID is unrelated.
    pub(crate) uuid: String,
    /// A whole GPU: neither a MIG device, nor a GPU as virtual machines get it, nor a device of another driver.
    pub(crate) is_whole: bool,
    /// A GPU for passthrough to a virtual machine.
    pub(crate) is_vfio: bool,
    /// Only the newest of a pool counts.
    pub(crate) generation: u64,
    /// Tainted, or in need of steps that only kube-scheduler takes.
    pub(crate) is_withheld: bool,
    /// It overlaps with other devices, or is allocated in shares.
    pub(crate) is_divisible: bool,
    pub(crate) facts: Facts,
}

impl Node {
    pub(crate) fn read(node: &Value, settings: &Settings) -> Self {
        let api::Node {
            metadata,
            spec,
            status,
        } = api::parse(node);
        let capacity = Amounts::read(&status.capacity);
        let mut topology = Labels::new();
        for (layer, key) in &settings.topology_labels {
            if let Some(domain) = metadata.labels.get(key).filter(|domain| !domain.is_empty()) {
                topology
                    .entry(layer.name().into())
                    .or_insert_with(|| domain.clone());
            }
        }
        Self {
            name: metadata.name,
            labels: metadata.labels,
            topology,
            taints: Taint::all_of(&spec.taints, spec.unschedulable),
            soft_taints: Taint::preferences(&spec.taints),
            is_ready: api::is_true(&status.conditions, "Ready"),
            is_cordoned: spec.unschedulable,
            allocatable: Amounts::read(&status.allocatable),
            plugin_gpus: capacity.sum(&settings.gpu_resources),
            has_renamed_replicas: settings.has_renamed_replicas(&capacity),
            capacity,
        }
    }

    /// Its domain for a topology key. In a layer for which it has no label, a node is only known to be near itself.
    pub(crate) fn domain(&self, key: &str) -> Option<&String> {
        match key.strip_prefix(WITHIN) {
            Some(layer) => self.topology.get(layer).or(Some(&self.name)),
            None if key == HOSTNAME => Some(&self.name),
            None => self.labels.get(key),
        }
    }
}

fn facts(device: &api::Device, driver: &str) -> Facts {
    let path = |table: &str, name: &str| match name.contains('/') {
        true => format!("{table}/{name}"),
        false => format!("{table}/{driver}/{name}"),
    };
    let attributes = device.attributes.iter().filter_map(|(name, value)| {
        let value = (value.string.clone().map(Scalar::Text))
            .or(value.int.map(Scalar::Int))
            .or(value.bool.map(Scalar::Bool))
            .or(value.version.clone().map(Scalar::Version))?;
        Some((path("attributes", name), value))
    });
    let capacity = device.capacity.iter().filter_map(|(name, amount)| {
        Some((
            path("capacity", name),
            Scalar::Quantity(quantity(&amount.value, 3)?),
        ))
    });
    attributes
        .chain(capacity)
        .chain([("driver".into(), Scalar::Text(driver.into()))])
        .collect()
}

impl Device {
    /// True if this device is that whole GPU or a part of it. A VFIO device may be any GPU unless both have a PCI address.
    pub(crate) fn overlaps(&self, gpu: &Self) -> bool {
        if !self.is_vfio {
            return self.uuid == gpu.uuid;
        }
        let [own, other] =
            [self, gpu].map(|device| PCI_ADDRESS.iter().find_map(|path| device.facts.get(*path)));
        own.zip(other).is_none_or(|(own, other)| own == other)
    }

    /// The node of a ResourceSlice, and its devices.
    pub(crate) fn all_of(slice: &Value, settings: &Settings) -> (String, Vec<Self>) {
        let api::Slice { spec } = api::parse(slice);
        let devices = spec.devices.into_iter().map(|device| {
            let facts = facts(&device, &spec.driver);
            let text =
                |name: &str| match facts.get(&format!("attributes/{}/{name}", settings.driver)) {
                    Some(Scalar::Text(text)) if !text.is_empty() => Some(text),
                    _ => None,
                };
            let [is_mig, is_vfio] = ["mig", "vfio"]
                .map(|prefix| text("type").is_some_and(|kind| kind.starts_with(prefix)));
            Self {
                id: DeviceId {
                    pool: spec.pool.name.clone(),
                    name: device.name,
                    driver: spec.driver.clone(),
                },
                uuid: text("parentUUID")
                    .or(text("uuid"))
                    .cloned()
                    .unwrap_or_default(),
                is_whole: spec.driver == settings.driver && !is_mig && !is_vfio,
                is_vfio,
                generation: spec.pool.generation,
                is_withheld: !Taint::all_of(&device.taints, false).is_empty()
                    || !device.binding_conditions.is_empty(),
                is_divisible: device.allow_multiple_allocations
                    || !device.consumes_counters.is_empty(),
                facts,
            }
        });
        (spec.node_name, devices.collect())
    }
}
