//! Nodes whose device plugin offers each GPU as several replicas, for time-slicing or MPS.
//!
//! The plugin picks the replicas, and the masters give pods only whole GPUs. So such a node's GPUs are withheld from the masters, and
//! the bridge counts replicas like any other extended resource.

use crate::read::amounts::Amounts;
use crate::read::pod::Pod;
use crate::{Bridge, Settings};

impl Settings {
    /// True if these include replicas under the name that `renameByDefault` gives them.
    pub(crate) fn has_renamed_replicas(&self, amounts: &Amounts) -> bool {
        let is_gpu = |name: &str| self.gpu_resources.iter().any(|gpu| gpu == name);
        amounts
            .0
            .keys()
            .any(|name| name.strip_suffix(".shared").is_some_and(is_gpu) && !is_gpu(name))
    }
}

impl Bridge {
    /// Finds out which of the changed nodes offer replicas under the name of whole GPUs.
    pub(crate) fn review_replicas(&mut self) {
        for name in &self.mirror.due.nodes {
            let is_replicated = self
                .mirror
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
            match is_replicated {
                true => self.replicated.insert(name.clone()),
                false => self.replicated.remove(name),
            };
        }
    }

    /// True if the GPUs that a pod asks for by number are replicas: it allows nodes that have those, and none with whole GPUs.
    pub(crate) fn takes_replicas(&self, pod: &Pod) -> bool {
        if pod.wish.gpu_users.is_empty() {
            return false;
        }
        if let Some((_, task)) = self.place_of(&pod.uid) {
            return task.gpus.is_empty();
        }
        let (nodes, rules) = (&self.mirror.nodes, &pod.wish.rules);
        self.replicated
            .iter()
            .filter_map(|name| nodes.get(name))
            .any(|node| rules.usually_allows(node))
            && !nodes
                .values()
                .filter(|node| rules.usually_allows(node))
                .any(|node| {
                    let gpus = self
                        .agents
                        .get(&node.name)
                        .map_or(0, |agent| agent.gpus.len() as u64);
                    // Also while its plugin or driver is away.
                    (1..=gpus).contains(&node.plugin_gpus)
                        || gpus > 0 && node.plugin_gpus == 0 && !node.has_renamed_replicas
                })
    }
}
