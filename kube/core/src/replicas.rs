//! Nodes whose device plugin offers each GPU as several replicas, for time-slicing or MPS.
//!
//! The plugin picks the replicas, and the masters give pods only whole GPUs. So such a node's GPUs are withheld from the masters, and
//! the bridge counts replicas like any other extended resource.

use crate::read::amounts::ResourceAmounts;
use crate::read::pod::Pod;
use crate::{Bridge, BridgeSettings};

impl BridgeSettings {
    /// True if `amounts` includes replicas under the name that `renameByDefault` gives them.
    pub(crate) fn has_renamed_replicas(&self, amounts: &ResourceAmounts) -> bool {
        let is_gpu = |name: &str| self.gpu_resources.iter().any(|gpu| gpu == name);
        amounts
            .0
            .keys()
            .any(|name| name.strip_suffix(".shared").is_some_and(is_gpu) && !is_gpu(name))
    }
}

impl Bridge {
    /// Finds out which of the changed nodes offer replicas under the name of whole GPUs.
    pub(crate) fn update_replicated_nodes(&mut self) {
        for name in &self.cache.dirty.nodes {
            let is_replicated = self
                .cache
                .nodes
                .get(name)
                .zip(self.agents.get(name))
                .is_some_and(|(node, agent)| {
                    let gpus = agent.gpus.len() as u64;
                    // The label needs GPU Feature Discovery, which is optional.
                    let replicas = node
                        .labels
                        .get("nvidia.com/gpu.replicas")
                        .and_then(|count| count.parse::<u64>().ok());
                    node.plugin_gpus > gpus
                        && replicas.map_or(node.plugin_gpus.is_multiple_of(gpus), |count| count > 1)
                });
            if is_replicated {
                self.replicated.insert(name.clone())
            } else {
                self.replicated.remove(name)
            };
        }
    }

    /// True if the pod's extended-resource GPUs are replicas: it allows some nodes with replicas, and none with whole
    /// GPUs.
    pub(crate) fn requests_replicas(&self, pod: &Pod) -> bool {
        if pod.request.gpu_containers.is_empty() {
            return false;
        }
        if let Some((_, task)) = self.placement_of(&pod.uid) {
            return task.gpus.is_empty();
        }
        let nodes = &self.cache.nodes;
        let rules = &pod.request.rules;
        self.replicated
            .iter()
            .filter_map(|name| nodes.get(name))
            .any(|node| rules.normally_allows(node))
            && !nodes
                .values()
                .filter(|node| rules.normally_allows(node))
                .any(|node| {
                    let gpus = self
                        .agents
                        .get(&node.name)
                        .map_or(0, |agent| agent.gpus.len() as u64);
                    // A node also counts as having whole GPUs while its plugin or driver is down.
                    (1..=gpus).contains(&node.plugin_gpus)
                        || gpus > 0 && node.plugin_gpus == 0 && !node.has_renamed_replicas
                })
    }
}
