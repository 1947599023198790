//! Masters and the whole cluster as callers see them.

use std::collections::BTreeMap;

use berth_types::{JobState, MasterId, MasterInfo};
use serde::{Deserialize, Serialize};

/// A master as shown to people and scripts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterView {
    /// Its id.
    pub id: MasterId,
    /// Where it listens.
    pub info: MasterInfo,
    /// True for the leader.
    pub leader: bool,
    /// True if it votes (a learner does not).
    pub voter: bool,
    /// Newest log index known to be on its disk.
    pub matched: u64,
    /// True if the leader heard it lately.
    pub reachable: bool,
    /// How far its clock is ahead of the middle one of all masters, if that is known. Added by the master that takes the call.
    #[serde(default)]
    pub clock_ahead_ms: Option<i64>,
    /// Its disk is too full for writes. Only the master that takes the call says this, of itself.
    #[serde(default)]
    pub is_disk_full: bool,
}

/// How many nodes are in which state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCounts {
    /// In service.
    pub ready: u32,
    /// Out of service for their health.
    pub quarantined: u32,
    /// Out of service by hand, or given back.
    pub draining: u32,
    /// Out of contact.
    pub lost: u32,
}

/// The cluster at a glance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusView {
    /// The cluster.
    pub cluster_id: u64,
    /// Format that all masters can apply.
    pub cluster_version: u32,
    /// Term of the leader.
    pub term: u64,
    /// Newest committed and applied index.
    pub applied: u64,
    /// Masters.
    pub masters: Vec<MasterView>,
    /// Jobs by state; finished ones counted since the cluster's start.
    pub jobs: BTreeMap<JobState, u64>,
    /// Nodes by state.
    pub nodes: NodeCounts,
    /// GPUs in thousandths: used, usable.
    pub milligpu: (u64, u64),
    /// Name of the policy that plans.
    pub policy: String,
    /// Planning rounds of this leader, and how long the last took in microseconds.
    pub rounds: (u64, u64),
    /// State time.
    pub time_ms: u64,
    /// A broken invariant that stopped scheduling; empty if all is well.
    pub alarm: String,
}
