//! Topology domains: the sets of nodes below one switch of a network [`TopologyLayer`].

use std::collections::BTreeMap;

use berth_state::Node;
use berth_types::TopologyLayer;

/// Domain ids by layer, then by node index. Empty for a layer that no node reports.
#[derive(Debug, Default)]
pub(crate) struct TopologyDomains([Vec<Option<u32>>; TopologyLayer::ALL.len()]);

impl TopologyDomains {
    pub(crate) fn from_nodes(nodes: &[&Node]) -> Self {
        Self(TopologyLayer::ALL.map(|layer| number_domains(nodes, layer)))
    }

    /// Returns the layers that some node reports, lowest first.
    pub(crate) fn layers(&self) -> impl Iterator<Item = TopologyLayer> + '_ {
        let layers = TopologyLayer::ALL.into_iter().zip(&self.0);
        layers
            .filter(|(_, by_node)| !by_node.is_empty())
            .map(|(layer, _)| layer)
    }

    pub(crate) fn domain_id(&self, layer: TopologyLayer, node_index: u32) -> Option<u32> {
        let by_node = &self.0[layer as usize];
        by_node.get(node_index as usize).copied().flatten()
    }
}

/// Returns each node's domain id in one layer, or nothing if no node reports the layer.
fn number_domains(nodes: &[&Node], layer: TopologyLayer) -> Vec<Option<u32>> {
    let mut ids = BTreeMap::new();
    let mut by_node = Vec::with_capacity(nodes.len());
    for node in nodes {
        let next_id = u32::try_from(ids.len()).unwrap_or(u32::MAX);
        let path = node.spec.domain_path(layer);
        by_node.push(path.map(|path| *ids.entry(path).or_insert(next_id)));
    }
    if ids.is_empty() { Vec::new() } else { by_node }
}
