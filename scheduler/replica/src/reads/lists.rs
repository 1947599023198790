//! Paginated job lists: unfinished jobs first, then the history.
//!
//! A page token is a job id, unless `HISTORY_PAGE` or `QUEUE_ORDER_PAGE` is set in it.

use std::cmp::Reverse;

use berth_api::Response;
use berth_state::query::{self, JobListCursor};
use berth_state::{FinishedJob, PendingKey, State};
use berth_types::{JobFilter, JobId, JobView};

use super::jobs::rendered;
use super::{HISTORY_PAGE, ReadCost, ReadSnapshot, page_size};
use crate::HistoryLookup;

/// Set in the tokens of a list in queue order. The next two bits encode the kind of [`JobListCursor`].
const QUEUE_ORDER_PAGE: u64 = 1 << 62;
/// The cursor is among the pending jobs that the planner has not ranked.
const TAIL_CURSOR: u64 = 1 << 61;
/// The cursor is among the jobs that do not wait for resources.
const REST_CURSOR: u64 = 1 << 60;
/// The low bits hold a job id, or an index into the planner's ranking. A tail cursor has the job's priority above
/// them, saturated to 16 bits.
const ID_BITS: u32 = 44;

fn encode_token(cursor: JobListCursor) -> u64 {
    let position = match cursor {
        JobListCursor::Head(index) => index as u64,
        JobListCursor::Tail(key) => {
            let priority = key.priority.0.clamp(i16::MIN.into(), i16::MAX.into()) as u16;
            TAIL_CURSOR | (u64::from(priority) << ID_BITS) | key.job.0
        }
        JobListCursor::Rest(job) => REST_CURSOR | job.0,
    };
    QUEUE_ORDER_PAGE | position
}

fn decode_token(state: &State, token: u64) -> JobListCursor {
    let low_bits = token & ((1 << ID_BITS) - 1);
    let job = JobId(low_bits);
    match token & (TAIL_CURSOR | REST_CURSOR) {
        0 => JobListCursor::Head(low_bits as usize),
        TAIL_CURSOR => {
            let priority = Reverse(match (token >> ID_BITS) as i16 {
                // The priority may have been saturated, so read it from the job.
                i16::MIN | i16::MAX if let Some(job) = state.job(job) => job.spec.priority,
                // The job is gone. Repeating others is better than skipping them.
                i16::MAX => i32::MAX,
                priority => priority.into(),
            });
            JobListCursor::Tail(PendingKey { priority, job })
        }
        _ => JobListCursor::Rest(job),
    }
}

pub(super) fn cost(state: &State, filter: &JobFilter) -> ReadCost {
    // For a page of the history, the snapshot only builds the lookup.
    if filter.page_token.unwrap_or(0) & HISTORY_PAGE != 0 {
        return ReadCost::Trivial;
    }
    // These filters have no index, so filling one page may take a scan of every candidate.
    let unindexed = [
        &filter.queue,
        &filter.name_prefix,
        &filter.id_prefix,
        &filter.workflow,
    ];
    let full_scan = ReadCost::for_records(query::candidate_count(state, filter));
    let cost = if unindexed.iter().any(|text| text.is_some()) {
        full_scan
    } else {
        full_scan.min(ReadCost::for_records(page_size(filter.limit) as usize))
    };
    // Even one job may have thousands of tasks.
    cost.max(ReadCost::Small)
}

fn trim_for_list(filter: &JobFilter, mut view: JobView) -> JobView {
    if !filter.steps {
        view.steps = Vec::new();
    }
    view
}

impl ReadSnapshot {
    /// A page of unfinished jobs, or the history lookup for the next page.
    pub(super) fn list(&self, filter: &JobFilter) -> Result<Response, Box<HistoryLookup>> {
        let state = &self.state;
        let limit = page_size(filter.limit);
        let lookup = |before| {
            Box::new(HistoryLookup::List {
                filter: filter.clone(),
                before,
                limit,
            })
        };
        let first_token = filter.in_queue_order.then_some(QUEUE_ORDER_PAGE);
        let (page, mut next) = match filter.page_token.or(first_token) {
            Some(token) if token & HISTORY_PAGE != 0 => return Err(lookup(token & !HISTORY_PAGE)),
            Some(token) if token & QUEUE_ORDER_PAGE != 0 => {
                let order = self.order.pending_jobs(state);
                let from = decode_token(state, token);
                let (page, next) =
                    query::list_in_queue_order(state, order, filter, from, limit as usize);
                (page, next.map(encode_token))
            }
            before => {
                let (page, has_more) =
                    query::list_jobs(state, filter, before.map(JobId), limit as usize);
                let last_id = page.last().map(|job| job.id.0);
                (page, if has_more { last_id } else { None })
            }
        };

        // After the last unfinished job, the list continues in the history.
        let wants_finished =
            filter.finished || filter.states.iter().any(|job_state| job_state.is_final());
        if next.is_none() && wants_finished && state.finished > 0 {
            // Finished jobs are numbered from 1, and the lookup's bound is exclusive.
            let before_seq = state.finished + 1;
            if page.is_empty() {
                return Err(lookup(before_seq));
            }
            next = Some(HISTORY_PAGE | before_seq);
        }

        if !filter.briefs {
            let jobs = page
                .iter()
                .map(|job| trim_for_list(filter, self.view_of(job)))
                .collect();
            return Ok(Response::Jobs { jobs, next });
        }
        let mut briefs = Vec::with_capacity(page.len());
        let mut jobs = Vec::new();
        for job in page {
            match self.brief_of(job) {
                Some(brief) => briefs.push(brief),
                None => jobs.push(trim_for_list(filter, self.view_of(job))),
            }
        }
        Ok(Response::Briefs { briefs, jobs, next })
    }
}

pub(super) fn finished_page(filter: &JobFilter, found: &[FinishedJob]) -> Response {
    let oldest_seq = found.last().map_or(0, |job| job.seq);
    let has_more = found.len() >= page_size(filter.limit) as usize && oldest_seq > 1;
    let views = found.iter().map(query::finished_view);
    Response::Jobs {
        jobs: views
            .map(|view| trim_for_list(filter, rendered(view)))
            .collect(),
        next: has_more.then_some(HISTORY_PAGE | oldest_seq),
    }
}
