//! When the limits of its queue and user will let a waiting job start.

use berth_state::{Job, Request, milligpu_of};

use crate::backfill::release::Trust;
use crate::round::Round;

/// The end of a job's wait for limits.
pub(super) struct Relief {
    /// `None` if no runtimes tell; 0 if it does not wait for any.
    pub(super) at_ms: Option<u64>,
    /// The last job that it waits for asks for the same.
    pub(super) frees_its_place: bool,
}

impl Round<'_> {
    pub(super) fn relief(&self, job: &Job, milligpu: u64, trust: Trust) -> Relief {
        let (state, spec) = (&self.view.state, &job.spec);
        // GPUs of the queue, GPUs of the user, and jobs of the user.
        let mut lacks = [
            milligpu.saturating_sub(self.queues.queue_headroom(spec)),
            milligpu.saturating_sub(self.queues.user_headroom(spec)),
            u64::from(self.queues.free_job_slots(spec) == 0),
        ];
        if lacks == [0; 3] {
            return Relief {
                at_ms: Some(0),
                frees_its_place: false,
            };
        }
        let releases = self.coming_releases(trust);
        let mut in_queue =
            releases.filter(|release| state.queue_name(release.spec) == state.queue_name(spec));
        let last = in_queue.find(|release| {
            let (freed, own) = (
                milligpu_of(release.placements()),
                u64::from(release.spec.user == spec.user),
            );
            for (lack, freed) in lacks.iter_mut().zip([freed, own * freed, own]) {
                *lack = lack.saturating_sub(freed);
            }
            lacks == [0; 3]
        });
        Relief {
            at_ms: last.as_ref().and_then(|last| last.when.at_ms()),
            frees_its_place: last
                .is_some_and(|last| Request(last.groups()) == Request(&spec.groups)),
        }
    }
}
