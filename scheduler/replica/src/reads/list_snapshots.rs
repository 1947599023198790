//! The snapshots from which lists in queue order take their later pages. That order changes in every round, and no
//! token could hold it.

use std::collections::VecDeque;

use berth_api::Request;
use berth_state::query;
use berth_types::{ApiError, ErrorKind};

use super::lists::{SNAPSHOT_ID_MASK, snapshot_id};
use super::{HISTORY_PAGE, ReadSnapshot, page_size};
use crate::leader::Leader;

/// A snapshot keeps the records alive that have been replaced since.
const MAX_SNAPSHOTS: usize = 128;
const LIFETIME_MS: u64 = 120_000;

#[derive(Default)]
pub(crate) struct ListSnapshots {
    /// The least recently used comes first.
    kept: VecDeque<ReadSnapshot>,
    /// Follows the time, so that leaders do not count through the same ids.
    last_id: u64,
}

impl ListSnapshots {
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.kept
            .retain(|snapshot| now_ms < snapshot.now_ms + LIFETIME_MS);
    }

    fn take(&mut self, id: u64) -> Option<ReadSnapshot> {
        let index = self
            .kept
            .iter()
            .position(|snapshot| snapshot.id == Some(id))?;
        self.kept.remove(index)
    }
}

impl Leader<'_> {
    pub(super) fn snapshot_for(&mut self, request: &Request) -> Result<ReadSnapshot, ApiError> {
        let mut snapshot = self.snapshot();
        let token = match request {
            Request::ListJobs(filter) if filter.snapshot && filter.in_queue_order => {
                let fits_one_page =
                    query::candidate_count(self.state, filter) < page_size(filter.limit) as usize;
                if filter.page_token.is_none() && fits_one_page {
                    return Ok(snapshot);
                }
                filter.page_token
            }
            _ => return Ok(snapshot),
        };
        let lists = &mut self.changes.lists;
        match token {
            Some(token) if token & HISTORY_PAGE != 0 => return Ok(snapshot),
            Some(token) => snapshot = lists.take(snapshot_id(token)).ok_or_else(expired_error)?,
            None => {
                lists.last_id = snapshot.now_ms.max(lists.last_id + 1);
                snapshot.id = Some(lists.last_id & SNAPSHOT_ID_MASK);
            }
        }
        if lists.kept.len() == MAX_SNAPSHOTS {
            lists.kept.pop_front();
        }
        lists.kept.push_back(snapshot.clone());
        Ok(snapshot)
    }
}

fn expired_error() -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "PAGE_TOKEN_EXPIRED",
        "the leader does not have the snapshot of this `page_token`",
        "list again from the first page",
    )
}
