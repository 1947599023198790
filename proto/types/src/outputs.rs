//! Saving the logs and results of ended tasks, so that they outlive their node.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{Epoch, JobView};

/// How long a node holds what it has taken over from a pool's node.
pub const MOVED_RETENTION_MS: u64 = 7 * 86_400_000;

/// Begins the `comment` in the global PAX header of an archive of results. A [`ResultsOrigin`] follows.
const ORIGIN_PREFIX: &str = "berth attempts: ";
const SHARED_ORIGIN: &str = "shared";

/// Identifies an archived working directory, whatever its node is called.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResultsOrigin {
    /// It is on one machine's disk, and these attempts have worked in it.
    Local(BTreeSet<u32>),
    /// It is on a network file system, so it has the results of all attempts.
    Shared,
}

impl ResultsOrigin {
    pub fn to_comment(&self) -> String {
        let text = match self {
            Self::Local(attempts) => Vec::from_iter(attempts.iter().map(u32::to_string)).join(" "),
            Self::Shared => SHARED_ORIGIN.to_owned(),
        };
        format!("{ORIGIN_PREFIX}{text}")
    }

    pub fn from_comment(comment: &str) -> Option<Self> {
        match comment.strip_prefix(ORIGIN_PREFIX)? {
            SHARED_ORIGIN => Some(Self::Shared),
            list => {
                let attempts = list.split(' ').map(|number| number.parse().ok());
                attempts.collect::<Option<_>>().map(Self::Local)
            }
        }
    }
}

/// How many ended attempts a job's record keeps.
pub const MAX_PAST_ATTEMPTS: usize = 16;

impl JobView {
    /// The numbers of the attempts that may have left the job's record.
    pub fn forgotten_attempts(&self) -> Range<u32> {
        match self.past.first() {
            Some(oldest) if self.past.len() >= MAX_PAST_ATTEMPTS => 1..oldest.epoch.0,
            _ => 0..0,
        }
    }
}

/// Has a drained node's outputs saved. The leader repeats it to that node and to the holder until it is done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputOrder {
    pub node: String,
    /// When the node was drained, which identifies the order.
    pub drained_ms: u64,
    /// `host:port` of the node's agent.
    pub address: String,
    /// The node that pulls the outputs; empty for the site's store.
    pub holder: String,
}

/// Answers an [`OutputOrder`]. It comes from the holder that the order names, or else from the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputProgress {
    pub node: String,
    pub drained_ms: u64,
    /// Jobs of which something is not saved yet; `None` until they are counted.
    pub jobs_left: Option<u64>,
    /// What has been written. A failed transfer is subtracted, so that retries do not look like progress.
    pub bytes: u64,
    /// The last failure, if any.
    pub error: String,
    /// From the node itself: a task with `download` patterns is not in the site's store. `None` until it has looked.
    #[serde(default)]
    pub has_results: Option<bool>,
}

/// What has become of the machine that ran a task, and of its outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputWhereabouts {
    /// Tells the job from an earlier one with its id.
    pub submitted_ms: u64,
    pub departure: Option<NodeDeparture>,
    /// The names of the nodes that may have taken the outputs over, the likeliest first.
    pub holders: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeDeparture {
    Terminated,
    Removed,
}

impl NodeDeparture {
    pub fn text(self) -> &'static str {
        match self {
            Self::Terminated => "was terminated by its pool",
            Self::Removed => "was removed",
        }
    }
}

/// What has become of the results in one of a job's working directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultsLocation {
    /// The last attempt that has worked there.
    pub epoch: Epoch,
    pub rank: u32,
    /// The node that ran it; empty if unknown.
    pub node: String,
    pub state: ResultsState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResultsState {
    InStore,
    /// On this node outside the pools.
    OnHolder(String),
    /// On a network file system.
    Shared,
    /// Only on the disk that they were written to. Has the store's error, if any.
    Unsaved(String),
    Lost(String),
    /// A place that may have them cannot be asked.
    Unknown(String),
}
