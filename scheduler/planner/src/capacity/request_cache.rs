//! Caches results per distinct resource request, for as long as the schedulable nodes stay the same.
//!
//! A request that did not fit stays blocked until a changed node can fit one of its workers, like Nomad's blocked
//! evaluations and Kueue's inadmissible workloads.

use std::sync::Arc;

use berth_types::JobSpec;

use super::node::NodeAccess;
use super::shape::{GpuMatch, GpuMatches, PlacementKey, RequestShape};
use super::{BackfillMask, ClusterCapacity};
use crate::place::{gpu_pick, place};

/// The cache is cleared once its size exceeds twice the number of request groups by this much.
const MAX_STALE_ENTRIES: usize = 4_096;
/// Maximum length of the node change log. Beyond it, the log is cleared and all requests are unblocked.
const MAX_CHANGES: usize = 1 << 18;

#[derive(Clone, Debug)]
struct CachedRequest {
    spec: Arc<JobSpec>,
    matches: Arc<GpuMatches>,
    fits_when_empty: Option<bool>,
    blocked: Option<BlockedRequest>,
}

#[derive(Clone, Copy, Debug)]
struct BlockedRequest {
    /// Number of logged node changes that are known not to help.
    changes_seen: usize,
    /// Node checks of the search that failed. With more changes than this, searching again is cheaper.
    search_checks: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct RequestCache {
    entries: Vec<CachedRequest>,
    /// Indexes into `entries`, sorted by request.
    sorted: Vec<u32>,
    /// Log of the node indexes that changed between rounds.
    changes: Vec<u32>,
}

impl RequestCache {
    /// Called between rounds, when no shape refers to a request.
    pub(super) fn on_nodes_changed(&mut self, nodes: &[u32], request_groups: usize) {
        self.changes.extend(nodes);
        if self.entries.len() > 2 * request_groups + MAX_STALE_ENTRIES {
            *self = Self::default();
        } else if self.changes.len() > MAX_CHANGES {
            self.changes.clear();
            self.entries
                .iter_mut()
                .for_each(|entry| entry.blocked = None);
        }
    }
}

impl ClusterCapacity {
    /// Returns a request's cache id and the GPUs that match it.
    pub(super) fn intern_request(&mut self, spec: &Arc<JobSpec>) -> (usize, &Arc<GpuMatches>) {
        let RequestCache {
            entries, sorted, ..
        } = &mut self.requests;
        let found = sorted.binary_search_by(|id| {
            PlacementKey(&entries[*id as usize].spec.groups).cmp(&PlacementKey(&spec.groups))
        });
        let position = found.unwrap_or_else(|position| {
            sorted.insert(position, entries.len() as u32);
            entries.push(CachedRequest {
                spec: Arc::clone(spec),
                matches: Arc::new(GpuMatch::for_groups(&spec.groups, &self.classes)),
                fits_when_empty: None,
                blocked: None,
            });
            position
        });
        let id = sorted[position] as usize;
        (id, &entries[id].matches)
    }

    /// Returns whether a shape fits the empty cluster, calling `compute` on a cache miss.
    pub(crate) fn fits_when_empty(
        &mut self,
        shape: &RequestShape<'_>,
        compute: impl FnOnce() -> bool,
    ) -> bool {
        match shape.cache_id {
            Some(id) => *self.requests.entries[id]
                .fits_when_empty
                .get_or_insert_with(compute),
            None => compute(),
        }
    }

    /// True if a request did not fit earlier and no node change since can help, so no search is needed.
    pub fn is_still_blocked(&mut self, shape: &RequestShape<'_>, checks: &mut u64) -> bool {
        let Some((id, blocked)) = shape
            .cache_id
            .and_then(|id| Some((id, self.requests.entries[id].blocked.take()?)))
        else {
            return false;
        };
        let changed = &self.requests.changes[blocked.changes_seen..];
        let amounts = &self.free.amounts;
        if (changed.len() + self.free.touched.len()) as u64 > blocked.search_checks {
            return false;
        }
        let may_fit = changed.iter().chain(&self.free.touched).any(|index| {
            *checks += 1;
            let i = *index as usize;
            let node = &self.nodes[i];
            let gpu_match = &shape.matches[0][node.class as usize];
            *gpu_match != GpuMatch::No
                && amounts.counted_fit(*index, node, &shape.groups[0].resources.counted) > 0
                && gpu_pick::worker_slots(
                    &amounts.gpus[node.gpu_range()],
                    amounts.cpu[i],
                    amounts.mem[i],
                    &shape.groups[0].resources,
                    gpu_match,
                    1,
                ) > 0
        });
        self.requests.entries[id].blocked = (!may_fit).then_some(BlockedRequest {
            changes_seen: self.requests.changes.len(),
            ..blocked
        });
        !may_fit
    }

    /// True if a request fits nowhere, even on closed or reserved nodes. If so, marks it as blocked.
    pub fn fits_nowhere(&mut self, shape: &RequestShape<'_>, checks: &mut u64) -> bool {
        if self.is_still_blocked(shape, checks) {
            return true;
        }
        let mut search_checks = 0;
        let fits = self.dry_run(|capacity| {
            capacity.access = NodeAccess::Any;
            place(
                capacity,
                shape,
                &shape.min_sizes(),
                BackfillMask::ALL,
                &mut search_checks,
            )
            .is_some()
        });
        *checks += search_checks;
        // The search for several groups is bounded, so its failure proves nothing about later rounds.
        if let (false, Some(id), [_]) = (fits, shape.cache_id, shape.groups) {
            self.requests.entries[id].blocked = Some(BlockedRequest {
                changes_seen: self.requests.changes.len(),
                search_checks,
            });
        }
        !fits
    }
}
