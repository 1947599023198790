//! Pages of jobs, and their tokens: the unfinished jobs first, then the history.

use std::cmp::Reverse;

use berth_api::Response;
use berth_state::query::{self, Cursor};
use berth_state::{FinishedJob, PendingKey, State};
use berth_types::{JobFilter, JobId, JobView};

use super::jobs::with_values;
use super::{Cost, HISTORY_PAGE, Snapshot, page_size};
use crate::HistoryLookup;

/// Set in the tokens of a list in queue order. The next two bits tell the kind of [`Cursor`].
const TURN_PAGE: u64 = 1 << 62;
const TAIL: u64 = 1 << 61;
const REST: u64 = 1 << 60;
/// A token of the tail has the job's id in its low bits, and above them the priority, saturated to 16 bits.
const ID_BITS: u32 = 44;

fn token_of(cursor: Cursor) -> u64 {
    TURN_PAGE
        | match cursor {
            Cursor::Head(at) => at as u64,
            Cursor::Tail(key) => {
                let priority = key.priority.0.clamp(i16::MIN.into(), i16::MAX.into()) as u16;
                TAIL | u64::from(priority) << ID_BITS | key.job.0
            }
            Cursor::Rest(job) => REST | job.0,
        }
}

fn cursor_of(state: &State, token: u64) -> Cursor {
    let job = JobId(token & ((1 << ID_BITS) - 1));
    match token & (TAIL | REST) {
        0 => Cursor::Head(job.0 as usize),
        TAIL => {
            let priority = Reverse(match (token >> ID_BITS) as i16 {
                i16::MIN | i16::MAX if let Some(job) = state.job(job) => job.spec.priority,
                // The job is gone. Repeating others is better than skipping them.
                i16::MAX => i32::MAX,
                priority => priority.into(),
            });
            Cursor::Tail(PendingKey { priority, job })
        }
        _ => Cursor::Rest(job),
    }
}

pub(super) fn cost(state: &State, filter: &JobFilter) -> Cost {
    let token = filter.page_token.unwrap_or(0);
    let unindexed = [
        &filter.queue,
        &filter.name_prefix,
        &filter.id_prefix,
        &filter.workflow,
    ];
    let whole = Cost::of(query::candidates(state, filter));
    let cost = match unindexed.iter().any(|text| text.is_some()) {
        true => whole,
        false => whole.min(Cost::of(page_size(filter.limit) as usize)),
    };
    // Even one job may have thousands of tasks.
    if token & HISTORY_PAGE == 0 {
        cost.max(Cost::Small)
    } else {
        Cost::Trivial
    }
}

/// A job as a list has it.
fn listed(filter: &JobFilter, mut view: JobView) -> JobView {
    if !filter.steps {
        view.steps = Vec::new();
    }
    view
}

impl Snapshot {
    /// A page of unfinished jobs, or what to ask the history for.
    pub(super) fn list(&self, filter: &JobFilter) -> Result<Response, Box<HistoryLookup>> {
        let (state, limit) = (&self.state, page_size(filter.limit));
        let lookup = |before| {
            Box::new(HistoryLookup::List {
                filter: filter.clone(),
                before,
                limit,
            })
        };
        let (page, mut next) = match filter.page_token.or(filter.in_turn.then_some(TURN_PAGE)) {
            Some(token) if token & HISTORY_PAGE != 0 => return Err(lookup(token & !HISTORY_PAGE)),
            Some(token) if token & TURN_PAGE != 0 => {
                let (order, from) = (self.order.all(state), cursor_of(state, token));
                let (page, next) = query::list_in_turn(state, order, filter, from, limit as usize);
                (page, next.map(token_of))
            }
            before => {
                let (page, more) =
                    query::list_jobs(state, filter, before.map(JobId), limit as usize);
                let next = page.last().filter(|_| more).map(|job| job.id.0);
                (page, next)
            }
        };
        let wants_finished = filter.finished || filter.states.iter().any(|s| s.is_final());
        if next.is_none() && wants_finished && state.finished > 0 {
            if page.is_empty() {
                return Err(lookup(state.finished + 1));
            }
            next = Some(HISTORY_PAGE | (state.finished + 1));
        }
        if !filter.briefs {
            let jobs = page
                .iter()
                .map(|job| listed(filter, self.view_of(job)))
                .collect();
            return Ok(Response::Jobs { jobs, next });
        }
        let (mut briefs, mut jobs) = (Vec::with_capacity(page.len()), Vec::new());
        for job in page {
            match self.brief_of(job) {
                Some(brief) => briefs.push(brief),
                None => jobs.push(listed(filter, self.view_of(job))),
            }
        }
        Ok(Response::Briefs { briefs, jobs, next })
    }
}

pub(super) fn finished_page(filter: &JobFilter, found: &[FinishedJob]) -> Response {
    let oldest = found.last().map_or(0, |job| job.seq);
    let is_full = found.len() >= page_size(filter.limit) as usize && oldest > 1;
    let views = found.iter().map(query::finished_view);
    Response::Jobs {
        jobs: views
            .map(|view| listed(filter, with_values(view)))
            .collect(),
        next: is_full.then_some(HISTORY_PAGE | oldest),
    }
}
