//! Reads for those who watch all the time. They cost what has changed, not what there is.

mod allocations;
mod tiles;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::Response;
use berth_api::views::{Holdings, HoldingsRequest, JobCurves, Overview, OverviewRequest};
use berth_state::{FinishedJob, Job, query};
use berth_types::{Event, JobId, MAX_PAGE, NodeId, ServiceName};
use imbl::OrdMap;

use super::{HISTORY_PAGE, Snapshot};
use crate::HistoryLookup;
use crate::leader::Leader;

/// When nodes have changed. Nothing is kept until somebody asks.
#[derive(Default)]
pub(crate) struct Changes {
    /// Versions count from here, so that none of an earlier leadership is taken for one of this.
    pub(super) base: u64,
    pub(super) versions: Versions,
    pub(super) bridges: super::pods::Told,
}

#[derive(Clone, Default)]
pub(super) struct Versions {
    /// The first version, and the newest.
    span: Option<(u64, u64)>,
    nodes: OrdMap<NodeId, u64>,
}

impl Changes {
    /// A master takes office again within its term after it has set the cluster's time; `office` tells these apart.
    pub(crate) fn new(term: u64, office: u8) -> Self {
        Self {
            base: (term << 40) + (u64::from(office) << 32),
            ..Self::default()
        }
    }

    /// Keeps versions from now on.
    pub(super) fn begin(&mut self) {
        self.versions.span.get_or_insert((self.base, self.base));
    }

    pub(crate) fn note(&mut self, touched: &BTreeSet<NodeId>, events: &[Arc<Event>]) {
        if let Some((first, newest)) = &mut self.versions.span {
            *newest += 1;
            // Only a whole overview shows that a node is gone.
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
    pub(super) fn job_curves(&self, job: &Job) -> Response {
        let service = job.service.as_ref().map(|_| ServiceName::of(&job.spec));
        Response::Curves(Box::new(JobCurves {
            user: job.spec.user.clone(),
            curves: self.curves_of(job),
            ranks: self.rank_paces(job),
            minutes: service.map_or_else(Vec::new, |name| self.minutes_of(&name)),
        }))
    }
}

impl Snapshot {
    pub(super) fn overview(&self, request: &OverviewRequest) -> Response {
        let (state, after, (from, more)) = (&self.state, request.changed_after, request.more);
        let (first, version) = self.versions.span.unwrap_or_default();
        let is_whole = !(first..=version).contains(&after);
        let nodes = if is_whole {
            Vec::from_iter(state.nodes.values())
        } else {
            let changed = self.versions.nodes.iter().filter(|(_, at)| **at > after);
            let more = state.nodes.range(from..).take(more as usize);
            let ids = (changed.map(|(id, _)| id)).chain(more.map(|(id, _)| id));
            let ids = BTreeSet::from_iter(ids).into_iter();
            Vec::from_iter(ids.filter_map(|id| state.nodes.get(id)))
        };
        let mut jobs = BTreeMap::new();
        let nodes = nodes.into_iter().map(|node| {
            // What a silent node has said last is not what its GPUs do now.
            let readings = self.agents.telemetry.get(&node.id);
            let readings = readings.filter(|_| self.agents.connected.contains_key(&node.id));
            tiles::node_tiles(state, node, readings.map_or(&[], |own| own), &mut jobs)
        });
        Response::Overview(Box::new(Overview {
            version,
            is_whole,
            nodes: nodes.collect(),
            jobs,
            counts: (query::waiting(state), state.active.len() as u64),
            next_event: state.next_event,
            time_ms: self.now_ms.max(state.time_ms),
            alarm: state
                .alarm
                .clone()
                .or_else(|| self.alarm.clone())
                .unwrap_or_default(),
        }))
    }

    /// A page of unfinished jobs, or what to ask the history for.
    pub(super) fn holdings(
        &self,
        request: &HoldingsRequest,
    ) -> Result<Response, Box<HistoryLookup>> {
        let (state, token) = (&self.state, request.page_token.unwrap_or(0));
        if token & HISTORY_PAGE != 0 {
            let before = token & !HISTORY_PAGE;
            let left = before.saturating_sub(request.after_finished.saturating_add(1));
            let limit = left.min(MAX_PAGE.into()) as u32;
            return Err(HistoryLookup::Newest { before, limit }.into());
        }
        // Every job that was ever placed has an account.
        let ids = state.accounts.range(JobId(token)..).map(|(id, _)| *id);
        let mut ids = Vec::from_iter(ids.take(MAX_PAGE as usize + 1));
        let more = ids.drain(ids.len().min(MAX_PAGE as usize)..).next();
        let finished = (state.finished > request.after_finished).then_some(state.finished + 1);
        let jobs = ids.iter().filter_map(|id| state.job(*id));
        Ok(Response::Holdings(Holdings {
            attempts: jobs.flat_map(|job| allocations::holdings(job)).collect(),
            next: (more.map(|id| id.0)).or(finished.map(|before| HISTORY_PAGE | before)),
            finished: state.finished,
        }))
    }
}

pub(super) fn finished_curves(found: &FinishedJob) -> Response {
    Response::Curves(Box::new(JobCurves {
        user: found.job.spec.user.clone(),
        curves: found.job.curves.as_deref().cloned().unwrap_or_default(),
        ..JobCurves::default()
    }))
}

pub(super) fn finished_holdings(
    request: &HoldingsRequest,
    found: &[FinishedJob],
    finished: u64,
) -> Response {
    let is_wanted =
        |one: &&FinishedJob| one.ended_ms >= request.from_ms && one.seq > request.after_finished;
    let last = found.last().filter(is_wanted);
    let last = last.filter(|last| last.seq - 1 > request.after_finished);
    let wanted = found.iter().filter(is_wanted);
    Response::Holdings(Holdings {
        attempts: wanted
            .flat_map(|one| allocations::holdings(&one.job))
            .collect(),
        next: last.map(|last| HISTORY_PAGE | last.seq),
        finished,
    })
}
