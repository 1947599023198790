//! The node cache: fetches uploads, images and datasets once, and keeps them in a bounded store. All I/O here is
//! blocking.
//!
//! ```text
//! in the store? --no--> leader: who has it? --a node--> copied from there, checked by its hash
//!                                           `--nobody--> origin: masters (upload), registry or path (image)
//! ```
//! Datasets never come from peers, but from S3 or the operator's program. Environments are built on each node.

mod dataset;
mod environment;
mod image;
mod peers;
mod registry;
mod s3;
mod store;
mod subprocess;
mod upload;
mod version;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};

use berth_proto::v1;
use berth_types::UnixAccount;
use tokio::sync::watch;

use crate::checkpoint::copies::CheckpointCopier;
use crate::config::{CacheConfig, DaemonConfig};
pub(crate) use store::CacheStore;
pub(crate) use subprocess::read_tail;
pub(crate) use upload::UNPACKED_DIR;

/// Created when Berth's package is installed.
const PULL_ACCOUNT: &str = "berth-pull";

/// Fetches uploads, images and datasets into this node's store.
#[derive(Debug)]
pub(crate) struct NodeCache {
    pub(crate) store: Arc<CacheStore>,
    pub(crate) config: CacheConfig,
    /// Address of the master that the agent is connected to.
    pub(crate) leader: watch::Sender<String>,
    node: String,
    /// Provides the runtime and dialler for node-to-node connections.
    copies: Arc<CheckpointCopier>,
    /// The account that fetches datasets: neither root nor a user, who could tamper with what others get. `None` means
    /// the agent's account.
    fetch_account: Option<UnixAccount>,
    /// The account that pulls images, with registry credentials that dataset fetches must not read.
    pull_account: Option<UnixAccount>,
    image_hashes: Mutex<image::ImageHashCache>,
    /// Newest first.
    s3_checks: Mutex<VecDeque<s3::VersionCheck>>,
}

impl NodeCache {
    /// `separate_accounts` is true if tasks run under their users' accounts. Fetches then need accounts of their own.
    pub(crate) fn new(
        config: &DaemonConfig,
        store: Arc<CacheStore>,
        copies: Arc<CheckpointCopier>,
        separate_accounts: bool,
    ) -> io::Result<Self> {
        let has_images = config.store.runtime.is_some();
        let has_datasets = config.store.fetch_dataset.is_some();
        let mut fetch_account = None;
        let mut pull_account = None;
        if separate_accounts && (has_images || has_datasets) {
            let name = &config.store.account;
            fetch_account = berth_accounts::lookup_by_name(name)?;
            if fetch_account.is_none() {
                return Err(io::Error::other(format!("there is no account `{name}`")));
            }
            pull_account = berth_accounts::lookup_by_name(PULL_ACCOUNT)?;
            if pull_account.is_none() && has_images && has_datasets {
                return Err(io::Error::other(format!(
                    "a node with images and datasets needs a second account: useradd --system {PULL_ACCOUNT}"
                )));
            }
        }
        Ok(Self {
            // One account is enough on a node that fetches only images or only datasets.
            pull_account: pull_account.or_else(|| fetch_account.clone()),
            store,
            config: config.store.clone(),
            leader: watch::Sender::default(),
            node: config.node.name.clone(),
            copies,
            fetch_account,
            image_hashes: Mutex::default(),
            s3_checks: Mutex::default(),
        })
    }

    /// Lists the cache's contents for the leader. Does not block.
    pub(crate) fn contents(&self) -> v1::Stored {
        let (datasets, items): (Vec<_>, _) = self
            .store
            .list()
            .into_iter()
            .filter(|item| !item.name.starts_with(environment::PREFIX))
            .partition(|item| item.name.starts_with(dataset::PREFIX));
        let mut datasets: Vec<String> = datasets
            .iter()
            .filter_map(|item| Some(dataset::source_of(&item.name)?.to_owned()))
            .collect();
        // List each source once, however many of its versions are cached.
        let mut seen = BTreeSet::new();
        datasets.retain(|source| seen.insert(source.clone()));
        v1::Stored {
            address: self.copies.address.clone(),
            items,
            datasets,
        }
    }
}
