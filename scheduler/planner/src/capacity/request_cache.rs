//! Caches results per distinct resource request, for as long as the schedulable nodes stay the same.
//!
//! A request that did not fit stays blocked until a changed node can fit one of its workers, like Nomad's blocked
//! evaluations and Kueue's inadmissible workloads.

use std::sync::Arc;

use berth_types::JobSpec;

use super::ClusterCapacity;
use super::node::NodeAccess;
use super::shape::{GpuMatch, GpuMatches, PlacementKey, RequestShape};
use crate::place::{fits_at_min_size, gpu_pick};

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
    /// Indexes into `entries`, sorted by their [`size_hash`] and then by request.
    sorted: Vec<(u64, u32)>,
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
            for entry in &mut self.entries {
                entry.blocked = None;
            }
        }
    }
}

/// Tells most requests apart, so that a lookup rarely has to read other jobs' specs.
fn size_hash(spec: &JobSpec) -> u64 {
    let mut hash = 0_u64;
    for group in &spec.groups {
        let worker = &group.resources;
        for size in [
            group.min_workers.into(),
            worker.milligpu.into(),
            worker.millicpu.into(),
            worker.mem_bytes,
        ] {
            hash = hash.rotate_left(16) ^ size;
        }
    }
    hash
}

impl ClusterCapacity {
    /// Returns a request's cache id and the GPUs that match it.
    pub(super) fn intern_request(&mut self, spec: &Arc<JobSpec>) -> (usize, &Arc<GpuMatches>) {
        let RequestCache {
            entries, sorted, ..
        } = &mut self.requests;
        let hash = size_hash(spec);
        let found = sorted.binary_search_by(|(other_hash, id)| {
            other_hash.cmp(&hash).then_with(|| {
                PlacementKey(&entries[*id as usize].spec.groups).cmp(&PlacementKey(&spec.groups))
            })
        });
        let position = found.unwrap_or_else(|position| {
            sorted.insert(position, (hash, entries.len() as u32));
            entries.push(CachedRequest {
                spec: Arc::clone(spec),
                matches: Arc::new(GpuMatch::for_groups(&spec.groups, &self.classes)),
                fits_when_empty: None,
                blocked: None,
            });
            position
        });
        let (_, id) = sorted[position];
        (id as usize, &entries[id as usize].matches)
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
        let Some(id) = shape.cache_id else {
            return false;
        };
        // Taking the mark means that each early return below unblocks the request.
        let Some(blocked) = self.requests.entries[id].blocked.take() else {
            return false;
        };
        let changed = &self.requests.changes[blocked.changes_seen..];
        if (changed.len() + self.free.touched.len()) as u64 > blocked.search_checks {
            return false;
        }
        for &node_index in changed.iter().chain(&self.free.touched) {
            *checks += 1;
            if self.fits_one_worker(shape, node_index) {
                return false;
            }
        }
        self.requests.entries[id].blocked = Some(BlockedRequest {
            changes_seen: self.requests.changes.len(),
            ..blocked
        });
        true
    }

    /// True if a node has the free resources for one worker. Only shapes with a single group are ever blocked.
    fn fits_one_worker(&self, shape: &RequestShape<'_>, node_index: u32) -> bool {
        let i = node_index as usize;
        let node = &self.nodes[i];
        let free = &self.free.amounts;
        let gpus = &free.gpus[node.gpu_range()];
        let worker = &shape.groups[0].resources;
        let gpu_match = &shape.matches[0][node.class as usize];
        *gpu_match != GpuMatch::No
            && free.counted_fit(node_index, node, &worker.counted) > 0
            && gpu_pick::worker_slots(gpus, free.cpu[i], free.mem[i], worker, gpu_match, 1) > 0
    }

    /// True if a request fits nowhere, even on closed or reserved nodes. If so, marks it as blocked.
    pub fn fits_nowhere(&mut self, shape: &RequestShape<'_>, checks: &mut u64) -> bool {
        if self.is_still_blocked(shape, checks) {
            return true;
        }
        let mut search_checks = 0;
        let fits = self.dry_run(|capacity| {
            capacity.access = NodeAccess::Any;
            fits_at_min_size(capacity, shape, &mut search_checks)
        });
        *checks += search_checks;
        // The search for several groups is bounded, so its failure proves nothing about later rounds.
        if !fits
            && shape.groups.len() == 1
            && let Some(id) = shape.cache_id
        {
            self.requests.entries[id].blocked = Some(BlockedRequest {
                changes_seen: self.requests.changes.len(),
                search_checks,
            });
        }
        !fits
    }
}
