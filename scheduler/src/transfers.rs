//! Coordinates transfers of cached items between nodes. The state is only in the leader's memory: agents report their
//! caches on each registration.
//!
//! One node fetches an item from its origin while the others wait. Then each holder serves a few nodes at a time, so
//! the time to reach a whole gang is logarithmic in its size.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_proto::v1;
use tokio::sync::Notify;

/// Copies of one item that a node sends at a time.
const FAN_OUT: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct TransferTracker {
    table: Mutex<TransferTable>,
    /// Notified when a waiting node may be able to begin its transfer.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct TransferTable {
    nodes: BTreeMap<String, NodeCache>,
    /// Active transfers, by item name and transfer id.
    transfers: BTreeMap<(String, u64), ItemTransfer>,
}

#[derive(Debug)]
struct NodeCache {
    session: u64,
    address: String,
    items: BTreeMap<String, v1::StoredItem>,
}

#[derive(Debug)]
struct ItemTransfer {
    to: String,
    /// The source node, or `None` for the item's origin.
    from: Option<String>,
}

impl TransferTracker {
    fn lock(&self) -> MutexGuard<'_, TransferTable> {
        // Every change is complete in itself, so a poisoned lock still guards a usable table.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a node's cached items. From a user-run agent, only items whose name contains their hash are offered,
    /// since receivers can verify those.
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
            .transfers
            .retain(|(name, _), transfer| transfer.to != node || !items.contains_key(name));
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
            NodeCache {
                session,
                address,
                items,
            },
        );
        self.changed.notify_waiters();
    }

    pub(crate) fn on_disconnect(&self, node: &str, session: u64) {
        let mut table = self.lock();
        if table
            .nodes
            .get(node)
            .is_some_and(|cache| cache.session == session)
        {
            table.nodes.remove(node);
            self.changed.notify_waiters();
        }
    }

    /// Picks a source and registers the transfer. Returns `None` if the node has to wait.
    pub(crate) fn begin(
        &self,
        transfer_id: u64,
        request: &v1::LocateRequest,
    ) -> Option<v1::LocateResponse> {
        let mut table = self.lock();
        let mut active: BTreeMap<Option<&String>, usize> = BTreeMap::new();
        let transfers = table
            .transfers
            .range((request.name.clone(), 0)..=(request.name.clone(), u64::MAX));
        for (_, transfer) in transfers.filter(|(_, transfer)| transfer.to != request.node) {
            *active.entry(transfer.from.as_ref()).or_default() += 1;
        }
        let others = table
            .nodes
            .iter()
            .filter(|(node, _)| **node != request.node && !request.not_from.contains(node));
        let holders = others.filter_map(|(node, cache)| {
            Some((
                active.get(&Some(node)).copied().unwrap_or(0),
                node,
                cache,
                cache.items.get(&request.name)?,
            ))
        });
        let holder = match holders.min_by_key(|(sending, ..)| *sending) {
            Some((FAN_OUT.., ..)) => return None,
            None if active.contains_key(&None) => return None,
            best => best.map(|(_, node, cache, item)| v1::ItemHolder {
                node: node.clone(),
                address: cache.address.clone(),
                item: Some(item.clone()),
            }),
        };
        let transfer = ItemTransfer {
            to: request.node.clone(),
            from: holder.as_ref().map(|holder| holder.node.clone()),
        };
        table
            .transfers
            .insert((request.name.clone(), transfer_id), transfer);
        Some(v1::LocateResponse { holder })
    }

    pub(crate) fn end(&self, name: String, transfer_id: u64) {
        if self.lock().transfers.remove(&(name, transfer_id)).is_some() {
            self.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_node_fetches_from_origin_and_others_from_peers() {
        let tracker = TransferTracker::default();
        let locate = |node: u64| {
            let request = v1::LocateRequest {
                node: format!("n{node}"),
                name: "sif:x".into(),
                not_from: Vec::new(),
            };
            tracker
                .begin(node, &request)
                .map_or("wait".into(), |response| {
                    response
                        .holder
                        .map_or("origin".into(), |holder| holder.node)
                })
        };
        let report_cached = |node: &str, is_personal| {
            let items = vec![v1::StoredItem {
                name: "sif:x".into(),
                sha256: "y".into(),
                bytes: 1,
            }];
            tracker.on_stored(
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
        report_cached("of-a-user", true);
        assert_eq!([locate(1), locate(2)], ["origin", "wait"]);
        tracker.end("sif:x".into(), 1);
        assert_eq!([locate(2), locate(3)], ["origin", "wait"]);
        report_cached("n2", false);
        assert_eq!([locate(3), locate(4), locate(5)], ["n2", "n2", "wait"]);
        report_cached("n3", false);
        assert_eq!([locate(5), locate(6)], ["n3", "n2"]);
    }
}
