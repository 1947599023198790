//! Reading the history, from any thread.

use std::sync::Arc;

use berth_raft_store::{HistoryRecord, HistoryStore};
use berth_replica::HistoryLookup;
use berth_state::{FinishedJob, query};
use berth_types::{JobFilter, JobId};
use tracing::error;

use super::decode;
use super::index::{BLOCK, Index, Wanted};
use crate::storage::chain;

/// Rows this close are read together, with those between them.
const NEAR: u64 = 16;
/// Records that a search decodes at once.
const AT_ONCE: usize = 64;

/// The store and its index.
pub(crate) struct Archive {
    pub(super) store: Arc<dyn HistoryStore>,
    pub(super) index: Index,
}

impl Archive {
    pub(super) fn new(store: Arc<dyn HistoryStore>, index: Index) -> Arc<Self> {
        index.set_behind(store.last_seq().unwrap_or(0));
        Arc::new(Self { store, index })
    }

    /// Loads one more block of the index. Missing rows are made from their records.
    pub(super) fn catch_up(&self) {
        let newest = self.index.behind();
        let oldest = newest.saturating_sub(BLOCK) + 1;
        if !self.index.load(oldest, newest) {
            self.index.put(&self.read(oldest, newest));
        }
        let is_done = oldest - 1 <= self.store.purged_through();
        self.index.set_behind(if is_done { 0 } else { oldest - 1 });
    }

    /// True if old records were deleted, and no others are missing.
    pub(crate) fn lacks_only_purged(&self) -> bool {
        let purged = self.store.purged_through();
        purged > 0 && Some(self.store.count() + purged) == self.store.last_seq()
    }

    pub(crate) fn look_up(&self, lookup: &HistoryLookup) -> Vec<FinishedJob> {
        match *lookup {
            HistoryLookup::Job(job) => self.job(job).into_iter().collect(),
            HistoryLookup::Newest { before, limit } if before > 1 && limit > 0 => {
                self.read(before.saturating_sub(limit.into()).max(1), before - 1)
            }
            HistoryLookup::Newest { .. } => Vec::new(),
            HistoryLookup::List {
                ref filter,
                before,
                limit,
            } => self.list(filter, before, limit),
        }
    }

    pub(super) fn job(&self, JobId(job): JobId) -> Option<FinishedJob> {
        match self.store.get(job) {
            Ok(data) => data.and_then(|data| decode(&data)),
            Err(failure) => {
                error!(error = %chain(&failure), job, "cannot read the history");
                None
            }
        }
    }

    pub(super) fn scan(
        &self,
        from_seq: u64,
        most: usize,
        newest_first: bool,
    ) -> Vec<HistoryRecord> {
        self.store
            .scan(from_seq, most, newest_first)
            .unwrap_or_else(|failure| {
                error!(error = %chain(&failure), "cannot read the history");
                Vec::new()
            })
    }

    pub(super) fn list(&self, filter: &JobFilter, before: u64, limit: u32) -> Vec<FinishedJob> {
        let (wanted, limit, mut jobs) = (Wanted::of(filter), limit as usize, Vec::new());
        let mut next = before
            .saturating_sub(1)
            .min(self.store.last_seq().unwrap_or(0));
        let purged = self.store.purged_through();
        while next > purged
            && let candidates @ [.., last] = &self.index.candidates(&wanted, next)[..]
        {
            for near in candidates.chunk_by(|newer, older| newer - older <= NEAR) {
                let first = near[near.len() - 1];
                let rows = self.index.rows(first, near[0]);
                let may_match =
                    |seq: &u64| rows[(seq - first) as usize].is_none_or(|row| wanted.may_be(&row));
                let seqs = Vec::from_iter(near.iter().copied().filter(may_match));
                for run in seqs
                    .chunk_by(|newer, older| newer - older == 1)
                    .flat_map(|run| run.chunks(AT_ONCE))
                {
                    let found = self.read(run[run.len() - 1], run[0]).into_iter();
                    jobs.extend(
                        found
                            .filter(|job| query::matches_finished(filter, job))
                            .take(limit - jobs.len()),
                    );
                    if jobs.len() == limit {
                        return jobs;
                    }
                }
            }
            next = last - 1;
        }
        jobs
    }

    /// Records of these numbers, newest first.
    fn read(&self, oldest: u64, newest: u64) -> Vec<FinishedJob> {
        let count = usize::try_from(newest - oldest + 1).unwrap_or(usize::MAX);
        let records = self.store.scan(newest, count, true).unwrap_or_else(|_| {
            // A damaged record must not hide its neighbours.
            let one = |seq| {
                self.scan(seq, 1, true)
                    .pop()
                    .filter(|record| record.0 == seq)
            };
            (oldest..=newest).rev().filter_map(one).collect()
        });
        // With numbers missing there are older ones among them.
        let wanted = records.into_iter().take_while(|(seq, _, _)| *seq >= oldest);
        wanted.filter_map(|(_, _, data)| decode(&data)).collect()
    }
}
