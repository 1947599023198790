//! GPUs kept for jobs whose evictions are under way.
//!
//! A reservation counts in full on its nodes from the moment it is made, so while the evicted tasks still run a GPU can
//! be used and reserved at once. Nothing else is placed there (free is what is neither used nor reserved), and once the
//! evicted attempts are gone the reservation is covered exactly: an attempt that is being stopped never grows.

use std::sync::Arc;

use berth_types::{Epoch, JobId, NodeId};

use crate::apply::transition::{Transition, short};
use crate::command::{Eviction, Start};
use crate::{Claim, Reservation, State, milligpu_of};

/// Most reservations at a time; every attempt's end looks at all of them.
pub const MAX_RESERVATIONS: usize = 1_024;

impl State {
    /// True if the job of a reservation may start on any free resources instead: it waits for pods, whose end is up to their kubelets.
    pub fn may_bypass(&self, reservation: &Reservation) -> bool {
        let mut victims = reservation
            .waits_for
            .iter()
            .filter_map(|(id, _)| self.job(*id));
        self.keeps_requests() && victims.any(|victim| victim.spec.pods.is_some())
    }
}

impl Transition<'_> {
    pub(in crate::apply) fn reserve(&mut self, start: &Start, evictions: &[Eviction]) {
        let own = evictions.iter().find(|eviction| eviction.job == start.job);
        let kept = own.map_or(0, |own| own.keeps.len());
        if kept == start.placements.len() {
            return;
        }
        let vacates = |eviction: &&Eviction| {
            let job = self.state.job(eviction.job);
            eviction.keeps.is_empty() || job.is_some_and(|job| job.has_outsiders())
        };
        let reservation = Arc::new(Reservation {
            job: start.job,
            placements: start.placements[kept..].to_vec(),
            waits_for: (evictions.iter().filter(vacates).map(|e| (e.job, e.epoch))).collect(),
            since_ms: self.now(),
            because: short(&start.because),
            joins: kept > 0,
        });
        let state = &mut *self.state;
        let Some(job) = state.jobs.get(&start.job) else {
            return;
        };
        for placement in &reservation.placements {
            let claim = Claim::of(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node) {
                Arc::make_mut(node).reserve(claim);
            }
        }
        state.teams.touch(start.job);
        state.queue_reserves(start.job, milligpu_of(&reservation.placements), 0);
        state.reservations.insert(start.job, reservation);
        if kept > 0 {
            return self.join_reserved(start.job);
        }
        let text = format!(
            "has resources reserved until {} evicted attempts are gone",
            evictions.len()
        );
        self.job_event("job.reserved", start.job, &text);
    }

    /// Lets go what is kept for a job, if anything is.
    pub(in crate::apply) fn drop_reservation(&mut self, job: JobId) {
        let state = &mut *self.state;
        let Some(reservation) = state.reservations.remove(&job) else {
            return;
        };
        let Some(job) = state.jobs.get(&job) else {
            return;
        };
        let id = job.id;
        for placement in &reservation.placements {
            let claim = Claim::of(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node) {
                Arc::make_mut(node).unreserve(claim);
            }
        }
        state.teams.touch(id);
        state.queue_reserves(id, 0, milligpu_of(&reservation.placements));
    }

    /// A job starts only in the place that is kept for it, so it would wait for ever beside one of a size that it no longer asks for.
    pub(in crate::apply) fn drop_misfit_reservation(&mut self, id: JobId) {
        let state = &*self.state;
        let kept = state
            .reservations
            .get(&id)
            .filter(|kept| !kept.joins && state.has_guarantees());
        if let Some((kept, job)) = kept.zip(state.job(id))
            && crate::apply::plan::check_shape(id, state.next_spec(job), &kept.placements).is_err()
        {
            self.drop_reservation(id);
        }
    }

    /// A node can no longer be counted on: the jobs that were to start there are planned anew.
    pub(in crate::apply) fn drop_reservations_on(&mut self, node: NodeId) {
        self.drop_reservations_for(|r| r.placements.iter().any(|p| p.node == node));
    }

    pub(in crate::apply) fn drop_reservations_for(
        &mut self,
        concerned: impl Fn(&Reservation) -> bool,
    ) {
        let jobs: Vec<JobId> = self
            .state
            .reservations
            .values()
            .filter(|r| concerned(r))
            .map(|r| r.job)
            .collect();
        for job in jobs {
            self.drop_reservation(job);
        }
    }

    /// An attempt is gone, or the tasks that it has let go are: reservations no longer wait for it.
    pub(in crate::apply) fn vacated(&mut self, job: JobId, epoch: Epoch) {
        let waits = |r: &Reservation| r.waits_for.contains(&(job, epoch));
        let jobs: Vec<JobId> = self
            .state
            .reservations
            .values()
            .filter(|r| waits(r))
            .map(|r| r.job)
            .collect();
        for reserved in jobs {
            if let Some(reservation) = self.state.reservations.get_mut(&reserved) {
                Arc::make_mut(reservation).waits_for.remove(&(job, epoch));
            }
            self.join_reserved(reserved);
        }
    }
}
