//! Free capacity from one round to the next, so that a round reads only the nodes that have changed.
//!
//! If the nodes in service or their hardware change, everything is built anew. A plan never depends on what was kept.

use std::sync::Arc;

use berth_state::{Node, State, Table};
use berth_types::NodeId;
use imbl::ordmap::DiffItem;

use crate::capacity::Capacity;
use crate::capacity::free::Look;

/// The capacity of the last round.
#[derive(Debug, Default)]
pub struct CapacityCache {
    /// Shared with that round's view.
    nodes: Table<NodeId, Node>,
    capacity: Option<Capacity>,
    /// What would be free if nothing ran; built when first needed.
    emptied: Option<Capacity>,
}

impl CapacityCache {
    /// What is free on the nodes in service. Has to be [put back](Self::put_back).
    pub fn take(&mut self, state: &State) -> Capacity {
        let before = std::mem::replace(&mut self.nodes, state.nodes.clone());
        if let Some(mut capacity) = self.capacity.take()
            && before
                .diff(&state.nodes)
                .all(|change| follow(&mut capacity, &change))
        {
            capacity.reset(state.lines.len());
            return capacity;
        }
        self.emptied = None;
        Capacity::of(state)
    }

    /// Returns what [`take`](Self::take) lent, whatever was taken from it. No node may be left closed.
    pub fn put_back(&mut self, capacity: Capacity) {
        self.capacity = Some(capacity);
    }

    /// The same nodes as if nothing ran on them. Nothing may be taken from it.
    pub(crate) fn emptied(&mut self) -> &mut Capacity {
        self.emptied.get_or_insert_with(|| {
            Capacity::of_nodes(
                self.nodes.values().filter(|node| node.is_schedulable()),
                Look::Emptied,
            )
        })
    }
}

/// False if the change needs a new capacity.
fn follow(capacity: &mut Capacity, change: &DiffItem<'_, '_, NodeId, Arc<Node>>) -> bool {
    let (old, new) = match change {
        DiffItem::Add(_, node) | DiffItem::Remove(_, node) => return !node.is_schedulable(),
        DiffItem::Update { old, new } => (old.1, new.1),
    };
    let Some(seat) = capacity.seat_of(new.id) else {
        return !new.is_schedulable();
    };
    capacity.seats[seat as usize].node = Arc::clone(new);
    capacity.now.touched.push(seat);
    new.is_schedulable()
        && old.spec == new.spec
        && old.named == new.named
        && old.host_capacity() == new.host_capacity()
        && old
            .gpus
            .iter()
            .zip(&new.gpus)
            .all(|(old, new)| (old.blocked, old.foreign) == (new.blocked, new.foreign))
}
