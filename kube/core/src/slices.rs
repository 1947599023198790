//! What a pod is charged for GPUs that the masters do not place.
//!
//! A MIG instance or an AMD partition counts as one GPU, as it does for native jobs, and so does a VFIO device. A time-sliced or MPS
//! replica counts as its share of one. The node is not known yet, so the largest share on any node that the pod allows counts.

use berth_types::MILLI;

use crate::pod_request::Selector;
use crate::read::claim::Request;
use crate::read::node::{Device, Node};
use crate::read::pod::Pod;
use crate::{Bridge, Settings};

const WHOLE: u64 = MILLI as u64;

impl Settings {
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
    fn slice_devices(&self, node: &String) -> impl Iterator<Item = &Device> {
        self.published(node)
            .into_iter()
            .filter(|device| !device.is_whole && device.id.driver == self.settings.driver)
    }

    /// Finds out which of the changed nodes offer replicas, or slices under DRA.
    pub(crate) fn review_slices(&mut self) {
        for name in &self.mirror.due.nodes {
            let mut resources = self
                .mirror
                .nodes
                .get(name)
                .into_iter()
                .flat_map(|node| node.capacity.0.keys());
            let has_slices = self.replicated.contains(name)
                || resources.any(|resource| resource.ends_with(".shared"))
                || self.slice_devices(name).next().is_some();
            match has_slices {
                true => self.sliced.insert(name.clone()),
                false => self.sliced.remove(name),
            };
        }
    }

    /// Thousandths of a GPU for one replica; `None` if the node offers no replicas under this name.
    fn replica_share(&self, node: &Node, resource: &str) -> Option<u64> {
        let (name, count) = (
            resource.trim_end_matches(".shared"),
            node.capacity.of(resource),
        );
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
        Some(WHOLE / replicas.unwrap_or(1).clamp(1, WHOLE))
    }

    /// How many MIG or VFIO devices a request gets on a node.
    fn slices_for(&self, node: &Node, request: &Request) -> Option<u64> {
        let class = self
            .mirror
            .classes
            .get(&request.class)
            .filter(|_| !request.is_gpu)?;
        let filters = class.filters.as_ref().ok()?.iter().chain(&request.filters);
        let matching = self
            .slice_devices(&node.name)
            .filter(|device| filters.clone().all(|filter| filter.selects(&device.facts)))
            .count();
        (matching > 0).then(|| request.count.unwrap_or(matching as u64))
    }

    /// The charge for a pod with this selector, whose load has no whole GPUs any more.
    pub(crate) fn slice_milligpu(&self, pod: &Pod, selector: &Selector) -> u32 {
        if !self.charges_slices() {
            return 0;
        }
        let nodes = || {
            self.sliced
                .iter()
                .filter_map(|name| self.mirror.nodes.get(name))
                .filter(|node| selector.rules.usually_allows(node))
        };
        let amounts = selector.load.amounts.0.iter();
        let counted = amounts
            .filter(|(name, _)| self.settings.is_gpu_or_slice(name))
            .map(|(name, count)| {
                let share = nodes()
                    .filter_map(|node| self.replica_share(node, name))
                    .max();
                count.saturating_mul(share.unwrap_or(WHOLE))
            });
        let of_claim = |requests: &[Request]| {
            let counts = requests.iter().filter_map(|request| {
                request
                    .alternatives()
                    .flat_map(|request| nodes().filter_map(|node| self.slices_for(node, request)))
                    .max()
            });
            counts.fold(0, u64::saturating_add).saturating_mul(WHOLE)
        };
        // The pods of a gang split the charge for a claim that they share.
        let shared = selector.shared.iter().map(|(name, requests)| {
            let users = self
                .mirror
                .claimants
                .of(&(pod.namespace.clone(), name.clone()));
            let peers = users
                .filter_map(|uid| self.mirror.pods.get(uid))
                .filter(|user| user.is_alive() && user.gang() == pod.gang());
            match of_claim(requests) {
                0 => 0,
                milligpu => milligpu / peers.count().max(1) as u64,
            }
        });
        let claimed = selector.devices.iter().map(|requests| of_claim(requests));
        let sum = counted
            .chain(claimed)
            .chain(shared)
            .fold(0, u64::saturating_add);
        sum.try_into().unwrap_or(u32::MAX)
    }
}
