//! Nodes, masters and the whole cluster as callers see them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::MasterInfo;
use crate::host::Isolation;
use crate::{GpuDigest, HealthView, JobId, JobState, MasterId, NodeId, NodeSpec, NodeState};

/// A node as shown to people and scripts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeView {
    /// Its id.
    pub id: NodeId,
    /// What it offers.
    pub spec: Arc<NodeSpec>,
    /// Whether it can be used.
    pub state: NodeState,
    /// Why it drains or is lost.
    pub reason: String,
    /// Since when it is in this state.
    pub since_ms: u64,
    /// Share used of each GPU in thousandths, by index.
    pub used_milligpu: Vec<u32>,
    /// CPUs in use, in thousandths.
    pub used_millicpu: u32,
    /// Memory in use.
    pub used_mem_bytes: u64,
    /// Tasks on it.
    pub tasks: u32,
    /// Jobs on it, ascending.
    pub jobs: Vec<JobId>,
    /// True if the leader hears it now.
    pub connected: bool,
    /// How it isolates tasks, while it is connected.
    pub isolation: Isolation,
    /// The node's own health first, then that of its GPUs; what was never unwell is not listed.
    pub health: Vec<HealthView>,
    /// Newest readings of its GPUs, as far as the leader has heard any.
    pub telemetry: Vec<GpuDigest>,
}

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
