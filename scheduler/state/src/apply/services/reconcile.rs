//! Which replicas the services of one name are to have.
//!
//! ```text
//! waits --may begin--> unproven --a replica is ready--> proven --a later one has all replicas--> completed
//!                         `--its starts fail--> failed, and the one before goes on
//! ```
//! A version that takes over under traffic is a canary at first: it counts as unproven until the leader has seen it answer requests.
//!
//! A ready replica is cancelled only while others that are ready cover what is wanted. So updates, drains and failing GPUs all start the
//! successor first. Each version has its own replica count, and a replica covers its share of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{JobId, Outcome, ServiceName, ServiceSpec};

use super::adoption::can_adopt;
use super::coverage::{UncoveredLoad, equivalent_count, inherited_count};
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;
use crate::{Job, ServiceProgress, State};

/// In an update, one in so many replicas is started at a time.
const SURGE: usize = 4;

/// The replicas of one service that are not being cancelled, those first that had best be kept.
#[derive(Default)]
struct Fleet {
    staying: Vec<Arc<Job>>,
    leaving: Vec<Arc<Job>>,
}

fn ready(replicas: &[Arc<Job>]) -> usize {
    replicas.iter().filter(|replica| replica.serves()).count()
}

/// Those of the `outgoing` replicas that the uncovered load does not need. `totals` has each version's count for the whole load.
fn surplus(
    mut outgoing: Vec<Arc<Job>>,
    mut uncovered: UncoveredLoad,
    totals: &BTreeMap<JobId, usize>,
) -> Vec<Arc<Job>> {
    outgoing.sort_by_key(|job| (!job.serves(), job.fencing.is_none()));
    outgoing.retain(|job| {
        let total = job
            .parent()
            .and_then(|version| totals.get(&version))
            .copied()
            .unwrap_or(0);
        // One that is out of contact or unresponsive may be back sooner than its successor is ready.
        let is_useful = job.serves() || job.fencing.is_some() || job.is_unresponsive();
        let is_needed = is_useful && uncovered.replicas(total) > 0;
        if is_needed {
            uncovered.cover(1, total);
        }
        !is_needed
    });
    outgoing
}

impl Fleet {
    fn of(state: &State, service: &ServiceProgress) -> Self {
        let all = state
            .replicas_of(service)
            .filter(|job| !job.is_being_cancelled());
        let mut all = Vec::from_iter(all.cloned());
        all.sort_by_key(|job| (!job.serves(), job.attempt.is_none()));
        let (leaving, staying) = all
            .into_iter()
            .partition(|job| state.why_to_leave(job).is_some());
        Self { staying, leaving }
    }
}

impl Transition<'_> {
    pub(in crate::apply) fn review_services(&mut self, name: &ServiceName) {
        for id in self.state.served.get(name).cloned().into_iter().flatten() {
            self.begin_or_end(id, name);
        }
        let versions = self.state.versions(name).into_iter();
        let versions = Vec::from_iter(versions.map(|(job, own)| (Arc::clone(job), own.clone())));
        let Some(((job, service), older)) = versions.split_last() else {
            return;
        };
        let least = job
            .spec
            .service
            .as_ref()
            .map_or(0, |spec| spec.min_replicas);
        if service.wanted < least {
            // It had released replicas for an update that has ended. The change brings another review.
            return self.change_wanted(job.id, (service.wanted, least), "the update has ended");
        }
        let before = older.iter().rev().find(|(_, own)| own.has_passed());
        if service.failures > job.spec.restart.max_restarts
            && (before.is_some() || !service.is_proven())
        {
            return self.fail_to_start(job, service, before.map(|(old, _)| &**old));
        }
        let fallback = before.filter(|_| !service.has_passed());
        let superseded = older
            .iter()
            .rev()
            .filter(|(old, _)| fallback.is_none_or(|(job, _)| job.id != old.id));
        let mut spare = self.superseded_replicas(superseded, job.id);
        let (new, wanted) = (Fleet::of(self.state, service), service.wanted as usize);
        let (new_ready, surge) = (ready(&new.staying), wanted.div_ceil(SURGE));
        let target = match (service.has_passed(), fallback) {
            (true, _) => (new_ready + surge)
                .max(wanted.saturating_sub(ready(&spare)))
                .min(wanted),
            (false, Some(_)) => 1,
            (false, None) => wanted.max(1),
        };
        let in_place = job.spec.service.as_ref().is_some_and(|spec| spec.in_place);
        let is_update = before.is_some() || new.leaving.iter().any(|job| !job.is_unresponsive());
        let makes_room = in_place && new_ready < target && is_update;
        let stands_in = fallback.is_none() || in_place;
        let relieved = if stands_in { new_ready } else { 0 };
        let keeps_counts = self.state.cluster_version >= RELEASE_0_5;
        // How many replicas of each version the whole load needs. Only the count of `scaled` follows the load.
        let (scaled, load) = fallback.unwrap_or(&versions[older.len()]);
        let totals = BTreeMap::from_iter(versions.iter().map(|(version, progress)| {
            let total = match keeps_counts {
                true => equivalent_count(&scaled.spec, load.wanted, &version.spec)
                    .min(load.wanted)
                    .max(progress.wanted),
                false => service.wanted,
            };
            (version.id, total as usize)
        }));
        let mut uncovered = UncoveredLoad::whole(makes_room);
        uncovered.cover(relieved + usize::from(makes_room), wanted);
        self.fit(job.id, &new.staying, target);
        if let Some((old, own)) = fallback {
            let (fleet, total) = (Fleet::of(self.state, own), totals[&old.id]);
            self.fit(old.id, &fleet.staying, uncovered.replicas(total));
            uncovered.cover(ready(&fleet.staying), total);
            spare.extend(fleet.leaving);
        }
        spare.extend(new.leaving);
        self.cancel_replicas(&surplus(spare, uncovered, &totals));
    }

    /// The remaining replicas of older versions. A version without any ends.
    fn superseded_replicas<'v>(
        &mut self,
        versions: impl Iterator<Item = &'v (Arc<Job>, ServiceProgress)>,
        newest: JobId,
    ) -> Vec<Arc<Job>> {
        let mut replicas = Vec::new();
        for (old, progress) in versions {
            let Fleet { staying, leaving } = Fleet::of(self.state, progress);
            if staying.is_empty() && leaving.is_empty() {
                self.retire(old.id, newest);
            }
            replicas.extend(staying.into_iter().chain(leaving));
        }
        replicas
    }

    fn begin_or_end(&mut self, id: JobId, name: &ServiceName) {
        let Some(job) = self.state.job(id).cloned() else {
            return;
        };
        let (Some(spec), Some(service)) = (&job.spec.service, &job.service) else {
            return;
        };
        if let Some((outcome, why)) = &service.end {
            let left = self
                .state
                .replicas_of(service)
                .filter(|job| !job.is_being_cancelled());
            self.cancel_replicas(&Vec::from_iter(left.cloned()));
            if service.replicas.is_empty() {
                self.finish(id, *outcome, why.clone());
            }
        } else if service.begun.is_none() && job.may_begin() {
            self.begin_version(&job, spec, name);
        }
    }

    fn begin_version(&mut self, job: &Job, spec: &ServiceSpec, name: &ServiceName) {
        let keeps_counts = self.state.cluster_version >= RELEASE_0_5;
        if keeps_counts {
            // The queue's maximum time may have changed while the service waited.
            self.renew(job.id, false);
        }
        let before = self
            .state
            .versions(name)
            .pop()
            .map(|(old, _)| Arc::clone(old));
        let wanted = match self.state.scaled_version(name) {
            Some((old, progress)) if keeps_counts => {
                inherited_count(&old.spec, progress.wanted.max(1), &job.spec)
            }
            Some((_, progress)) => progress.wanted.max(1),
            None => 1,
        };
        let begun = self.state.next_event;
        if let Some(service) = self.service_mut(job.id) {
            service.begun = Some(begun);
            service.wanted = wanted.max(spec.min_replicas).min(spec.max_replicas);
        }
        let text = match before {
            Some(old) if can_adopt(self.state, &old, job) => return self.adopt_replicas(&old, job),
            Some(old) => format!("begins to take over from job {}", old.id),
            None => "begins".to_owned(),
        };
        self.job_event("service.begun", job.id, &text);
    }

    /// Ends the newest version of a service, if an earlier one can go on.
    pub(super) fn roll_back(&mut self, id: JobId, name: &ServiceName, why: &str) {
        let versions = self.state.versions(name);
        let Some(((job, service), older)) = versions.split_last() else {
            return;
        };
        let before = older.iter().rev().find(|(_, own)| own.has_passed());
        if let Some((before, _)) = before.filter(|_| job.id == id) {
            self.give_up(id, service.wanted, Some(before.id), why.to_owned());
        }
    }

    fn fail_to_start(&mut self, job: &Job, service: &ServiceProgress, before: Option<&Job>) {
        if let Some(old) = before {
            self.hand_back_replicas(job, old);
        }
        let why = format!("its replicas do not get ready; {}", service.failure);
        self.give_up(job.id, service.wanted, before.map(|old| old.id), why);
    }

    fn give_up(&mut self, id: JobId, wanted: u32, before: Option<JobId>, mut why: String) {
        if let Some(before) = before {
            why = format!("rolled back to job {before}: {why}");
            self.job_event("service.rolled_back", id, &format!("is {why}"));
            let range = self
                .state
                .job(before)
                .filter(|_| self.state.cluster_version < RELEASE_0_5)
                .and_then(|job| job.spec.service.clone());
            if let Some((range, own)) = range.zip(self.service_mut(before)) {
                own.wanted = wanted.max(range.min_replicas).min(range.max_replicas);
            }
        }
        self.stop_service(id, Outcome::Failed { code: 1 }, why);
    }

    fn fit(&mut self, service: JobId, replicas: &[Arc<Job>], target: usize) {
        match replicas.get(target..) {
            Some(surplus) => self.cancel_replicas(surplus),
            None => self.add_replicas(service, target - replicas.len()),
        }
    }

    fn cancel_replicas(&mut self, replicas: &[Arc<Job>]) {
        for replica in replicas {
            if let Some(of) = replica.replica.as_ref().filter(|of| of.is_unresponsive) {
                self.count_restart(of.service, replica.id, "it failed its liveness probe");
            }
            // It is there, so nothing can be wrong with that.
            let _ = self.cancel_job(replica.id, "its service");
        }
    }
}
