//! Thread-safe read access to the job history.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use berth_raft_store::{HistoryRecord, HistoryStore};
use berth_replica::{HistoryLookup, IdOrder};
use berth_state::{FinishedJob, query};
use berth_types::{JobFilter, JobId};
use tracing::error;

use super::decode;
use super::index::{BLOCK_ROWS, HistoryIndex, RowFilter};
use crate::storage::error_chain;

/// Index rows at most this far apart are fetched in one read.
const MAX_ROW_GAP: u64 = 16;
/// Records that a search decodes at once.
const DECODE_BATCH: usize = 64;

/// The store and its index.
pub(crate) struct HistoryArchive {
    pub(super) store: Arc<dyn HistoryStore>,
    pub(super) index: HistoryIndex,
}

impl HistoryArchive {
    pub(super) fn new(store: Arc<dyn HistoryStore>, index: HistoryIndex) -> Arc<Self> {
        index.set_unloaded_through(store.last_seq().unwrap_or(0));
        Arc::new(Self { store, index })
    }

    /// Loads the newest block of the index that is not in memory yet. Missing rows are rebuilt from their records.
    pub(super) fn load_index_block(&self) {
        let newest = self.index.unloaded_through();
        let oldest = newest.saturating_sub(BLOCK_ROWS) + 1;
        let is_complete = self.index.load(oldest, newest);
        if !is_complete {
            self.index.put(&self.read_range(oldest, newest));
        }
        let is_done = oldest - 1 <= self.store.purged_through();
        self.index
            .set_unloaded_through(if is_done { 0 } else { oldest - 1 });
    }

    /// True if old records were deleted, and no others are missing.
    pub(crate) fn lacks_only_purged(&self) -> bool {
        let purged = self.store.purged_through();
        purged > 0 && Some(self.store.count() + purged) == self.store.last_seq()
    }

    pub(crate) fn look_up(&self, lookup: &HistoryLookup) -> Vec<FinishedJob> {
        match *lookup {
            HistoryLookup::Job(job) => self.job(job).into_iter().collect(),
            // Sequence numbers start at 1, so nothing comes before that.
            HistoryLookup::Newest { before, limit } if before > 1 && limit > 0 => {
                self.read_range(before.saturating_sub(limit.into()).max(1), before - 1)
            }
            HistoryLookup::Newest { .. } => Vec::new(),
            HistoryLookup::List {
                ref filter,
                before,
                limit,
            } => self.list(filter, before, limit),
            HistoryLookup::ById {
                ref filter,
                ref seqs,
                ref ids,
                order,
                limit,
            } => self.list_by_id(filter, seqs, ids, order, limit),
        }
    }

    pub(super) fn job(&self, JobId(job): JobId) -> Option<FinishedJob> {
        match self.store.get(job) {
            Ok(data) => data.and_then(|data| decode(&data)),
            Err(error) => {
                error!(error = %error_chain(&error), job, "cannot read the history");
                None
            }
        }
    }

    /// Scans the store. A read error is logged, and yields no records.
    pub(super) fn scan(
        &self,
        from_seq: u64,
        limit: usize,
        newest_first: bool,
    ) -> Vec<HistoryRecord> {
        self.store
            .scan(from_seq, limit, newest_first)
            .unwrap_or_else(|error| {
                error!(error = %error_chain(&error), "cannot read the history");
                Vec::new()
            })
    }

    /// Returns up to `limit` matching jobs with sequence numbers below `before`, newest first.
    pub(super) fn list(&self, filter: &JobFilter, before: u64, limit: u32) -> Vec<FinishedJob> {
        let row_filter = RowFilter::new(filter);
        let limit = limit as usize;
        let mut jobs = Vec::new();
        let last_seq = self.store.last_seq().unwrap_or(0);
        let mut next = before.saturating_sub(1).min(last_seq);
        let purged = self.store.purged_through();
        // Narrow down in order of cost: by the posting lists, then by the index rows, then by the decoded records.
        while next > purged
            && let candidates @ [.., last] = &self.index.candidates(&row_filter, next)[..]
        {
            for nearby in candidates.chunk_by(|newer, older| newer - older <= MAX_ROW_GAP) {
                let seqs = self.filter_by_rows(nearby, &row_filter);
                let runs = seqs.chunk_by(|newer, older| newer - older == 1);
                for batch in runs.flat_map(|run| run.chunks(DECODE_BATCH)) {
                    let found = self.read_range(batch[batch.len() - 1], batch[0]);
                    let matching = found
                        .into_iter()
                        .filter(|job| query::matches_finished(filter, job));
                    jobs.extend(matching.take(limit - jobs.len()));
                    if jobs.len() == limit {
                        return jobs;
                    }
                }
            }
            next = last - 1;
        }
        jobs
    }

    /// Answers [`HistoryLookup::ById`]. The index rows give the order, so few records beyond the result are decoded.
    fn list_by_id(
        &self,
        filter: &JobFilter,
        seqs: &Range<u64>,
        ids: &Range<JobId>,
        order: IdOrder,
        limit: u32,
    ) -> Vec<FinishedJob> {
        let row_filter = RowFilter::new(filter);
        let read = |seq: u64| self.read_range(seq, seq).pop();
        let mut seq_by_id = BTreeMap::new();
        let oldest = seqs.start.max(self.store.purged_through() + 1);
        for first in (oldest..seqs.end).step_by(BLOCK_ROWS as usize) {
            let last = (first + BLOCK_ROWS).min(seqs.end) - 1;
            for (seq, row) in (first..).zip(self.index.rows(first, last)) {
                let id = match row {
                    Some(row) => row_filter.may_match(&row).then_some(JobId(row.job)),
                    None => read(seq).map(|record| record.job.id),
                };
                if let Some(id) = id
                    && ids.contains(&id)
                {
                    seq_by_id.insert(id, seq);
                }
            }
        }
        let mut sorted: Vec<u64> = seq_by_id.into_values().collect();
        if order == IdOrder::Descending {
            sorted.reverse();
        }
        let records = sorted.into_iter().filter_map(read);
        let matching = records.filter(|job| query::matches_finished(filter, job));
        matching.take(limit as usize).collect()
    }

    /// Drops the sequence numbers that their index rows rule out. `seqs` is descending and not empty.
    fn filter_by_rows(&self, seqs: &[u64], filter: &RowFilter<'_>) -> Vec<u64> {
        let oldest = seqs[seqs.len() - 1];
        let rows = self.index.rows(oldest, seqs[0]);
        let may_match =
            |seq: &u64| rows[(seq - oldest) as usize].is_none_or(|row| filter.may_match(&row));
        seqs.iter().copied().filter(may_match).collect()
    }

    /// Returns the jobs with sequence numbers `oldest..=newest`, newest first.
    fn read_range(&self, oldest: u64, newest: u64) -> Vec<FinishedJob> {
        let count = usize::try_from(newest - oldest + 1).unwrap_or(usize::MAX);
        let newest_first = true;
        let scanned = self.store.scan(newest, count, newest_first);
        let records = scanned.unwrap_or_else(|_| {
            // A damaged record must not hide its neighbours.
            let read_one = |seq| {
                self.scan(seq, 1, newest_first)
                    .pop()
                    .filter(|(found, ..)| *found == seq)
            };
            (oldest..=newest).rev().filter_map(read_one).collect()
        });
        // If the range has gaps, the scan also returns older records.
        let in_range = records.into_iter().take_while(|(seq, _, _)| *seq >= oldest);
        in_range.filter_map(|(_, _, data)| decode(&data)).collect()
    }
}
