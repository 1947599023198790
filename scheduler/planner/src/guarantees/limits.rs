//! Estimates when queue and user limits will let a pending job start.

use berth_state::{Job, PlacementKey, milligpu_of};

use crate::backfill::release::RuntimeSource;
use crate::round::SchedulingRound;

/// A job's wait for queue and user limits.
pub(super) struct LimitWait {
    /// When the wait ends: `None` if the runtimes are unknown, or 0 if no limit blocks the job.
    pub(super) ends_ms: Option<u64>,
    /// True if the last job waited for has the same request, and so also frees a suitable placement.
    pub(super) frees_same_shape: bool,
}

impl SchedulingRound<'_> {
    pub(super) fn limit_wait(&self, job: &Job, milligpu: u64, source: RuntimeSource) -> LimitWait {
        let state = &self.view.state;
        let spec = &job.spec;
        // The shortfalls under the queue's GPU limit, the user's GPU limit and the user's job limit.
        let mut shortfalls = [
            milligpu.saturating_sub(self.queues.queue_headroom(spec)),
            milligpu.saturating_sub(self.queues.user_headroom(spec)),
            u64::from(self.queues.free_job_slots(spec) == 0),
        ];
        if shortfalls == [0; 3] {
            return LimitWait {
                ends_ms: Some(0),
                frees_same_shape: false,
            };
        }
        let releases = self.upcoming_releases(source);
        let mut in_queue =
            releases.filter(|release| state.queue_name(release.spec) == state.queue_name(spec));
        let last = in_queue.find(|release| {
            let freed = milligpu_of(release.placements());
            let same_user = u64::from(release.spec.user == spec.user);
            for (shortfall, freed) in
                shortfalls
                    .iter_mut()
                    .zip([freed, same_user * freed, same_user])
            {
                *shortfall = shortfall.saturating_sub(freed);
            }
            shortfalls == [0; 3]
        });
        LimitWait {
            ends_ms: last.as_ref().and_then(|last| last.time.at_ms()),
            frees_same_shape: last
                .is_some_and(|last| PlacementKey(last.groups()) == PlacementKey(&spec.groups)),
        }
    }
}
