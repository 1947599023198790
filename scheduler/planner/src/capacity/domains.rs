//! Topology domains: the sets of nodes below one switch of a network [`TopologyLayer`].

use std::collections::BTreeMap;

use berth_types::TopologyLayer;

use berth_state::Node;

/// Domain ids by layer, then by node index. Empty for a layer that no node reports.
#[derive(Debug, Default)]
pub(crate) struct TopologyDomains([Vec<Option<u32>>; TopologyLayer::ALL.len()]);

impl TopologyDomains {
    pub(crate) fn from_nodes<'n>(nodes: &[&'n Node]) -> Self {
        Self(TopologyLayer::ALL.map(|layer| {
            let mut ids: BTreeMap<[&str; TopologyLayer::ALL.len()], u32> = BTreeMap::new();
            let domain_id = |&node: &&'n Node| {
                let next_id = u32::try_from(ids.len()).unwrap_or(u32::MAX);
                let name = node.spec.domain_path(layer)?;
                Some(*ids.entry(name).or_insert(next_id))
            };
            let by_node: Vec<Option<u32>> = nodes.iter().map(domain_id).collect();
            if by_node.iter().any(Option::is_some) {
                by_node
            } else {
                Vec::new()
            }
        }))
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
