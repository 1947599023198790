//! Computes a pod's quota charge for GPUs that the masters do not place.
//!
//! A MIG instance or an AMD partition counts as one GPU, as it does for native jobs, and so does a VFIO device. A time-sliced or MPS
//! replica counts as its share of one. The node is not known yet, so the largest share on any node that the pod allows counts.

use berth_types::MILLI;

use crate::pod_request::PodSelector;
use crate::read::claim::DeviceRequest;
use crate::read::node::{DraDevice, KubeNode};
use crate::read::pod::Pod;
use crate::{Bridge, BridgeSettings};

const WHOLE_GPU: u64 = MILLI as u64;

impl BridgeSettings {
    /// True for an extended resource that counts GPUs, their partitions, or replicas of either.
    pub(crate) fn is_gpu_or_slice(&self, resource: &str) -> bool {
        let name = resource.trim_end_matches(".shared");
        self.gpu_resources
            .iter()
            .any(|gpu| gpu == name || gpu == resource)
            || name.starts_with("nvidia.com/mig-")
            || name.starts_with("amd.com/") && name.contains("px_nps")
    }
}

impl Bridge {
    pub(crate) fn charges_slices(&self) -> bool {
        self.has_release_0_5() && self.is_enabled(self.settings.charge_gpu_slices)
    }

    /// A node's MIG and VFIO devices under DRA.
    fn slice_devices(&self, node: &String) -> impl Iterator<Item = &DraDevice> {
        self.published_devices(node)
            .into_iter()
            .filter(|device| !device.is_whole_gpu && device.id.driver == self.settings.driver)
    }

    /// Finds out which of the changed nodes offer replicas, or slices under DRA.
    pub(crate) fn update_sliced_nodes(&mut self) {
        for name in &self.cache.dirty.nodes {
            let mut resources = self
                .cache
                .nodes
                .get(name)
                .into_iter()
                .flat_map(|node| node.capacity.0.keys());
            let has_slices = self.replicated.contains(name)
                || resources.any(|resource| resource.ends_with(".shared"))
                || self.slice_devices(name).next().is_some();
            if has_slices {
                self.sliced.insert(name.clone())
            } else {
                self.sliced.remove(name)
            };
        }
    }

    /// Thousandths of a GPU for one replica; `None` if the node offers no replicas under this name.
    fn replica_milligpu(&self, node: &KubeNode, resource: &str) -> Option<u64> {
        let name = resource.trim_end_matches(".shared");
        let count = node.capacity.amount(resource);
        let is_gpu = self.settings.gpu_resources.iter().any(|gpu| gpu == name);
        if count == 0 || name == resource && !(is_gpu && self.replicated.contains(&node.name)) {
            return None;
        }
        let label = node.labels.get(&format!("{name}.replicas"));
        let replicas = label
            .and_then(|text| text.parse::<u64>().ok())
            .filter(|replicas| *replicas > 1)
            .or_else(|| {
                let agent = self.agents.get(&node.name).filter(|_| is_gpu)?;
                count.checked_div(agent.gpus.len() as u64)
            });
        Some(WHOLE_GPU / replicas.unwrap_or(1).clamp(1, WHOLE_GPU))
    }

    /// How many MIG or VFIO devices a request gets on a node.
    fn slice_count(&self, node: &KubeNode, request: &DeviceRequest) -> Option<u64> {
        let class = self
            .cache
            .classes
            .get(&request.class)
            .filter(|_| !request.is_gpu)?;
        let filters = class.filters.as_ref().ok()?.iter().chain(&request.filters);
        let matching = self
            .slice_devices(&node.name)
            .filter(|device| {
                filters
                    .clone()
                    .all(|filter| filter.selects(&device.properties))
            })
            .count();
        (matching > 0).then(|| request.count.unwrap_or(matching as u64))
    }

    /// The quota charge for a pod. Whole GPUs must already have been removed from the selector's load.
    pub(crate) fn slice_milligpu(&self, pod: &Pod, selector: &PodSelector) -> u32 {
        if !self.charges_slices() {
            return 0;
        }
        let nodes = || {
            self.sliced
                .iter()
                .filter_map(|name| self.cache.nodes.get(name))
                .filter(|node| selector.rules.normally_allows(node))
        };
        let amounts = selector.load.amounts.0.iter();
        let extended = amounts
            .filter(|(name, _)| self.settings.is_gpu_or_slice(name))
            .map(|(name, count)| {
                let share = nodes()
                    .filter_map(|node| self.replica_milligpu(node, name))
                    .max();
                count.saturating_mul(share.unwrap_or(WHOLE_GPU))
            });
        let claim_milligpu = |requests: &[DeviceRequest]| {
            let counts = requests.iter().filter_map(|request| {
                request
                    .alternatives()
                    .flat_map(|request| nodes().filter_map(|node| self.slice_count(node, request)))
                    .max()
            });
            counts
                .fold(0, u64::saturating_add)
                .saturating_mul(WHOLE_GPU)
        };
        // The pods of a gang split the charge for a claim that they share.
        let shared = selector.shared.iter().map(|(name, requests)| {
            let users = self
                .cache
                .claimants
                .lookup(&(pod.namespace.clone(), name.clone()));
            let peers = users
                .filter_map(|uid| self.cache.pods.get(uid))
                .filter(|user| user.is_alive() && user.gang() == pod.gang());
            match claim_milligpu(requests) {
                0 => 0,
                milligpu => milligpu / peers.count().max(1) as u64,
            }
        });
        let claimed = selector
            .devices
            .iter()
            .map(|requests| claim_milligpu(requests));
        let sum = extended
            .chain(claimed)
            .chain(shared)
            .fold(0, u64::saturating_add);
        sum.try_into().unwrap_or(u32::MAX)
    }
}
