//! Reads for dashboards: the cluster overview, job metrics and GPU allocations.
//!
//! Dashboards poll continuously, so the overview and the allocations can be fetched incrementally.

mod allocations;
mod holdings;
mod tiles;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::Response;
use berth_api::views::{ClusterOverview, JobMetricsView, OverviewRequest};
use berth_state::{FinishedJob, Job, JobKind, query};
use berth_types::{ClusterEvent, NodeId, ServiceName};
use imbl::OrdMap;

use super::ReadSnapshot;
use crate::leader::Leader;

/// From its high bits to its low ones, a version consists of the Raft term, the tenure and a counter.
const TERM_SHIFT: u32 = 40;
const TENURE_SHIFT: u32 = 32;

/// Tracks the version at which each node last changed, starting with the first overview request.
#[derive(Default)]
pub(crate) struct ChangeTracker {
    /// The first version of this leader's tenure, so that versions from earlier leaders are not mistaken for its own.
    pub(super) base_version: u64,
    pub(super) versions: NodeVersions,
    pub(super) bridges: super::pods::BridgeBaselines,
    pub(crate) lists: super::list_snapshots::ListSnapshots,
}

#[derive(Clone, Default)]
pub(super) struct NodeVersions {
    /// The oldest version that allows an incremental overview, and the newest version. `None` until tracking starts.
    span: Option<(u64, u64)>,
    /// The version at which each node last changed.
    nodes: OrdMap<NodeId, u64>,
}

impl ChangeTracker {
    /// `tenure` counts the times that this master has started to serve. The term is not enough, because a master starts
    /// again within the same term after it corrects the cluster's time.
    pub(crate) fn new(term: u64, tenure: u8) -> Self {
        Self {
            base_version: (term << TERM_SHIFT) + (u64::from(tenure) << TENURE_SHIFT),
            ..Self::default()
        }
    }

    pub(super) fn start_tracking(&mut self) {
        self.versions
            .span
            .get_or_insert((self.base_version, self.base_version));
    }

    /// Starts a new version, in which the `touched` nodes and those that `events` name have changed.
    pub(crate) fn record(&mut self, touched: &BTreeSet<NodeId>, events: &[Arc<ClusterEvent>]) {
        if let Some((first, newest)) = &mut self.versions.span {
            *newest += 1;
            // Only a full overview shows that a node is gone.
            if events.iter().any(|event| &*event.kind == "node.removed") {
                *first = *newest;
            }
            let named = events.iter().filter_map(|event| event.node);
            for node in touched.iter().copied().chain(named) {
                self.versions.nodes.insert(node, *newest);
            }
        }
    }
}

impl Leader<'_> {
    pub(super) fn job_metrics(&self, job: &Job) -> Response {
        let minutes = if job.kind() == JobKind::Service {
            self.minute_stats(&ServiceName::from_spec(&job.spec))
        } else {
            Vec::new()
        };
        Response::Curves(Box::new(JobMetricsView {
            user: job.spec.user.clone(),
            series: self.metric_series(job),
            ranks: self.rank_step_rates(job),
            minutes,
            unobserved_reason: self.unobserved_reason(job),
            disabled_hooks: self.disabled_hooks(job),
        }))
    }
}

impl ReadSnapshot {
    pub(super) fn overview(&self, request: &OverviewRequest) -> Response {
        let state = &self.state;
        let after = request.changed_after;
        let (first, version) = self.versions.span.unwrap_or_default();
        let is_full = !(first..=version).contains(&after);
        let nodes: Vec<_> = if is_full {
            state.nodes.values().collect()
        } else {
            // New readings do not count as a change, so the client asks for further nodes to refresh them.
            let (refresh_from, refresh_count) = request.more;
            let refreshed = state
                .nodes
                .range(refresh_from..)
                .take(refresh_count as usize);
            let mut ids: BTreeSet<NodeId> = refreshed.map(|(id, _)| *id).collect();
            for (id, changed_at) in &self.versions.nodes {
                if *changed_at > after {
                    ids.insert(*id);
                }
            }
            ids.iter().filter_map(|id| state.nodes.get(id)).collect()
        };

        let mut jobs = BTreeMap::new();
        let node_tiles = nodes.into_iter().map(|node| {
            // A disconnected node's last readings are stale.
            let readings: &[_] = match self.agents.telemetry.get(&node.id) {
                Some(digests) if self.agents.connected.contains_key(&node.id) => &digests[..],
                _ => &[],
            };
            tiles::node_tiles(state, node, readings, &mut jobs)
        });
        let alarm = state.alarm.as_ref().or(self.alarm.as_ref());
        Response::Overview(Box::new(ClusterOverview {
            version,
            is_whole: is_full,
            nodes: node_tiles.collect(),
            jobs,
            counts: (query::pending_count(state), state.active.len() as u64),
            next_event: state.next_event,
            time_ms: self.now_ms.max(state.time_ms),
            alarm: alarm.cloned().unwrap_or_default(),
        }))
    }
}

pub(super) fn finished_metrics(found: &FinishedJob) -> Response {
    Response::Curves(Box::new(JobMetricsView {
        user: found.job.spec.user.clone(),
        series: found.job.metrics.as_deref().cloned().unwrap_or_default(),
        ..JobMetricsView::default()
    }))
}
