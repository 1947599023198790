//! The network in three layers: nodes in racks, racks in pods, pods on spines.

use std::collections::BTreeMap;

use berth_config::ConfigSection;
use berth_types::{NodeSpec, TopologyLayer};

/// Maximum number of children of one switch.
const MAX_FAN_OUT: u64 = 1 << 20;
/// The highest plausible oversubscription of a layer.
const MAX_OVERSUBSCRIPTION: f64 = 1_000.0;

/// How nodes are wired. A count of 0 means that this layer is not described.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetworkWiring {
    /// Nodes below one top-of-rack switch.
    pub nodes_per_rack: u64,
    /// Racks below one pod (aggregation) switch.
    pub racks_per_pod: u64,
    /// Pods below one spine (core) switch.
    pub pods_per_spine: u64,
    /// See [`SimCluster::oversubscription`](berth_world::workload_sim::SimCluster::oversubscription).
    pub oversubscription: BTreeMap<TopologyLayer, f64>,
}

impl NetworkWiring {
    pub(super) fn read(mut section: ConfigSection<'_>) -> Self {
        let mut count = |key| section.count(key, 1..=MAX_FAN_OUT);
        let nodes = count("nodes_per_rack");
        let racks = count("racks_per_pod");
        let pods = count("pods_per_spine");
        if racks.is_some() && nodes.is_none() {
            let hint = "set the rack size if you set the pod size";
            section.report_missing("nodes_per_rack", hint);
        }
        if pods.is_some() && racks.is_none() {
            let hint = "set the pod size if you set the spine size";
            section.report_missing("racks_per_pod", hint);
        }

        let mut oversubscription = BTreeMap::new();
        for (layer, key) in [
            (TopologyLayer::Rack, "rack_oversubscription"),
            (TopologyLayer::Pod, "pod_oversubscription"),
            (TopologyLayer::Spine, "spine_oversubscription"),
        ] {
            if let Some(ratio) = section.number(key, 1.0..=MAX_OVERSUBSCRIPTION) {
                oversubscription.insert(layer, ratio);
            }
        }
        Self {
            nodes_per_rack: nodes.unwrap_or(0),
            racks_per_pod: racks.unwrap_or(0),
            pods_per_spine: pods.unwrap_or(0),
            oversubscription,
        }
    }

    /// Puts node number `index` of the cluster into its rack, pod and spine, unless a listing already gave it a rack.
    pub(super) fn assign_location(&self, index: u64, node: &mut NodeSpec) {
        if self.nodes_per_rack == 0 || !node.rack.is_empty() {
            return;
        }
        let rack = index / self.nodes_per_rack;
        node.rack = format!("rack{rack}");
        let Some(pod) = rack.checked_div(self.racks_per_pod) else {
            return;
        };
        node.labels
            .insert(TopologyLayer::Pod.name().into(), format!("pod{pod}"));
        if let Some(spine) = pod.checked_div(self.pods_per_spine) {
            node.labels
                .insert(TopologyLayer::Spine.name().into(), format!("spine{spine}"));
        }
    }
}
