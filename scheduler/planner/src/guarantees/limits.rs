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
    /// Replays the upcoming releases of the job's queue until its limits leave room for one more job of `milligpu`.
    pub(super) fn limit_wait(&self, job: &Job, milligpu: u64, source: RuntimeSource) -> LimitWait {
        let state = &self.view.state;
        let spec = &job.spec;
        let mut queue_shortfall = milligpu.saturating_sub(self.queues.queue_headroom(spec));
        let mut user_shortfall = milligpu.saturating_sub(self.queues.user_headroom(spec));
        let mut has_job_slot = self.queues.free_job_slots(spec) > 0;
        if queue_shortfall == 0 && user_shortfall == 0 && has_job_slot {
            return LimitWait {
                ends_ms: Some(0),
                frees_same_shape: false,
            };
        }

        for release in self.upcoming_releases(source) {
            if state.queue_name(release.spec) != state.queue_name(spec) {
                continue;
            }
            let freed = milligpu_of(release.placements());
            queue_shortfall = queue_shortfall.saturating_sub(freed);
            if release.spec.user == spec.user {
                user_shortfall = user_shortfall.saturating_sub(freed);
                has_job_slot = true;
            }
            if queue_shortfall == 0 && user_shortfall == 0 && has_job_slot {
                return LimitWait {
                    ends_ms: release.time.at_ms(),
                    frees_same_shape: PlacementKey(release.groups()) == PlacementKey(&spec.groups),
                };
            }
        }
        LimitWait {
            ends_ms: None,
            frees_same_shape: false,
        }
    }
}
