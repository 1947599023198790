//! Answers for those who watch a cluster all the time: short, and in parts.

use std::collections::BTreeMap;

use berth_types::metric_series::Curves;
use berth_types::{Epoch, JobId, NodeId};
use serde::{Deserialize, Serialize};

/// Which nodes an [`Overview`] is to have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverviewRequest {
    /// [`Overview::version`] of the last one: those that have changed since. All if 0.
    pub changed_after: u64,
    /// So many more, for their readings, from this id on.
    pub more: (NodeId, u32),
}

/// The cluster's GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// Grows with every change.
    pub version: u64,
    /// It has all nodes.
    pub is_whole: bool,
    /// By id.
    pub nodes: Vec<NodeTiles>,
    /// Those that hold GPUs of these nodes.
    pub jobs: BTreeMap<JobId, JobName>,
    /// Jobs without a place, and with one.
    pub counts: (u64, u64),
    /// The number of the next event.
    pub next_event: u64,
    /// State time.
    pub time_ms: u64,
    /// A broken invariant that stopped scheduling; empty if all is well.
    pub alarm: String,
}

/// What everybody may know of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobName {
    /// Its name.
    pub name: String,
    /// Its owner.
    pub user: String,
    /// Its queue.
    pub queue: String,
}

/// One node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTiles {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Of its first GPU.
    pub model: String,
    /// Its GPUs are pretended.
    pub simulated: bool,
    /// `ready`, `draining`, `quarantined` or `lost`.
    pub state: String,
    /// Why it is not ready.
    pub reason: String,
    /// By index.
    pub gpus: Vec<GpuTile>,
}

/// One GPU. What was not read is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuTile {
    /// Who holds it.
    pub jobs: Vec<JobId>,
    /// How much of it is held.
    pub milligpu: u32,
    /// Time with a kernel running.
    pub util_pct: Option<u32>,
    /// Memory in use.
    pub mem_pct: Option<u32>,
    /// Its temperature.
    pub temp_c: Option<u32>,
    /// Empty if it is healthy.
    pub fault: String,
}

/// How one job does over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCurves {
    /// Its owner.
    pub user: String,
    /// What it has reported, and what was measured.
    pub curves: Curves,
    /// Those of its current attempt that have reported steps.
    pub ranks: Vec<RankPace>,
    /// Of a service, oldest first.
    pub minutes: Vec<ServiceMinute>,
}

/// How far a rank is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankPace {
    /// Which.
    pub rank: u32,
    /// Steps done.
    pub step: u64,
    /// Duration of the last one.
    pub step_us: Option<u64>,
    /// Why it holds the others up; empty if it does not.
    pub slow: String,
}

/// A minute of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMinute {
    /// Since 1970.
    pub minute: u64,
    /// Requests that came.
    pub requests: u64,
    /// Those that failed or were late.
    pub missed: u64,
    /// Ready replicas at its end.
    pub ready: u32,
    /// Requests that were forecast for it.
    pub forecast: Option<u64>,
}

/// Which attempts to list: first those of unfinished jobs, then those of finished ones from the newest back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldingsRequest {
    /// Jobs that ended before are left out.
    pub from_ms: u64,
    /// So are the first so many that have finished: [`Holdings::finished`] of an earlier list's first page.
    pub after_finished: u64,
    /// Of the page before.
    pub page_token: Option<u64>,
}

/// A page of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// The page.
    pub attempts: Vec<Holding>,
    /// Where the next page starts, if there is one.
    pub next: Option<u64>,
    /// Jobs that have finished so far.
    pub finished: u64,
}

/// The GPUs that an attempt held.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// Its job.
    pub job: JobId,
    /// Its epoch.
    pub epoch: Epoch,
    /// Of its job.
    pub name: JobName,
    /// When it was placed.
    pub started_ms: u64,
    /// `None` while it has them.
    pub ended_ms: Option<u64>,
    /// From its job's submission, if it is the first.
    pub waited_ms: Option<u64>,
    /// Each by node and index. Empty for attempts from before release 0.3.0.
    pub gpus: Vec<(NodeId, u16)>,
}
