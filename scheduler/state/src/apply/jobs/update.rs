//! Applies updates to a job's settings atomically.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::units::exact_duration;
use berth_types::{
    DependencyKind, DependencyUpdate, JobId, JobSpec, JobUpdate, PendingJobUpdate, ValidationError,
};

use crate::apply::attempts::lifecycle::by_user;
use crate::apply::{Rejection, transition::Transition};
use crate::teams::admission::{priority_error, time_limit_error};
use crate::{HoldCause, Job, JobKind};

fn is_unplaced(job: &Job) -> bool {
    job.attempt.is_none() && job.fencing.is_none() && !job.is_orphaned()
}

impl Transition<'_> {
    /// Updates a job, with its elements or replicas.
    pub(super) fn update_job(
        &mut self,
        id: JobId,
        update: &JobUpdate,
        user: &str,
    ) -> Result<(), Rejection> {
        let parent = self.require_job(id)?;
        self.check_update(parent, update)?;
        let ids = self.state.with_children(parent);
        // An element may be in a different queue from its array. A running element stays in its queue.
        let in_place = JobUpdate {
            revision: None,
            array_limit: None,
            ..update.clone()
        };
        let changes_queue = |job: &Job| {
            is_unplaced(job)
                && update
                    .revision
                    .as_ref()
                    .is_some_and(|revision| revision.queue.is_some() || revision.admitted.is_some())
        };
        for job in ids.iter().filter_map(|id| self.state.job(*id)) {
            let is_elsewhere = job.spec.queue != parent.spec.queue || update.revision.is_some();
            if self.state.keeps_requests() && job.id != id && is_elsewhere && !changes_queue(job) {
                self.check_update(job, &in_place)?;
            }
        }
        if let Some(amendment) = &update.amendment {
            ids.iter()
                .for_each(|job| self.amend_spec(*job, |spec| amendment.apply(spec)));
            // The job could otherwise take its priority along to a queue that does not allow it.
            let mut queues = self
                .state
                .queues
                .values()
                .filter_map(|queue| queue.limits.as_ref());
            if amendment.priority.is_some() && queues.any(|limits| limits.admins_raise) {
                let mark = |spec: &mut JobSpec| {
                    Arc::make_mut(spec.authorization.get_or_insert_default()).is_unprivileged =
                        !update.by_admin;
                };
                ids.iter().for_each(|job| self.amend_spec(*job, mark));
            }
        }
        if update.amendment.is_some() || update.revision.is_some() {
            self.job_event("job.amended", id, &format!("is changed{}", by_user(user)));
        }
        if let Some(limit_ms) = update.time_limit_ms {
            self.set_time_limit(id, &ids, limit_ms, user);
        }
        if let Some(limit) = update.array_limit {
            self.set_array_limit(id, limit, user);
        }
        if let Some(revision) = &update.revision {
            ids.iter()
                .for_each(|job| self.revise_pending_job(*job, revision));
        }
        Ok(())
    }

    fn check_update(&self, job: &Job, update: &JobUpdate) -> Result<(), Rejection> {
        if update.array_limit.is_some() && job.array.is_none() {
            return Err(Rejection::NotAnArray(job.id));
        }
        let mut spec = JobSpec::clone(&job.spec);
        update.apply(&mut spec);
        let mut errors = if spec == *job.spec {
            Vec::new()
        } else {
            spec.validate_for_version(self.state.cluster_version)
        };
        if let Some(revision) = &update.revision {
            if !is_unplaced(job) {
                return Err(Rejection::AlreadyStarted(job.id));
            }
            match job.kind() {
                JobKind::Command | JobKind::Script | JobKind::Allocation => {}
                JobKind::Service | JobKind::Pods => {
                    let problem =
                        "the queue, start time and dependencies of services and pods are fixed";
                    errors.push(ValidationError::new("job", problem, "submit it again"));
                }
            }
            if let Some(after) = &revision.after {
                self.check_dependencies(&after.jobs)?;
                errors.extend(self.dependency_error(job, after));
            }
        }
        let limits = self.state.limits_for(&spec);
        if let Some((name, limits)) = limits
            && spec.priority > job.spec.priority
        {
            errors.extend(limits.priority_error(name, &spec));
        }
        errors.extend(self.privilege_error(job, &spec, update));
        if spec.name != job.spec.name
            && (spec.starts.one_at_a_time || job.kind() == JobKind::Service)
        {
            errors.push(ValidationError::new(
                "name",
                "others find this job by its name",
                "submit it again under the new one",
            ));
        }
        if let Some(limit_ms) = update.time_limit_ms
            && !update.by_admin
        {
            errors
                .extend(limits.and_then(|(name, limits)| limits.time_limit_error(name, limit_ms)));
            // Wrapping makes 0, which means unlimited, compare as the longest.
            let grows =
                |job: &Job| limit_ms.wrapping_sub(1) > job.spec.time_limit_ms.wrapping_sub(1);
            let mut jobs = self.state.jobs.range(job.id..=job.last_element());
            if jobs.any(|(_, job)| (job.attempt.is_some() || job.service.is_some()) && grows(job)) {
                let problem = "the job runs, and others have been planned around its end";
                errors.push(ValidationError::new(
                    "time_limit",
                    problem,
                    "ask an admin for more time",
                ));
            }
        }
        errors
            .is_empty()
            .then_some(())
            .ok_or(Rejection::BadSpec(errors))
    }

    /// Returns why a non-admin may not make this update. If it moves the job, the leader has done the remaining checks.
    fn privilege_error(
        &self,
        job: &Job,
        spec: &JobSpec,
        update: &JobUpdate,
    ) -> Option<ValidationError> {
        let state = &*self.state;
        (state.keeps_requests() && !update.by_admin).then_some(())?;
        let moved = update
            .revision
            .as_ref()
            .and_then(|revision| revision.admitted.as_ref());
        // Wrapping makes 0, which means unlimited, compare as the longest.
        let is_extended = update
            .time_limit_ms
            .is_some_and(|ms| ms.wrapping_sub(1) > job.spec.time_limit_ms.wrapping_sub(1));
        let is_raised = spec.priority > job.spec.priority;
        priority_error(state, spec)
            .filter(|_| is_raised)
            .or_else(|| match moved {
                Some(moved) => state.move_error(job, moved),
                None => time_limit_error(state, spec).filter(|_| is_extended),
            })
    }

    fn set_time_limit(&mut self, id: JobId, ids: &[JobId], limit_ms: u64, user: &str) {
        let update = JobUpdate {
            time_limit_ms: Some(limit_ms),
            ..JobUpdate::default()
        };
        for job in ids
            .iter()
            .filter_map(|job| self.state.job(*job))
            .cloned()
            .collect::<Vec<_>>()
        {
            let is_limited = match job.kind() {
                JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => true,
                // Replicas end with their service.
                JobKind::Service => job.id == id,
            };
            if is_limited {
                self.amend_spec(job.id, |spec| update.apply(spec));
                self.resolve_job(job.id, false);
                let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
                self.touched_nodes
                    .extend(tasks.map(|task| task.placement.node));
            }
        }
        let text = match limit_ms {
            0 => "has no time limit any more".to_owned(),
            ms => format!("has a time limit of {}", exact_duration(ms)),
        };
        self.job_event("job.limited", id, &format!("{text}{}", by_user(user)));
    }

    /// Sets an array's concurrency limit. Elements that are already placed keep running.
    fn set_array_limit(&mut self, id: JobId, limit: u32, user: &str) {
        let text = match limit {
            0 => "has no limit any more".to_owned(),
            _ => format!("may have {limit} elements running at a time"),
        };
        self.job_event("job.limited", id, &format!("{text}{}", by_user(user)));
        if let Some(array) = self.state.job_mut(id).and_then(|job| job.array.as_mut()) {
            array.limit = limit;
        }
        self.arrays_due.insert(id);
    }

    /// Applies a revision to one job or element, unless it is running.
    fn revise_pending_job(&mut self, id: JobId, revision: &PendingJobUpdate) {
        self.record_request(id);
        let Some(before) = self.state.job(id).filter(|job| is_unplaced(job)).cloned() else {
            return;
        };
        let mut spec = JobSpec::clone(&before.spec);
        revision.apply(&mut spec);
        self.replace_spec(&before, Arc::new(spec));
        self.resolve_job(id, revision.queue.is_some());
        self.state.remove_pending(id);
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        job.not_before_ms = revision.begin_ms.unwrap_or(job.not_before_ms);
        if revision.after.is_some() {
            job.hold.take_if(|hold| hold.cause == HoldCause::Unmet);
            job.array
                .iter_mut()
                .for_each(|progress| progress.each.clear());
        }

        if let Some(after) = &revision.after {
            if self
                .state
                .job(id)
                .is_some_and(|job| !job.waits_for.is_empty())
            {
                self.record_unblocked(id);
            }
            self.state.set_waits_for(id, after.jobs.clone());
        }
        self.update_eligibility(id);
    }

    fn dependency_error(&self, job: &Job, after: &DependencyUpdate) -> Option<ValidationError> {
        let (problem, hint) = if job.spec.starts.one_at_a_time {
            (
                "the job waits for earlier jobs of the same name",
                "submit it again",
            )
        } else if after
            .jobs
            .iter()
            .any(|dep| dep.when == DependencyKind::Each)
        {
            ("`each` is set only with a submission", "submit it again")
        } else if self.creates_cycle(job, after) {
            (
                "the job would wait for itself",
                "one of them has to come first",
            )
        } else {
            return None;
        };
        Some(ValidationError::new("after", problem, hint))
    }

    /// True if one of the new dependencies waits for `job`, directly or transitively.
    fn creates_cycle(&self, job: &Job, after: &DependencyUpdate) -> bool {
        let mut stack: Vec<_> = after.jobs.iter().map(|dep| dep.job).collect();
        let mut seen = BTreeSet::new();
        while let Some(id) = stack.pop() {
            if (job.id..=job.last_element()).contains(&id) {
                return true;
            }
            let array = self
                .state
                .array_of(id)
                .filter(|_| self.state.is_uncreated_element(id));
            let Some(other) = self.state.jobs.get(&id).or(array.map(|(array, _)| array)) else {
                continue;
            };
            if seen.insert(other.id) {
                stack.extend(other.waits_for.iter().map(|dep| dep.job));
                stack.extend(
                    other
                        .array
                        .iter()
                        .flat_map(|progress| &progress.each)
                        .map(|(id, _)| *id),
                );
                stack.extend(
                    self.state
                        .jobs
                        .range(other.id..=other.last_element())
                        .map(|(id, _)| *id),
                );
            }
        }
        false
    }
}
