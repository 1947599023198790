//! The network in three layers: nodes in racks, racks in pods, pods on spines.

use std::collections::BTreeMap;

use berth_config::Section;
use berth_types::{Layer, NodeSpec};

/// Most of anything below one of the next layer.
const MOST: u64 = 1 << 20;
/// Most oversubscription of a layer that is believed.
const MOST_OVERSUBSCRIBED: f64 = 1_000.0;

/// How nodes are wired. A count of 0 means that this layer is not described.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Wiring {
    /// Nodes below one top-of-rack switch.
    pub nodes_per_rack: u64,
    /// Racks below one pod (aggregation) switch.
    pub racks_per_pod: u64,
    /// Pods below one spine (core) switch.
    pub pods_per_spine: u64,
    /// See [`Cluster::oversubscription`](berth_world::workload_sim::Cluster::oversubscription).
    pub oversubscription: BTreeMap<Layer, f64>,
}

impl Wiring {
    pub(super) fn read(mut section: Section<'_>) -> Self {
        let mut count = |key| section.count(key, 1..=MOST);
        let nodes = count("nodes_per_rack");
        let racks = count("racks_per_pod");
        let pods = count("pods_per_spine");
        if racks.is_some() && nodes.is_none() {
            section.missing(
                "nodes_per_rack",
                "set the rack size if you set the pod size",
            );
        }
        if pods.is_some() && racks.is_none() {
            section.missing(
                "racks_per_pod",
                "set the pod size if you set the spine size",
            );
        }
        let mut oversubscription = BTreeMap::new();
        for (layer, key) in [
            (Layer::Rack, "rack_oversubscription"),
            (Layer::Pod, "pod_oversubscription"),
            (Layer::Spine, "spine_oversubscription"),
        ] {
            let times = section.number(key, 1.0..=MOST_OVERSUBSCRIBED);
            oversubscription.extend(times.map(|times| (layer, times)));
        }
        Self {
            nodes_per_rack: nodes.unwrap_or(0),
            racks_per_pod: racks.unwrap_or(0),
            pods_per_spine: pods.unwrap_or(0),
            oversubscription,
        }
    }

    /// Puts node number `index` of the cluster into its rack, pod and spine, unless the node has one.
    pub(super) fn place(&self, index: u64, node: &mut NodeSpec) {
        let Some(rack) = index.checked_div(self.nodes_per_rack) else {
            return;
        };
        if !node.rack.is_empty() {
            return;
        }
        node.rack = format!("rack{rack}");
        let Some(pod) = rack.checked_div(self.racks_per_pod) else {
            return;
        };
        node.labels
            .insert(Layer::Pod.name().into(), format!("pod{pod}"));
        if let Some(spine) = pod.checked_div(self.pods_per_spine) {
            node.labels
                .insert(Layer::Spine.name().into(), format!("spine{spine}"));
        }
    }
}
