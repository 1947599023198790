//! Tracks the shortest job of each request group. If even that job is too long to backfill, the whole group can be
//! skipped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_state::{Job, RequestKey, State};
use berth_types::JobId;

use super::{NEVER, SnapshotDiff, request_key_of};
use crate::backfill::release::{RuntimeSource, stated_runtime_ms};

#[derive(Clone, Copy, Debug)]
pub(crate) enum RuntimeMeasure {
    /// The runtime that backfill assumes.
    Duration(RuntimeSource),
    /// The time limit without the grace period, as used for node reservations.
    TimeLimit,
}

impl RuntimeMeasure {
    const ALL: [Self; 3] = [
        Self::Duration(RuntimeSource::Expected),
        Self::Duration(RuntimeSource::Enforced),
        Self::TimeLimit,
    ];

    /// The position in [`ALL`](Self::ALL). Predictions are not indexed, so `Predicted` uses the expected runtime.
    fn index(self) -> usize {
        match self {
            Self::Duration(RuntimeSource::Expected | RuntimeSource::Predicted) => 0,
            Self::Duration(RuntimeSource::Enforced) => 1,
            Self::TimeLimit => 2,
        }
    }

    fn runtime_ms(self, job: &Job) -> Option<u64> {
        match self {
            Self::Duration(source) => stated_runtime_ms(&job.spec, source),
            Self::TimeLimit => Some(job.spec.time_limit_ms).filter(|ms| *ms > 0),
        }
    }
}

/// A runtime, or [`NEVER`] if unknown, and its job. Ties go to the latest job, which is likely to stay pending longest.
type ShortestJob = (u64, Reverse<JobId>);
type ShortestByMeasure = [ShortestJob; RuntimeMeasure::ALL.len()];

/// The shortest job by request group, then by [`RuntimeMeasure`]. A group is scanned on first use, and again after its
/// shortest job leaves.
#[derive(Clone, Debug, Default)]
pub(super) struct ShortestJobIndex {
    groups: BTreeMap<RequestKey, ShortestByMeasure>,
}

fn update_shortest(shortest: &mut ShortestByMeasure, job: &Job) {
    for measure in RuntimeMeasure::ALL {
        let candidate = (measure.runtime_ms(job).unwrap_or(NEVER), Reverse(job.id));
        shortest[measure.index()] = candidate.min(shortest[measure.index()]);
    }
}

impl ShortestJobIndex {
    pub(super) fn shortest_ms(
        &mut self,
        state: &State,
        request: RequestKey,
        measure: RuntimeMeasure,
    ) -> Option<u64> {
        let shortest = self.groups.entry(request).or_insert_with_key(|request| {
            let mut shortest = [(NEVER, Reverse(JobId(0))); RuntimeMeasure::ALL.len()];
            let keys = state.request_groups.get(request).into_iter().flatten();
            for job in keys.filter_map(|key| state.job(key.job)) {
                update_shortest(&mut shortest, job);
            }
            shortest
        });
        let (runtime_ms, _) = shortest[measure.index()];
        (runtime_ms != NEVER).then_some(runtime_ms)
    }

    pub(super) fn update(&mut self, diff: &SnapshotDiff<'_>) {
        if self.groups.is_empty() {
            return;
        }
        for (id, old, new) in &diff.changes {
            if let Some(job) = old.filter(|job| job.is_pending()) {
                let request = request_key_of(diff.state, job);
                if let Some(shortest) = self.groups.get(&request)
                    && shortest.iter().any(|(_, Reverse(other))| other == id)
                {
                    self.groups.remove(&request);
                }
            }
            if let Some(job) = new.filter(|job| job.is_pending())
                && let Some(shortest) = self.groups.get_mut(&request_key_of(diff.state, job))
            {
                update_shortest(shortest, job);
            }
        }
    }
}
