//! Pages of GPU allocations. A job that finishes between pages keeps its place among the unfinished ones.

use berth_api::Response;
use berth_api::views::{AllocationsPage, AllocationsRequest};
use berth_state::{FinishedJob, Job};
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{JobFilter, JobId, MAX_PAGE_SIZE};

use super::allocations;
use crate::reads::list_anchor::AnchoredCursor;
use crate::reads::{HISTORY_PAGE, ReadSnapshot};
use crate::{HistoryLookup, IdOrder};

const PAGE_JOBS: usize = MAX_PAGE_SIZE as usize;

impl ReadSnapshot {
    /// A page of unfinished jobs' GPU allocations, or the history lookup for the next page.
    pub(crate) fn holdings(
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
        let cursor = self.holdings_cursor(token);
        if cursor.finished == state.finished {
            return Ok(self.holdings_page(request, &[]));
        }
        let next = state.accounts.range(cursor.bound..).nth(PAGE_JOBS);
        Err(Box::new(HistoryLookup::ById {
            filter: JobFilter {
                finished: true,
                elements: true,
                ended_since_ms: request.from_ms,
                ..JobFilter::default()
            },
            seqs: cursor.finished + 1..state.finished + 1,
            ids: cursor.bound..next.map_or(JobId(u64::MAX), |(id, _)| *id),
            order: IdOrder::Ascending,
            // One job beyond the page gives the next token.
            limit: MAX_PAGE_SIZE + 1,
        }))
    }

    fn holdings_cursor(&self, token: u64) -> AnchoredCursor {
        let finished = self.state.finished;
        let bound = JobId(token);
        AnchoredCursor::decode(token, finished).unwrap_or(AnchoredCursor { bound, finished })
    }

    /// `found` is the result of the lookup that [`Self::holdings`] returned, if any.
    pub(crate) fn holdings_page(
        &self,
        request: &AllocationsRequest,
        found: &[FinishedJob],
    ) -> Response {
        let state = &self.state;
        let token = request.page_token.unwrap_or(0);
        if token & HISTORY_PAGE != 0 {
            return finished_holdings(request, found, state.finished);
        }
        let cursor = self.holdings_cursor(token);
        let mut jobs: Vec<&Job> = Vec::new();
        // Only jobs that were placed have allocations, and each of those has a ledger account.
        let placed = state
            .accounts
            .range(cursor.bound..)
            .filter_map(|(id, _)| state.job(*id));
        for job in placed.take(PAGE_JOBS + 1) {
            jobs.push(job);
        }
        for record in found {
            jobs.push(&record.job);
        }
        jobs.sort_by_key(|job| job.id);
        let next = match jobs.get(PAGE_JOBS).map(|job| job.id) {
            // An older leader would take an anchored token for a job id.
            Some(id) if state.cluster_version < RELEASE_0_5 => Some(id.0),
            Some(bound) => Some(AnchoredCursor { bound, ..cursor }.encode()),
            None if cursor.finished > request.after_finished => {
                Some(HISTORY_PAGE | (cursor.finished + 1))
            }
            None => None,
        };
        jobs.truncate(PAGE_JOBS);
        Response::Holdings(AllocationsPage {
            attempts: jobs
                .into_iter()
                .flat_map(allocations::allocations)
                .collect(),
            next,
            finished: state.finished,
        })
    }
}

/// A page of finished jobs' GPU allocations, from the lookup that [`ReadSnapshot::holdings`] returned.
fn finished_holdings(
    request: &AllocationsRequest,
    found: &[FinishedJob],
    finished: u64,
) -> Response {
    let is_in_range = |record: &&FinishedJob| {
        record.ended_ms >= request.from_ms && record.seq > request.after_finished
    };
    // Records come newest first, so another page follows if one older than the last may be in range.
    let last = found
        .last()
        .filter(|last| is_in_range(last) && last.seq - 1 > request.after_finished);
    let records = found.iter().filter(is_in_range);
    Response::Holdings(AllocationsPage {
        attempts: records
            .flat_map(|record| allocations::allocations(&record.job))
            .collect(),
        next: last.map(|last| HISTORY_PAGE | last.seq),
        finished,
    })
}
