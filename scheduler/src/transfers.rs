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

fn is_named_by_hash(item: &v1::StoredItem) -> bool {
    matches!(item.name.split_once(':'), Some((_, hash)) if hash == item.sha256)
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
        // A transfer is complete once its receiver has the item.
        table
            .transfers
            .retain(|(name, _), transfer| transfer.to != node || !items.contains_key(name));

        // A node without an address serves nothing to its peers.
        if stored.address.is_empty() {
            items.clear();
        } else if is_personal {
            items.retain(|_, item| is_named_by_hash(item));
        }
        let cache = NodeCache {
            session,
            address: stored.address,
            items,
        };
        table.nodes.insert(node.to_owned(), cache);
        self.changed.notify_waiters();
    }

    pub(crate) fn on_disconnect(&self, node: &str, session: u64) {
        let mut table = self.lock();
        if let Some(cache) = table.nodes.get(node)
            && cache.session == session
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
        let key = |id: u64| (request.name.clone(), id);
        let mut sending: BTreeMap<&String, usize> = BTreeMap::new();
        let mut is_origin_busy = false;
        let transfers = table.transfers.range(key(0)..=key(u64::MAX));
        // Ignore the node's own earlier transfers, so that a retry does not wait for them.
        for (_, transfer) in transfers.filter(|(_, transfer)| transfer.to != request.node) {
            match &transfer.from {
                Some(node) => *sending.entry(node).or_default() += 1,
                None => is_origin_busy = true,
            }
        }

        let load = |node: &String| sending.get(node).copied().unwrap_or(0);
        let least_loaded = table
            .nodes
            .iter()
            .filter(|(node, _)| **node != request.node && !request.not_from.contains(node))
            .filter(|(_, cache)| cache.items.contains_key(&request.name))
            .min_by_key(|(node, _)| load(node));
        let holder = match least_loaded {
            Some((node, _)) if load(node) >= FAN_OUT => return None,
            Some((node, cache)) => Some(v1::ItemHolder {
                node: node.clone(),
                address: cache.address.clone(),
                item: cache.items.get(&request.name).cloned(),
            }),
            None if is_origin_busy => return None,
            None => None,
        };

        let transfer = ItemTransfer {
            to: request.node.clone(),
            from: holder.as_ref().map(|holder| holder.node.clone()),
        };
        table.transfers.insert(key(transfer_id), transfer);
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
            match tracker.begin(node, &request).map(|located| located.holder) {
                Some(Some(holder)) => holder.node,
                Some(None) => "origin".to_owned(),
                None => "wait".to_owned(),
            }
        };
        let report_cached = |node: &str, is_personal| {
            let items = vec![v1::StoredItem {
                name: "sif:x".into(),
                sha256: "y".into(),
                bytes: 1,
            }];
            let stored = v1::Stored {
                address: "a:1".into(),
                items,
                datasets: Vec::new(),
            };
            tracker.on_stored(node, 1, stored, is_personal);
        };
        // A user-run agent's copy cannot be verified, so n1 goes to the origin.
        report_cached("of-a-user", true);
        assert_eq!([locate(1), locate(2)], ["origin", "wait"]);

        // n1 gives up, and n2 takes its place.
        tracker.end("sif:x".into(), 1);
        assert_eq!([locate(2), locate(3)], ["origin", "wait"]);

        // n2 serves `FAN_OUT` nodes at a time.
        report_cached("n2", false);
        assert_eq!([locate(3), locate(4), locate(5)], ["n2", "n2", "wait"]);

        // When n3 has the item, it becomes a source and frees one of n2's slots.
        report_cached("n3", false);
        assert_eq!([locate(5), locate(6)], ["n3", "n2"]);
    }
}
