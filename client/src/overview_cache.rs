//! A copy of the cluster's GPUs that is kept up to date by what has changed.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::{GetOverviewRequest, JobName, NodeTiles, Overview};

use crate::client::Client;
use crate::error::Error;

/// Nodes whose readings are fetched each time, in turn.
const READ_AT_ONCE: u32 = 250;

/// All nodes.
#[derive(Debug, Default)]
pub struct Tiles {
    /// By id, each with the [`Self::serial`] at which it has last changed.
    pub nodes: BTreeMap<u32, (u64, NodeTiles)>,
    /// At least those that hold GPUs.
    pub jobs: BTreeMap<u64, JobName>,
    /// The last answer, without its nodes and jobs.
    pub last: Overview,
    /// Counts the refreshes.
    pub serial: u64,
    next_read: u32,
}

impl Tiles {
    /// Asks the leader once.
    pub async fn refresh(&mut self, client: &Client) -> Result<(), Error> {
        let request = GetOverviewRequest {
            changed_after: self.last.version,
            more: READ_AT_ONCE,
            more_from: self.next_read,
        };
        let mut news = client.overview(request).await?;
        self.serial += 1;
        if news.whole {
            self.nodes.clear();
        }
        for node in std::mem::take(&mut news.nodes) {
            if self
                .nodes
                .get(&node.id)
                .is_none_or(|(_, known)| *known != node)
            {
                self.nodes.insert(node.id, (self.serial, node));
            }
        }
        self.jobs.append(&mut news.jobs);
        self.last = news;
        let mut later = self.nodes.range(self.next_read..);
        self.next_read = later.nth(READ_AT_ONCE as usize).map_or(0, |(id, _)| *id);
        if self.jobs.len() as u64 > 2 * self.last.running + 1_000 {
            let gpus = self.nodes.values().flat_map(|(_, node)| &node.gpus);
            let held = BTreeSet::from_iter(gpus.flat_map(|gpu| &gpu.jobs));
            self.jobs.retain(|id, _| held.contains(id));
        }
        Ok(())
    }
}
