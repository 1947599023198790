//! What the stores of connected nodes have, and who gets which item from whom. The leader's memory alone: agents tell it anew with
//! each registration.
//!
//! One node gets an item from its origin while the others wait. Then each node that has it serves a few at a time, so a gang of any
//! size has it after a number of copies that grows with the logarithm.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_proto::v1;
use tokio::sync::Notify;

/// Copies of one item that a node sends at a time.
const FAN_OUT: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Stores {
    table: Mutex<Table>,
    /// Somebody who waits may have a turn now.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct Table {
    nodes: BTreeMap<String, Store>,
    /// By item and number of the turn.
    turns: BTreeMap<(String, u64), Turn>,
}

#[derive(Debug)]
struct Store {
    session: u64,
    address: String,
    items: BTreeMap<String, v1::StoredItem>,
}

#[derive(Debug)]
struct Turn {
    to: String,
    /// `None` is the origin.
    from: Option<String>,
}

impl Stores {
    fn lock(&self) -> MutexGuard<'_, Table> {
        // Every change is complete in itself.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node says what it has. Of one that a user runs, others take only what they can check by its name.
    pub(crate) fn on_stored(
        &self,
        node: &str,
        session: u64,
        stored: v1::Stored,
        is_personal: bool,
    ) {
        let mut items: BTreeMap<_, _> = stored
            .items
            .into_iter()
            .map(|item| (item.name.clone(), item))
            .collect();
        let mut table = self.lock();
        table
            .turns
            .retain(|(name, _), turn| turn.to != node || !items.contains_key(name));
        let address = stored.address;
        items.retain(|name, item| {
            !address.is_empty()
                && (!is_personal
                    || name
                        .split_once(':')
                        .is_some_and(|(_, hash)| hash == item.sha256))
        });
        table.nodes.insert(
            node.to_owned(),
            Store {
                session,
                address,
                items,
            },
        );
        self.changed.notify_waiters();
    }

    pub(crate) fn on_gone(&self, node: &str, session: u64) {
        let mut table = self.lock();
        if table
            .nodes
            .get(node)
            .is_some_and(|store| store.session == session)
        {
            table.nodes.remove(node);
            self.changed.notify_waiters();
        }
    }

    /// Begins a node's turn; `None` if it has to wait.
    pub(crate) fn begin(
        &self,
        number: u64,
        asked: &v1::LocateRequest,
    ) -> Option<v1::LocateResponse> {
        let mut table = self.lock();
        let mut busy: BTreeMap<Option<&String>, usize> = BTreeMap::new();
        let turns = table
            .turns
            .range((asked.name.clone(), 0)..=(asked.name.clone(), u64::MAX));
        for (_, turn) in turns.filter(|(_, turn)| turn.to != asked.node) {
            *busy.entry(turn.from.as_ref()).or_default() += 1;
        }
        let others = table
            .nodes
            .iter()
            .filter(|(node, _)| **node != asked.node && !asked.not_from.contains(node));
        let holders = others.filter_map(|(node, store)| {
            Some((
                busy.get(&Some(node)).copied().unwrap_or(0),
                node,
                store,
                store.items.get(&asked.name)?,
            ))
        });
        let holder = match holders.min_by_key(|(sending, ..)| *sending) {
            Some((FAN_OUT.., ..)) => return None,
            None if busy.contains_key(&None) => return None,
            best => best.map(|(_, node, store, item)| v1::ItemHolder {
                node: node.clone(),
                address: store.address.clone(),
                item: Some(item.clone()),
            }),
        };
        let turn = Turn {
            to: asked.node.clone(),
            from: holder.as_ref().map(|holder| holder.node.clone()),
        };
        table.turns.insert((asked.name.clone(), number), turn);
        Some(v1::LocateResponse { holder })
    }

    pub(crate) fn end(&self, name: String, number: u64) {
        if self.lock().turns.remove(&(name, number)).is_some() {
            self.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_asks_the_origin_and_the_others_each_other() {
        let stores = Stores::default();
        let ask = |node: u64| {
            let asked = v1::LocateRequest {
                node: format!("n{node}"),
                name: "sif:x".into(),
                not_from: Vec::new(),
            };
            stores.begin(node, &asked).map_or("wait".into(), |turn| {
                turn.holder.map_or("origin".into(), |holder| holder.node)
            })
        };
        let has = |node: &str, is_personal| {
            let items = vec![v1::StoredItem {
                name: "sif:x".into(),
                sha256: "y".into(),
                bytes: 1,
            }];
            stores.on_stored(
                node,
                1,
                v1::Stored {
                    address: "a:1".into(),
                    items,
                    datasets: Vec::new(),
                },
                is_personal,
            );
        };
        has("of-a-user", true);
        assert_eq!([ask(1), ask(2)], ["origin", "wait"]);
        stores.end("sif:x".into(), 1);
        assert_eq!([ask(2), ask(3)], ["origin", "wait"]);
        has("n2", false);
        assert_eq!([ask(3), ask(4), ask(5)], ["n2", "n2", "wait"]);
        has("n3", false);
        assert_eq!([ask(5), ask(6)], ["n3", "n2"]);
    }
}
