//! The node cache: uploads, images and datasets, each got once and kept in a bounded store. Everything here blocks.
//!
//! ```text
//! in the store? --no--> leader: who has it? --a node--> copied from there, checked by its hash
//!                                           `--nobody--> origin: masters (upload), registry or path (image)
//! ```
//! Datasets always come from the operator's program.

mod dataset;
mod image;
mod peers;
mod registry;
mod store;
mod subprocess;
mod upload;
mod version;

use std::sync::{Arc, Mutex};

use berth_proto::v1;
use berth_types::Account;
use tokio::sync::watch;

use crate::checkpoint::copies::Copies;
use crate::config::{Config, StoreKeys};
pub(crate) use store::Items;

/// The package makes this account.
const PULLER: &str = "berth-pull";

/// This node's way to them.
#[derive(Debug)]
pub(crate) struct NodeCache {
    pub(crate) items: Arc<Items>,
    pub(crate) keys: StoreKeys,
    /// Where the agent's stream goes.
    pub(crate) leader: watch::Sender<String>,
    node: String,
    /// Has the connections between nodes.
    copies: Arc<Copies>,
    /// Fetches datasets: no user, who could change what others get, and not root. `None` is the agent.
    account: Option<Account>,
    /// Pulls images, with logins that no fetch may read.
    puller: Option<Account>,
    /// Hashes of image files that were read before.
    hashes: Mutex<image::Hashes>,
}

impl NodeCache {
    pub(crate) fn new(
        config: &Config,
        items: Arc<Items>,
        copies: Arc<Copies>,
        separate: bool,
    ) -> std::io::Result<Self> {
        let keys = config.store.clone();
        let needs_account = separate && (keys.runtime.is_some() || keys.fetch_dataset.is_some());
        let missing = || std::io::Error::other(format!("there is no account `{}`", keys.account));
        let account = needs_account
            .then(|| berth_accounts::by_name(&keys.account)?.ok_or_else(missing))
            .transpose()?;
        let own = needs_account
            .then(|| berth_accounts::by_name(PULLER))
            .transpose()?
            .flatten();
        if needs_account && own.is_none() && keys.runtime.is_some() && keys.fetch_dataset.is_some()
        {
            return Err(std::io::Error::other(format!(
                "a node with images and datasets needs a second account: useradd --system {PULLER}"
            )));
        }
        Ok(Self {
            puller: own.or_else(|| account.clone()),
            items,
            keys,
            leader: watch::Sender::default(),
            node: config.node.name.clone(),
            copies,
            account,
            hashes: Mutex::default(),
        })
    }

    /// For the leader. Does not block.
    pub(crate) fn stored(&self) -> v1::Stored {
        let (datasets, items): (Vec<_>, _) = self
            .items
            .list()
            .into_iter()
            .partition(|item| item.name.starts_with(dataset::PREFIX));
        let mut datasets: Vec<String> = (datasets.iter())
            .filter_map(|item| Some(dataset::source_of(&item.name)?.to_owned()))
            .collect();
        // Of several versions, the one that was used last.
        let mut seen = std::collections::BTreeSet::new();
        datasets.retain(|source| seen.insert(source.clone()));
        v1::Stored {
            address: self.copies.address.clone(),
            items,
            datasets,
        }
    }
}
