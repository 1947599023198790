//! Reconciles the replicas of all versions of a service with their desired counts.
//!
//! ```text
//! waits --may begin--> unproven --a replica is ready--> proven --a later one has all replicas--> completed
//!                         `--its starts fail--> failed, and the one before goes on
//! ```
//! A version that takes over under traffic is a canary at first: it counts as unproven until the leader has seen it
//! answer requests.
//!
//! A ready replica is cancelled only while others that are ready cover the load. So updates, drains and failing GPUs
//! all start the successor first. Each version has its own replica count, and a replica covers its share of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{FinalOutcome, JobId, ServiceName, ServiceSpec};

use super::adoption::can_adopt;
use super::coverage::{UncoveredLoad, equivalent_count, inherited_count};
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;
use crate::{Job, ServiceStatus, State};

/// An update starts one in this many replicas at a time.
const SURGE_DIVISOR: usize = 4;

/// One version of a service, with its status when the reconciliation began.
type ServiceVersion = (Arc<Job>, ServiceStatus);

/// The replicas of one version that are not being cancelled, ordered with those most worth keeping first.
#[derive(Default)]
struct ReplicaSet {
    staying: Vec<Arc<Job>>,
    /// Replicas that must be replaced, for example because their node is draining.
    leaving: Vec<Arc<Job>>,
}

fn count_ready(replicas: &[Arc<Job>]) -> usize {
    replicas.iter().filter(|job| job.is_serving()).count()
}

/// Returns the `outgoing` replicas that the uncovered load does not need. `totals` has each version's count for the
/// whole load.
fn surplus_replicas(
    mut outgoing: Vec<Arc<Job>>,
    mut uncovered: UncoveredLoad,
    totals: &BTreeMap<JobId, usize>,
) -> Vec<Arc<Job>> {
    // Serving replicas are kept first, then those that are out of contact.
    outgoing.sort_by_key(|job| (!job.is_serving(), job.fencing.is_none()));
    outgoing.retain(|job| {
        let total = job.parent().and_then(|version| totals.get(&version));
        let total = total.copied().unwrap_or(0);
        // A replica that is out of contact or unresponsive may be back before its successor is ready.
        let is_useful = job.is_serving() || job.fencing.is_some() || job.is_unresponsive();
        let is_needed = is_useful && uncovered.replicas_needed(total) > 0;
        if is_needed {
            uncovered.cover(1, total);
        }
        !is_needed
    });
    outgoing
}

impl ReplicaSet {
    fn new(state: &State, service: &ServiceStatus) -> Self {
        let replicas = state
            .replicas_of(service)
            .filter(|job| !job.is_being_cancelled());
        let mut replicas = Vec::from_iter(replicas.cloned());
        replicas.sort_by_key(|job| (!job.is_serving(), job.attempt.is_none()));
        let (leaving, staying) = replicas
            .into_iter()
            .partition(|job| state.replacement_reason(job).is_some());
        Self { staying, leaving }
    }
}

/// How many replicas of each version the whole load needs. Only the count of `scaled` follows the load, so the others
/// are derived from it.
fn replicas_for_load(
    state: &State,
    versions: &[ServiceVersion],
    (scaled, scaled_status): &ServiceVersion,
    newest_desired: u32,
) -> BTreeMap<JobId, usize> {
    versions
        .iter()
        .map(|(version, status)| {
            let total = if state.cluster_version >= RELEASE_0_5 {
                equivalent_count(&scaled.spec, scaled_status.desired, &version.spec)
                    .min(scaled_status.desired)
                    .max(status.desired)
            } else {
                newest_desired
            };
            (version.id, total as usize)
        })
        .collect()
}

impl Transition<'_> {
    pub(in crate::apply) fn reconcile_service(&mut self, name: &ServiceName) {
        for id in self.state.services.get(name).cloned().unwrap_or_default() {
            self.begin_or_end(id, name);
        }
        let versions = self.state.service_versions(name).into_iter();
        let versions =
            Vec::from_iter(versions.map(|(job, status)| (Arc::clone(job), status.clone())));
        let Some(((job, service), older)) = versions.split_last() else {
            return;
        };

        let spec = job.spec.service.as_ref();
        let min_replicas = spec.map_or(0, |spec| spec.min_replicas);
        if service.desired < min_replicas {
            // The version released replicas for an update that has ended. This change triggers another reconciliation.
            return self.change_desired(job.id, min_replicas, "the update has ended");
        }
        let previous = older.iter().rfind(|(_, status)| status.can_take_over());
        // A version that has served before keeps trying, unless there is another to roll back to.
        let may_give_up = previous.is_some() || !service.has_been_ready();
        if may_give_up && service.failures > job.spec.restart.max_restarts {
            return self.fail_to_start(job, service, previous.map(|(old, _)| &**old));
        }
        self.reconcile_replicas(&versions, previous);
    }

    /// Scales the newest of `versions`, and cancels the replicas that the load no longer needs. `previous` is the
    /// latest proven version before it.
    fn reconcile_replicas(
        &mut self,
        versions: &[ServiceVersion],
        previous: Option<&ServiceVersion>,
    ) {
        let Some((newest, older)) = versions.split_last() else {
            return;
        };
        let (job, service) = newest;
        // Until the newest version is proven, the previous one carries the load.
        let is_proven = service.can_take_over();
        let fallback = if is_proven { None } else { previous };
        let superseded = older
            .iter()
            .rev()
            .filter(|(old, _)| fallback.is_none_or(|(job, _)| job.id != old.id));
        let mut outgoing = self.superseded_replicas(superseded, job.id);

        let new = ReplicaSet::new(self.state, service);
        let desired = service.desired as usize;
        let new_ready = count_ready(&new.staying);
        let surge = desired.div_ceil(SURGE_DIVISOR);
        let target = if is_proven {
            // Grow by one surge at a time, or faster if the old replicas no longer make up the difference.
            let missing = desired.saturating_sub(count_ready(&outgoing));
            (new_ready + surge).max(missing).min(desired)
        } else if fallback.is_some() {
            // One replica is enough to prove the new version.
            1
        } else {
            desired.max(1)
        };

        // An update in place stops an old replica first, instead of starting its successor on spare GPUs.
        let in_place = job.spec.service.as_ref().is_some_and(|spec| spec.in_place);
        let is_update = previous.is_some() || new.leaving.iter().any(|job| !job.is_unresponsive());
        let frees_gpus = in_place && new_ready < target && is_update;
        let covers_load = fallback.is_none() || in_place;
        let mut covered = if covers_load { new_ready } else { 0 };
        if frees_gpus {
            // Count the next replica as ready, so that an old one leaves its GPUs to it.
            covered += 1;
        }
        let scaled = fallback.unwrap_or(newest);
        let totals = replicas_for_load(self.state, versions, scaled, service.desired);
        let mut uncovered = UncoveredLoad::full(frees_gpus);
        uncovered.cover(covered, desired);

        self.scale_to(job.id, &new.staying, target);
        if let Some((old, status)) = fallback {
            let replicas = ReplicaSet::new(self.state, status);
            let total = totals[&old.id];
            self.scale_to(old.id, &replicas.staying, uncovered.replicas_needed(total));
            uncovered.cover(count_ready(&replicas.staying), total);
            outgoing.extend(replicas.leaving);
        }
        outgoing.extend(new.leaving);
        self.cancel_replicas(&surplus_replicas(outgoing, uncovered, &totals));
    }

    /// Returns the remaining replicas of older versions, and retires the versions that have none.
    fn superseded_replicas<'v>(
        &mut self,
        versions: impl Iterator<Item = &'v ServiceVersion>,
        newest: JobId,
    ) -> Vec<Arc<Job>> {
        let mut replicas = Vec::new();
        for (old, status) in versions {
            let ReplicaSet { staying, leaving } = ReplicaSet::new(self.state, status);
            if staying.is_empty() && leaving.is_empty() {
                self.retire_version(old.id, newest);
            }
            replicas.extend(staying.into_iter().chain(leaving));
        }
        replicas
    }

    /// Begins a version that is no longer blocked, or winds down one that is ending.
    fn begin_or_end(&mut self, id: JobId, name: &ServiceName) {
        let Some(job) = self.state.job(id).cloned() else {
            return;
        };
        let (Some(spec), Some(service)) = (&job.spec.service, &job.service) else {
            return;
        };
        if let Some((outcome, reason)) = &service.end {
            let remaining = self
                .state
                .replicas_of(service)
                .filter(|job| !job.is_being_cancelled());
            self.cancel_replicas(&Vec::from_iter(remaining.cloned()));
            if service.replicas.is_empty() {
                self.finish_job(id, *outcome, reason.clone());
            }
        } else if service.start_order.is_none() && job.is_unblocked() {
            self.begin_version(&job, spec, name);
        }
    }

    fn begin_version(&mut self, job: &Job, spec: &ServiceSpec, name: &ServiceName) {
        let has_count_per_version = self.state.cluster_version >= RELEASE_0_5;
        if self.state.cluster_version >= RELEASE_0_5 {
            // The queue's maximum time may have changed while the service waited.
            self.resolve_jobs([job.id]);
        }
        let previous = self
            .state
            .service_versions(name)
            .pop()
            .map(|(old, _)| Arc::clone(old));
        let desired = match self.state.scaled_version(name) {
            Some((old, status)) if has_count_per_version => {
                inherited_count(&old.spec, status.desired.max(1), &job.spec)
            }
            Some((_, status)) => status.desired.max(1),
            None => 1,
        };
        // Event numbers order the versions, even those that begin at the same time.
        let begun = self.state.next_event;
        if let Some(service) = self.service_mut(job.id) {
            service.start_order = Some(begun);
            service.desired = desired.max(spec.min_replicas).min(spec.max_replicas);
        }
        let text = match previous {
            Some(old) if can_adopt(self.state, &old, job) => return self.adopt_replicas(&old, job),
            Some(old) => format!("begins to take over from job {}", old.id),
            None => "begins".to_owned(),
        };
        self.job_event("service.begun", job.id, &text);
    }

    /// Ends the newest version of a service, if an earlier one can go on.
    pub(super) fn roll_back(&mut self, id: JobId, name: &ServiceName, reason: &str) {
        let versions = self.state.service_versions(name);
        let Some(((job, service), older)) = versions.split_last() else {
            return;
        };
        let previous = older.iter().rfind(|(_, status)| status.can_take_over());
        if let Some((previous, _)) = previous
            && job.id == id
        {
            self.fail_version(id, service.desired, Some(previous.id), reason.to_owned());
        }
    }

    fn fail_to_start(&mut self, job: &Job, service: &ServiceStatus, previous: Option<&Job>) {
        if let Some(old) = previous {
            self.hand_back_replicas(job, old);
        }
        let reason = format!("its replicas do not get ready; {}", service.failure);
        self.fail_version(job.id, service.desired, previous.map(|old| old.id), reason);
    }

    fn fail_version(
        &mut self,
        id: JobId,
        desired: u32,
        previous: Option<JobId>,
        mut reason: String,
    ) {
        if let Some(previous) = previous {
            reason = format!("rolled back to job {previous}: {reason}");
            self.job_event("service.rolled_back", id, &format!("is {reason}"));
            let range = self
                .state
                .job(previous)
                .and_then(|job| job.spec.service.clone());
            // Before release 0.5, only the newest version's count followed the load.
            let inherits_count = self.state.cluster_version < RELEASE_0_5;
            if let Some(status) = self.service_mut(previous)
                && inherits_count
                && let Some(range) = range
            {
                status.desired = desired.max(range.min_replicas).min(range.max_replicas);
            }
        }
        self.stop_service(id, FinalOutcome::Failed { code: 1 }, reason);
    }

    fn scale_to(&mut self, service: JobId, replicas: &[Arc<Job>], target: usize) {
        match replicas.get(target..) {
            Some(surplus) => self.cancel_replicas(surplus),
            None => self.add_replicas(service, target - replicas.len()),
        }
    }

    fn cancel_replicas(&mut self, replicas: &[Arc<Job>]) {
        for replica in replicas {
            if let Some(status) = &replica.replica
                && status.is_unresponsive
            {
                self.count_restart(status.service, replica.id, "it failed its liveness probe");
            }
            // The replica exists, so cancelling it cannot fail.
            let _ = self.cancel_job(replica.id, "its service");
        }
    }
}
