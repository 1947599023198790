//! Compact, incremental responses for dashboards that poll a cluster.

use std::collections::BTreeMap;

use berth_types::metric_series::JobMetricSeries;
use berth_types::{Epoch, JobId, NodeId};
use serde::{Deserialize, Serialize};

/// Selects the nodes of a [`ClusterOverview`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverviewRequest {
    /// Selects nodes that changed after this [`ClusterOverview::version`], or all if 0.
    pub changed_after: u64,
    /// First id and number of further nodes to include, to refresh their telemetry.
    pub more: (NodeId, u32),
}

/// The state of the cluster's GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterOverview {
    /// Grows with every change.
    pub version: u64,
    /// Whether `nodes` has all nodes, and not only the changed ones.
    pub is_whole: bool,
    /// Sorted by id.
    pub nodes: Vec<NodeTiles>,
    /// The jobs that have GPUs on `nodes`.
    pub jobs: BTreeMap<JobId, JobName>,
    /// Numbers of pending and of placed jobs.
    pub counts: (u64, u64),
    /// Sequence number of the next event.
    pub next_event: u64,
    /// The replicated state's clock.
    pub time_ms: u64,
    /// A broken invariant that stopped scheduling; empty if all is well.
    pub alarm: String,
}

/// The fields of a job that all users may see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobName {
    pub name: String,
    pub user: String,
    pub queue: String,
}

/// A node in the overview, with one tile per GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTiles {
    pub id: NodeId,
    pub name: String,
    /// The model of the node's first GPU.
    pub model: String,
    /// Whether the GPUs are simulated.
    pub simulated: bool,
    /// `ready`, `draining`, `quarantined`, `lost` or `terminated`.
    pub state: String,
    /// Why the node is not ready.
    pub reason: String,
    /// Ordered by GPU index.
    pub gpus: Vec<GpuTile>,
}

/// A GPU in the overview. Unavailable readings are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuTile {
    /// The jobs that the GPU is allocated to.
    pub jobs: Vec<JobId>,
    /// The allocated share.
    pub milligpu: u32,
    /// Share of the time in which a kernel ran.
    pub util_pct: Option<u32>,
    /// Share of the GPU's memory in use.
    pub mem_pct: Option<u32>,
    pub temp_c: Option<u32>,
    /// The health stage, or empty if the GPU is healthy.
    pub fault: String,
}

/// A job's metrics over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMetricsView {
    pub user: String,
    /// Both reported and measured metrics.
    #[serde(rename = "curves")]
    pub series: JobMetricSeries,
    /// The current attempt's ranks that have reported steps.
    pub ranks: Vec<RankProgress>,
    /// Traffic per minute, oldest first, if the job is a service.
    pub minutes: Vec<ServiceMinute>,
    /// Why the ranks of a running training job cannot be compared; empty if they can.
    #[serde(default)]
    pub unobserved_reason: String,
    /// The Python hooks that are off in the current attempt, each with its reason.
    #[serde(default)]
    pub disabled_hooks: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankProgress {
    pub rank: u32,
    /// Number of completed steps.
    pub step: u64,
    /// Duration of the last step.
    pub step_us: Option<u64>,
    /// Empty unless the rank is a straggler.
    #[serde(rename = "slow")]
    pub straggler_reason: String,
    /// The rank of the task that runs the process.
    #[serde(default)]
    pub task: Option<u32>,
    #[serde(default)]
    pub node: String,
    /// An index into the node's GPUs, if it is known.
    #[serde(default)]
    pub gpu: Option<u32>,
    #[serde(default)]
    pub breakdown: Option<StepBreakdown>,
}

/// Where a rank's recent steps have spent their time, on average.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepBreakdown {
    pub compute_us: u64,
    pub input_us: u64,
    /// Time spent communicating with other ranks or waiting for them.
    pub wait_us: u64,
}

/// A service's traffic in one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMinute {
    /// Minutes since the Unix epoch.
    pub minute: u64,
    pub requests: u64,
    /// Requests that failed or missed the latency target.
    pub missed: u64,
    /// Ready replicas at the end of the minute.
    pub ready: u32,
    /// The number of requests that was forecast.
    pub forecast: Option<u64>,
}

/// Selects attempts. Those of unfinished jobs come first, then those of finished jobs, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationsRequest {
    /// Skips jobs that ended before this time.
    pub from_ms: u64,
    /// Skips this many of the earliest finished jobs. Pass [`AllocationsPage::finished`] from an earlier listing's
    /// first page.
    pub after_finished: u64,
    /// The previous page's `next`.
    pub page_token: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationsPage {
    pub attempts: Vec<AttemptAllocation>,
    /// The token of the next page, if there is one.
    pub next: Option<u64>,
    /// Number of jobs that have finished so far.
    pub finished: u64,
}

/// The GPUs that were allocated to an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptAllocation {
    pub job: JobId,
    pub epoch: Epoch,
    pub name: JobName,
    /// When the attempt was placed.
    pub started_ms: u64,
    /// `None` while the GPUs are still allocated.
    pub ended_ms: Option<u64>,
    /// Time from submission to placement. Set only for a job's first attempt.
    pub waited_ms: Option<u64>,
    /// Node and index of each GPU. Empty for attempts from before release 0.3.0.
    pub gpus: Vec<(NodeId, u16)>,
}
