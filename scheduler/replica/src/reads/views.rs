//! Reads for clients that poll continuously. Their cost depends on what has changed, not on the size of the cluster.

mod allocations;
mod tiles;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::Response;
use berth_api::views::{
    AllocationsPage, AllocationsRequest, ClusterOverview, JobMetricsView, OverviewRequest,
};
use berth_state::{FinishedJob, Job, query};
use berth_types::{ClusterEvent, JobId, MAX_PAGE_SIZE, NodeId, ServiceName};
use imbl::OrdMap;

use super::{HISTORY_PAGE, ReadSnapshot};
use crate::HistoryLookup;
use crate::leader::Leader;

/// Tracks the version at which each node last changed, starting with the first overview request.
#[derive(Default)]
pub(crate) struct ChangeTracker {
    /// The first version of this leader's tenure, so that versions from earlier leaders are not mistaken for its own.
    pub(super) base: u64,
    pub(super) versions: NodeVersions,
    pub(super) bridges: super::pods::BridgeBaselines,
}

#[derive(Clone, Default)]
pub(super) struct NodeVersions {
    /// The first version, and the newest.
    span: Option<(u64, u64)>,
    nodes: OrdMap<NodeId, u64>,
}

impl ChangeTracker {
    /// `tenure` is needed because a master starts serving again, within the same term, after it sets the cluster's
    /// time.
    pub(crate) fn new(term: u64, tenure: u8) -> Self {
        Self {
            base: (term << 40) + (u64::from(tenure) << 32),
            ..Self::default()
        }
    }

    pub(super) fn start_tracking(&mut self) {
        self.versions.span.get_or_insert((self.base, self.base));
    }

    pub(crate) fn record(&mut self, touched: &BTreeSet<NodeId>, events: &[Arc<ClusterEvent>]) {
        if let Some((first, newest)) = &mut self.versions.span {
            *newest += 1;
            // Only a full overview shows that a node is gone.
            if events.iter().any(|event| &*event.kind == "node.removed") {
                *first = *newest;
            }
            let named = events.iter().filter_map(|event| event.node);
            let nodes = touched.iter().copied().chain(named);
            self.versions
                .nodes
                .extend(nodes.map(|node| (node, *newest)));
        }
    }
}

impl Leader<'_> {
    pub(super) fn job_metrics(&self, job: &Job) -> Response {
        let service = job
            .service
            .as_ref()
            .map(|_| ServiceName::from_spec(&job.spec));
        Response::Curves(Box::new(JobMetricsView {
            user: job.spec.user.clone(),
            series: self.metric_series(job),
            ranks: self.rank_step_rates(job),
            minutes: service.map_or_else(Vec::new, |name| self.minute_stats(&name)),
        }))
    }
}

impl ReadSnapshot {
    pub(super) fn overview(&self, request: &OverviewRequest) -> Response {
        let state = &self.state;
        let after = request.changed_after;
        let (from, more) = request.more;
        let (first, version) = self.versions.span.unwrap_or_default();
        let is_full = !(first..=version).contains(&after);
        let nodes = if is_full {
            state.nodes.values().collect::<Vec<_>>()
        } else {
            let changed = self
                .versions
                .nodes
                .iter()
                .filter(|(_, version)| **version > after);
            let more = state.nodes.range(from..).take(more as usize);
            let ids = changed.map(|(id, _)| id).chain(more.map(|(id, _)| id));
            let ids = BTreeSet::from_iter(ids).into_iter();
            ids.filter_map(|id| state.nodes.get(id)).collect::<Vec<_>>()
        };
        let mut jobs = BTreeMap::new();
        let nodes = nodes.into_iter().map(|node| {
            // A disconnected node's last readings are stale.
            let readings = self.agents.telemetry.get(&node.id);
            let readings = readings.filter(|_| self.agents.connected.contains_key(&node.id));
            tiles::node_tiles(
                state,
                node,
                readings.map_or(&[], |digests| digests),
                &mut jobs,
            )
        });
        Response::Overview(Box::new(ClusterOverview {
            version,
            is_whole: is_full,
            nodes: nodes.collect(),
            jobs,
            counts: (query::pending_count(state), state.active.len() as u64),
            next_event: state.next_event,
            time_ms: self.now_ms.max(state.time_ms),
            alarm: state
                .alarm
                .clone()
                .or_else(|| self.alarm.clone())
                .unwrap_or_default(),
        }))
    }

    /// A page of unfinished jobs' GPU allocations, or the history lookup for the next page.
    pub(super) fn holdings(
        &self,
        request: &AllocationsRequest,
    ) -> Result<Response, Box<HistoryLookup>> {
        let state = &self.state;
        let token = request.page_token.unwrap_or(0);
        if token & HISTORY_PAGE != 0 {
            let before = token & !HISTORY_PAGE;
            let remaining = before.saturating_sub(request.after_finished.saturating_add(1));
            let limit = remaining.min(MAX_PAGE_SIZE.into()) as u32;
            return Err(HistoryLookup::Newest { before, limit }.into());
        }
        // Every job that was ever placed has an account.
        let ids = state.accounts.range(JobId(token)..).map(|(id, _)| *id);
        let mut ids = Vec::from_iter(ids.take(MAX_PAGE_SIZE as usize + 1));
        let more = ids.drain(ids.len().min(MAX_PAGE_SIZE as usize)..).next();
        let finished = (state.finished > request.after_finished).then_some(state.finished + 1);
        let jobs = ids.iter().filter_map(|id| state.job(*id));
        Ok(Response::Holdings(AllocationsPage {
            attempts: jobs.flat_map(|job| allocations::allocations(job)).collect(),
            next: more
                .map(|id| id.0)
                .or(finished.map(|before| HISTORY_PAGE | before)),
            finished: state.finished,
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

pub(super) fn finished_holdings(
    request: &AllocationsRequest,
    found: &[FinishedJob],
    finished: u64,
) -> Response {
    let is_in_range = |record: &&FinishedJob| {
        record.ended_ms >= request.from_ms && record.seq > request.after_finished
    };
    let last = found.last().filter(is_in_range);
    let last = last.filter(|last| last.seq - 1 > request.after_finished);
    let records = found.iter().filter(is_in_range);
    Response::Holdings(AllocationsPage {
        attempts: records
            .flat_map(|record| allocations::allocations(&record.job))
            .collect(),
        next: last.map(|last| HISTORY_PAGE | last.seq),
        finished,
    })
}
