//! Which nodes are near each other: below one switch of a [`Layer`] of the network.

use std::collections::BTreeMap;

use berth_types::Layer;

use berth_state::Node;

/// Numbers of domains by layer, then seat. Nothing for a layer that no node tells of.
#[derive(Debug, Default)]
pub(crate) struct Domains([Vec<Option<u32>>; Layer::ALL.len()]);

impl Domains {
    pub(crate) fn of<'n>(nodes: &[&'n Node]) -> Self {
        Self(Layer::ALL.map(|layer| {
            let mut numbers: BTreeMap<[&str; Layer::ALL.len()], u32> = BTreeMap::new();
            let number = |&node: &&'n Node| {
                let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
                let name = node.spec.domain_path(layer)?;
                Some(*numbers.entry(name).or_insert(next))
            };
            let by_seat: Vec<Option<u32>> = nodes.iter().map(number).collect();
            match by_seat.iter().any(Option::is_some) {
                true => by_seat,
                false => Vec::new(),
            }
        }))
    }

    /// Layers that nodes tell of, from the nodes upwards.
    pub(crate) fn layers(&self) -> impl Iterator<Item = Layer> + '_ {
        let told = Layer::ALL.into_iter().zip(&self.0);
        told.filter(|(_, by_seat)| !by_seat.is_empty())
            .map(|(layer, _)| layer)
    }

    /// The domain of a seat.
    pub(crate) fn number(&self, layer: Layer, seat: u32) -> Option<u32> {
        let by_seat = &self.0[layer as usize];
        by_seat.get(seat as usize).copied().flatten()
    }
}
