//! Job dependencies, and the propagation of each job's start and end to whatever waits for it.
//!
//! A job keeps a list of its unmet dependencies, which is checked again when one of those jobs starts or ends. If a
//! dependency can never be met, the job is cancelled or held, as its spec says.

use std::collections::BTreeSet;

use berth_types::cluster_version::REQUESTS_SINCE;
use berth_types::{
    DependencyKind, FinalOutcome, JobDependency, JobId, JobSpec, UnmetDependencyAction,
};

use super::checkpoint_sources::awaited_source;
use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::{HoldCause, JobKind};

/// A job with more dependencies than this rechecks only those that changed.
const FULL_SCAN_LIMIT: usize = 32;

enum DependencyStatus {
    Met,
    Pending,
    Unsatisfiable(String),
}

impl Transition<'_> {
    /// Checks that every job depended on exists, and that its outcome is still known if that matters.
    pub(in crate::apply) fn check_dependencies(
        &self,
        after: &[JobDependency],
    ) -> Result<(), Rejection> {
        for dependency in after {
            let id = dependency.job;
            if !self.state.was_issued(id) {
                return Err(Rejection::NoSuchDependency(id));
            }
            let is_over =
                !self.state.jobs.contains_key(&id) && !self.state.is_uncreated_element(id);
            if is_over
                && id.0 < self.state.outcomes_known_from
                && dependency.when != DependencyKind::Any
            {
                return Err(Rejection::OutcomeForgotten(id));
            }
        }
        Ok(())
    }

    /// The initial dependencies of a new job.
    pub(in crate::apply) fn dependencies_of(&self, spec: &JobSpec) -> Vec<JobDependency> {
        let is_per_element = |after: &JobDependency| {
            let other = self.state.job(after.job);
            after.when == DependencyKind::Each && other.is_some_and(|job| job.kind().is_array())
        };
        // `each` dependencies on arrays are attached to the elements instead.
        let mut dependencies = spec.starts.after.clone();
        dependencies.retain(|after| !is_per_element(after));
        if let Some(job) = awaited_source(spec)
            && dependencies.iter().all(|after| after.job != job)
        {
            dependencies.push(JobDependency {
                job,
                when: DependencyKind::Ok,
            });
        }
        // Jobs that run one at a time form a chain, in which each waits for the previous one of its name.
        if spec.starts.one_at_a_time {
            let key = (spec.user.clone(), spec.name.clone());
            if let Some(namesakes) = self.state.singletons.get(&key)
                && let Some(previous) = namesakes.get_max()
            {
                dependencies.push(JobDependency {
                    job: *previous,
                    when: DependencyKind::Any,
                });
            }
        }
        dependencies
    }

    fn dependency_status(&self, dependency: JobDependency) -> DependencyStatus {
        let id = dependency.job;
        if let Some(job) = self.state.jobs.get(&id) {
            let has_started = job.first_started_ms.is_some();
            return match dependency.when {
                DependencyKind::Started if has_started => DependencyStatus::Met,
                _ => DependencyStatus::Pending,
            };
        }
        if self.state.is_uncreated_element(id) {
            return DependencyStatus::Pending;
        }
        let failure = self.state.unsuccessful_outcome(id);
        let label = self.state.label(id);
        let has_failed = matches!(
            failure,
            Some(FinalOutcome::Failed { .. } | FinalOutcome::NodeLost | FinalOutcome::TimedOut)
        );
        let required = match dependency.when {
            DependencyKind::Ok | DependencyKind::Each if failure.is_some() => "success",
            DependencyKind::Failed if !has_failed => "failure",
            _ => return DependencyStatus::Met,
        };
        let verb = outcome_verb(failure.unwrap_or(FinalOutcome::Completed));
        let reason = format!("job {label} {verb}, and this job depends on its {required}");
        DependencyStatus::Unsatisfiable(reason)
    }

    /// Rechecks a job without an attempt: it becomes eligible, keeps waiting, or can never start.
    pub(in crate::apply) fn update_eligibility(&mut self, id: JobId) {
        self.recheck_dependencies(id, None);
    }

    /// If `changed` is set, dependencies outside it may be skipped, since their own changes trigger another check.
    fn recheck_dependencies(&mut self, id: JobId, changed: Option<&BTreeSet<JobId>>) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let is_held_as_unmet = job
            .hold
            .as_ref()
            .is_some_and(|hold| hold.cause == HoldCause::Unmet);
        if job.attempt.is_some() || job.fencing.is_some() || is_held_as_unmet {
            return;
        }

        let source = awaited_source(&job.spec).filter(|_| job.epoch.0 == 0);
        let writer = source.filter(|source| self.may_add_checkpoints(*source));
        let may_skip = job.waits_for.len() > FULL_SCAN_LIMIT;
        let one_of = job.spec.starts.one_of;
        let delay_ms = job.spec.starts.delay_ms;
        let mut remaining = Vec::new();
        let mut met = Vec::new();
        let mut unmet = None;
        for dependency in job.waits_for.clone() {
            if may_skip && changed.is_some_and(|changed| !changed.contains(&dependency.job)) {
                remaining.push(dependency);
                continue;
            }
            match self.dependency_status(dependency) {
                DependencyStatus::Met if writer == Some(dependency.job) => {
                    remaining.push(dependency)
                }
                DependencyStatus::Met => met.push(dependency),
                DependencyStatus::Pending => remaining.push(dependency),
                DependencyStatus::Unsatisfiable(reason) if one_of => unmet = Some(reason),
                DependencyStatus::Unsatisfiable(reason) => {
                    return self.on_unsatisfiable(id, &reason);
                }
            }
        }
        // With `one_of`, one met dependency is enough, and the job fails only when none can be met any more.
        if one_of && !met.is_empty() {
            remaining.clear();
        } else if let Some(reason) = unmet
            && remaining.is_empty()
        {
            return self.on_unsatisfiable(id, &reason);
        }

        if let Some(source) = source
            && !self.inherit_from_source(id, source)
            && remaining.is_empty()
        {
            let reason =
                format!("job {source} has left no durable checkpoint for `checkpoint.from`");
            return self.on_unsatisfiable(id, &reason);
        }
        if delay_ms > 0 {
            self.apply_start_delay(id, &met, one_of, delay_ms);
        }
        if remaining.is_empty() && !met.is_empty() {
            self.record_unblocked(id);
        }
        self.state.set_waits_for(id, remaining);
        self.enqueue_if_ready(id);
    }

    fn enqueue_if_ready(&mut self, id: JobId) {
        let job = self.state.jobs.get(&id);
        if job.is_some_and(|job| job.kind().is_array()) {
            self.arrays_due.insert(id);
        } else if job.is_some_and(|job| job.kind() == JobKind::Service) {
            self.mark_service_due(id);
        } else if job.is_some_and(|job| job.is_pending()) {
            self.state.add_pending(id);
        }
    }

    /// Accounting counts a job as eligible from the end of its last hold or dependency.
    pub(super) fn record_unblocked(&mut self, id: JobId) {
        let now_ms = self.now();
        if self.state.cluster_version >= REQUESTS_SINCE
            && let Some(job) = self.state.job_mut(id).filter(|job| job.epoch.0 == 0)
        {
            job.unblocked_ms = now_ms;
        }
    }

    /// Delays the job until its `started` dependencies have run for `delay_ms`. A finished job counts as started now,
    /// since the state no longer has its times.
    fn apply_start_delay(&mut self, id: JobId, met: &[JobDependency], one_of: bool, delay_ms: u64) {
        let due = met.iter().map(|dependency| {
            let other = self.state.jobs.get(&dependency.job);
            let started_ms = other.and_then(|job| job.first_started_ms);
            match dependency.when {
                DependencyKind::Started => {
                    started_ms.unwrap_or(self.now()).saturating_add(delay_ms)
                }
                _ => 0,
            }
        });
        let due_ms = if one_of { due.min() } else { due.max() };
        if let Some(job) = self.state.job_mut(id)
            && let Some(due_ms) = due_ms
        {
            job.not_before_ms = job.not_before_ms.max(due_ms);
        }
    }

    pub(super) fn on_unsatisfiable(&mut self, id: JobId, reason: &str) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        match job.spec.starts.unmet {
            UnmetDependencyAction::Hold => {
                self.hold_and_notify(id, HoldCause::Unmet, reason);
            }
            UnmetDependencyAction::End if job.kind().is_array() => {
                self.job_event("job.unmet", id, &format!("will never start: {reason}"));
                self.cancel_array(id, "");
            }
            UnmetDependencyAction::End => {
                self.finish_job(id, FinalOutcome::Cancelled, reason.to_owned())
            }
        }
    }

    /// Propagates job starts and ends to dependents, arrays and services, until nothing is left to do.
    pub(in crate::apply) fn propagate_changes(&mut self) {
        loop {
            if !self.dependents_due.is_empty() && self.state.cluster_version >= REQUESTS_SINCE {
                // Visit each dependent once, or a barrier between two stages of n jobs would take n³ lookups.
                let changed: BTreeSet<_> = self.dependents_due.drain(..).collect();
                let dependents = changed
                    .iter()
                    .filter_map(|id| self.state.dependents.get(id));
                for dependent in BTreeSet::from_iter(dependents.flatten().copied()) {
                    self.recheck_dependencies(dependent, Some(&changed));
                }
            } else if let Some(id) = self.dependents_due.pop() {
                // Older cluster versions handle one job at a time, and their logs must replay in that order.
                let dependents = self.state.dependents.get(&id).cloned();
                for dependent in dependents.into_iter().flatten() {
                    self.update_eligibility(dependent);
                }
            } else if let Some(array) = self.arrays_due.pop_first() {
                self.advance_array(array);
            } else if let Some(name) = self.services_due.pop_first() {
                self.reconcile_service(&name);
            } else {
                return;
            }
        }
    }
}

fn outcome_verb(outcome: FinalOutcome) -> &'static str {
    match outcome {
        FinalOutcome::Completed => "has succeeded",
        FinalOutcome::Failed { .. } | FinalOutcome::NodeLost => "has failed",
        FinalOutcome::Cancelled => "was cancelled",
        FinalOutcome::TimedOut => "ran out of time",
        FinalOutcome::Rejected => "was rejected",
    }
}
