//! Nominated placements: resources set aside for a job while its victims are being evicted.
//!
//! A nomination counts in full on its nodes from the start, so a GPU can be both used and reserved while the victims
//! still run. Nothing else is placed there, since only capacity that is neither used nor reserved is free. Once the
//! victims are gone the nomination is certain to fit, because a stopping attempt never grows.

use std::sync::Arc;

use berth_types::{Epoch, JobId, NodeId};

use crate::apply::plan::check_shape;
use crate::apply::transition::{Transition, truncate_reason};
use crate::command::{Eviction, JobStart};
use crate::{JobKind, NominatedPlacement, ResourceClaim, State, milligpu_of};

/// Maximum number of concurrent nominations; the end of every attempt scans them all.
pub const MAX_NOMINATIONS: usize = 1_024;

impl State {
    /// True if the nominated job may start on any free resources instead, because it waits for pods, whose termination
    /// is up to their kubelets.
    pub fn may_bypass(&self, nomination: &NominatedPlacement) -> bool {
        let is_pods = |id| self.job(id).is_some_and(|job| job.kind() == JobKind::Pods);
        self.keeps_requests() && nomination.waits_for.iter().any(|(id, _)| is_pods(*id))
    }
}

impl Transition<'_> {
    /// Reserves the placements of `start` until the evicted attempts have vacated them.
    pub(in crate::apply) fn nominate(&mut self, start: &JobStart, evictions: &[Eviction]) {
        // A job that is resized in place evicts itself, but keeps its first placements. Those need no reservation.
        let self_eviction = evictions.iter().find(|eviction| eviction.job == start.job);
        let kept = self_eviction.map_or(0, |eviction| eviction.keeps.len());
        if kept == start.placements.len() {
            return;
        }
        // An attempt that keeps all its tasks frees nothing, so there is nothing to wait for.
        let vacates = |eviction: &&Eviction| {
            let job = self.state.job(eviction.job);
            eviction.keeps.is_empty() || job.is_some_and(|job| job.has_departing_tasks())
        };
        let nomination = Arc::new(NominatedPlacement {
            job: start.job,
            placements: start.placements[kept..].to_vec(),
            waits_for: evictions
                .iter()
                .filter(vacates)
                .map(|eviction| (eviction.job, eviction.epoch))
                .collect(),
            since_ms: self.now(),
            reason: truncate_reason(&start.reason),
            joins: kept > 0,
        });

        let state = &mut *self.state;
        let Some(job) = state.jobs.get(&start.job) else {
            return;
        };
        for placement in &nomination.placements {
            let claim = ResourceClaim::new(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node) {
                Arc::make_mut(node).reserve(claim);
            }
        }
        state.teams.mark_dirty(start.job);
        let (reserved, released) = (milligpu_of(&nomination.placements), 0);
        state.adjust_queue_nominated(start.job, reserved, released);
        state.nominations.insert(start.job, nomination);

        if kept > 0 {
            // The new tasks join the running attempt, at once if there is no victim to wait for.
            self.join_nominated(start.job);
            return;
        }
        let text = format!(
            "has resources reserved until {} evicted attempts are gone",
            evictions.len()
        );
        self.job_event("job.reserved", start.job, &text);
    }

    /// Releases a job's nominated placement, if it has one.
    pub(in crate::apply) fn drop_nomination(&mut self, id: JobId) {
        let state = &mut *self.state;
        let Some(nomination) = state.nominations.remove(&id) else {
            return;
        };
        let Some(job) = state.jobs.get(&id) else {
            return;
        };
        for placement in &nomination.placements {
            let claim = ResourceClaim::new(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node) {
                Arc::make_mut(node).unreserve(claim);
            }
        }
        state.teams.mark_dirty(id);
        let (reserved, released) = (0, milligpu_of(&nomination.placements));
        state.adjust_queue_nominated(id, reserved, released);
    }

    /// Drops a nomination whose size the job no longer requests. A job starts only on its nominated placement, so it
    /// would otherwise wait for ever.
    pub(in crate::apply) fn drop_outdated_nomination(&mut self, id: JobId) {
        if self.state.has_guarantees()
            && let Some(nomination) = self.state.nominations.get(&id)
            && !nomination.joins
            && let Some(job) = self.state.job(id)
            && check_shape(id, self.state.next_spec(job), &nomination.placements).is_err()
        {
            self.drop_nomination(id);
        }
    }

    /// Drops all nominations that use a node, so that their jobs are planned again.
    pub(in crate::apply) fn drop_nominations_on(&mut self, node: NodeId) {
        self.drop_nominations_if(|nomination| nomination.placements.iter().any(|p| p.node == node));
    }

    pub(in crate::apply) fn drop_nominations_if(
        &mut self,
        predicate: impl Fn(&NominatedPlacement) -> bool,
    ) {
        for job in self.nominated_jobs(predicate) {
            self.drop_nomination(job);
        }
    }

    fn nominated_jobs(&self, predicate: impl Fn(&NominatedPlacement) -> bool) -> Vec<JobId> {
        self.state
            .nominations
            .values()
            .filter(|nomination| predicate(nomination))
            .map(|nomination| nomination.job)
            .collect()
    }

    /// Unblocks the nominations that waited for an attempt, or for the tasks that it has removed.
    pub(in crate::apply) fn on_vacated(&mut self, job: JobId, epoch: Epoch) {
        let victim = (job, epoch);
        for preemptor in self.nominated_jobs(|nomination| nomination.waits_for.contains(&victim)) {
            if let Some(nomination) = self.state.nominations.get_mut(&preemptor) {
                Arc::make_mut(nomination).waits_for.remove(&victim);
            }
            self.join_nominated(preemptor);
        }
    }
}
