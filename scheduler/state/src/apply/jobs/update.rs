//! Applies updates to a job's settings atomically.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::cluster_version::REQUESTS_SINCE;
use berth_types::units::exact_duration;
use berth_types::{
    DependencyKind, DependencyUpdate, JobId, JobSpec, JobUpdate, PreStartSettings, ValidationError,
};

use crate::apply::attempts::lifecycle::by_user;
use crate::apply::{Rejection, transition::Transition};
use crate::teams::admission::{priority_error, time_limit_error};
use crate::{HoldCause, Job, JobKind};

fn is_unplaced(job: &Job) -> bool {
    job.attempt.is_none() && job.fencing.is_none() && !job.is_orphaned()
}

/// True if a new time limit is longer than the job's. A limit of 0 means unlimited.
fn extends_time_limit(job: &Job, limit_ms: u64) -> bool {
    job.spec.time_limit_ms != 0 && (limit_ms == 0 || limit_ms > job.spec.time_limit_ms)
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
        if self.state.cluster_version >= REQUESTS_SINCE {
            self.check_children(parent, &ids, update)?;
        }

        if let Some(anytime) = &update.anytime {
            for job in &ids {
                self.amend_spec(*job, |spec| anytime.apply(spec));
            }
            // Record whether an admin set the priority, or the job could take it along to a queue that forbids it.
            let queues = self.state.queues.values();
            let mut limits = queues.filter_map(|queue| queue.limits.as_ref());
            if anytime.priority.is_some() && limits.any(|limits| limits.admins_raise) {
                let mark = |spec: &mut JobSpec| {
                    Arc::make_mut(spec.authorization.get_or_insert_default()).is_unprivileged =
                        !update.by_admin;
                };
                for job in &ids {
                    self.amend_spec(*job, mark);
                }
            }
        }
        if update.anytime.is_some() || update.pre_start.is_some() {
            self.job_event("job.amended", id, &format!("is changed{}", by_user(user)));
        }
        if let Some(limit_ms) = update.time_limit_ms {
            self.set_time_limit(id, &ids, limit_ms, user);
        }
        if let Some(limit) = update.array_limit {
            self.set_array_limit(id, limit, user);
        }
        if let Some(pre_start) = &update.pre_start {
            for job in ids {
                self.apply_pre_start(job, pre_start);
            }
        }
        Ok(())
    }

    /// Checks the update for the children that will not be in their parent's queue. An element may be in a different
    /// queue from its array, and a running one stays in its queue.
    fn check_children(
        &self,
        parent: &Job,
        ids: &[JobId],
        update: &JobUpdate,
    ) -> Result<(), Rejection> {
        let child_update = JobUpdate {
            pre_start: None,
            array_limit: None,
            ..update.clone()
        };
        let pre_start = update.pre_start.as_ref();
        let is_move = pre_start.is_some_and(|new| new.queue.is_some() || new.admitted.is_some());
        for job in ids.iter().filter_map(|id| self.state.job(*id)) {
            let is_elsewhere = job.spec.queue != parent.spec.queue || pre_start.is_some();
            let moves_along = is_move && is_unplaced(job);
            if job.id != parent.id && is_elsewhere && !moves_along {
                self.check_update(job, &child_update)?;
            }
        }
        Ok(())
    }

    fn check_update(&self, job: &Job, update: &JobUpdate) -> Result<(), Rejection> {
        if update.array_limit.is_some() && !job.kind().is_array() {
            return Err(Rejection::NotAnArray(job.id));
        }
        let mut spec = JobSpec::clone(&job.spec);
        update.apply(&mut spec);
        let mut errors = if spec == *job.spec {
            Vec::new()
        } else {
            spec.validate_for_version(self.state.cluster_version)
        };

        if let Some(pre_start) = &update.pre_start {
            errors.extend(self.check_pre_start(job, pre_start)?);
        }

        let limits = self.state.limits_for(&spec);
        if let Some((name, limits)) = limits
            && spec.priority > job.spec.priority
        {
            errors.extend(limits.priority_error(name, &spec));
        }
        errors.extend(self.privilege_error(job, &spec, update));
        let is_found_by_name = spec.starts.one_at_a_time || job.kind().serves_requests();
        if is_found_by_name && spec.name != job.spec.name {
            let problem = "others find this job by its name";
            let hint = "submit it again under the new one";
            errors.push(ValidationError::new("name", problem, hint));
        }

        if let Some(limit_ms) = update.time_limit_ms
            && !update.by_admin
        {
            if let Some((name, limits)) = limits {
                errors.extend(limits.time_limit_error(name, limit_ms));
            }
            let is_running = |job: &Job| job.attempt.is_some() || job.kind() == JobKind::Service;
            let mut jobs = self.state.jobs.range(job.id..=job.last_element());
            if jobs.any(|(_, job)| is_running(job) && extends_time_limit(job, limit_ms)) {
                let problem = "the job runs, and others have been planned around its end";
                let hint = "ask an admin for more time";
                errors.push(ValidationError::new("time_limit", problem, hint));
            }
        }
        if !errors.is_empty() {
            return Err(Rejection::BadSpec(errors));
        }
        Ok(())
    }

    /// Rejects settings that the job's state rules out, and otherwise returns their validation errors.
    fn check_pre_start(
        &self,
        job: &Job,
        pre_start: &PreStartSettings,
    ) -> Result<Vec<ValidationError>, Rejection> {
        if !is_unplaced(job) {
            return Err(Rejection::AlreadyStarted(job.id));
        }
        let mut errors = Vec::new();
        match job.kind() {
            JobKind::Command
            | JobKind::CommandArray
            | JobKind::Script
            | JobKind::ScriptArray
            | JobKind::Allocation => {}
            JobKind::Service | JobKind::Replica | JobKind::Pods => {
                let problem =
                    "the queue, start time and dependencies of services and pods are fixed";
                errors.push(ValidationError::new("job", problem, "submit it again"));
            }
        }
        let has_one_layout =
            matches!(job.spec.groups.as_slice(), [group] if group.layout.is_some());
        if pre_start.node_count.is_some() && !has_one_layout {
            let problem = "the job has several components, or counts workers instead of nodes";
            let hint = "use `berth scale` for workers, or submit it again";
            errors.push(ValidationError::new("nodes", problem, hint));
        }
        if let Some(after) = &pre_start.after {
            self.check_dependencies(&after.jobs)?;
            errors.extend(self.dependency_error(job, after));
        }
        Ok(errors)
    }

    /// Returns why a non-admin may not make this update. If it moves the job, the leader has done the remaining checks.
    fn privilege_error(
        &self,
        job: &Job,
        spec: &JobSpec,
        update: &JobUpdate,
    ) -> Option<ValidationError> {
        if update.by_admin || self.state.cluster_version < REQUESTS_SINCE {
            return None;
        }
        if spec.priority > job.spec.priority
            && let Some(error) = priority_error(self.state, spec)
        {
            return Some(error);
        }
        if let Some(pre_start) = &update.pre_start
            && let Some(moved) = &pre_start.admitted
        {
            return self.state.move_error(job, moved);
        }
        if extends_time_limit(job, update.time_limit_ms?) {
            return time_limit_error(self.state, spec);
        }
        None
    }

    /// Sets the time limit of `ids`, which are job `id` and its children.
    fn set_time_limit(&mut self, id: JobId, ids: &[JobId], limit_ms: u64, user: &str) {
        let update = JobUpdate {
            time_limit_ms: Some(limit_ms),
            ..JobUpdate::default()
        };
        let jobs = ids.iter().filter_map(|job| self.state.job(*job));
        for job in Vec::from_iter(jobs.cloned()) {
            let is_limited = match job.kind() {
                JobKind::Command
                | JobKind::CommandArray
                | JobKind::Script
                | JobKind::ScriptArray
                | JobKind::Allocation
                | JobKind::Service
                | JobKind::Pods => true,
                // Replicas end with their service.
                JobKind::Replica => job.id == id,
            };
            if is_limited {
                self.amend_spec(job.id, |spec| update.apply(spec));
                self.resolve_jobs([job.id]);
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

    /// Applies the settings to one job or element, unless it is running.
    fn apply_pre_start(&mut self, id: JobId, pre_start: &PreStartSettings) {
        self.record_request(id);
        let Some(before) = self.state.job(id).filter(|job| is_unplaced(job)).cloned() else {
            return;
        };
        let mut spec = JobSpec::clone(&before.spec);
        pre_start.apply(&mut spec);
        self.replace_spec(&before, Arc::new(spec));
        self.resolve_job(id, pre_start.queue.is_some());
        // `update_eligibility` makes the job pending again, unless a new dependency blocks it.
        self.state.remove_pending(id);
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        job.not_before_ms = pre_start.begin_ms.unwrap_or(job.not_before_ms);
        if let Some(after) = &pre_start.after {
            // The new dependencies replace all earlier ones, including unsatisfiable and element-wise ones.
            job.hold.take_if(|hold| hold.cause == HoldCause::Unmet);
            if let Some(progress) = &mut job.array {
                progress.elementwise_dependencies.clear();
            }
            if !job.waits_for.is_empty() {
                self.record_unblocked(id);
            }
            self.state.set_waits_for(id, after.jobs.clone());
        }
        self.update_eligibility(id);
    }

    fn dependency_error(&self, job: &Job, after: &DependencyUpdate) -> Option<ValidationError> {
        let error = |problem: &str, hint: &str| Some(ValidationError::new("after", problem, hint));
        if job.spec.starts.one_at_a_time {
            let problem = "the job waits for earlier jobs of the same name";
            return error(problem, "submit it again");
        }
        let mut dependencies = after.jobs.iter();
        if dependencies.any(|dependency| dependency.when == DependencyKind::Each) {
            return error("`each` is set only with a submission", "submit it again");
        }
        if self.creates_cycle(job, after) {
            let problem = "the job would wait for itself";
            return error(problem, "one of them has to come first");
        }
        None
    }

    /// True if one of the new dependencies waits for `job`, directly or transitively.
    fn creates_cycle(&self, job: &Job, after: &DependencyUpdate) -> bool {
        let mut stack: Vec<_> = after.jobs.iter().map(|dep| dep.job).collect();
        let mut seen = BTreeSet::new();
        while let Some(id) = stack.pop() {
            if (job.id..=job.last_element()).contains(&id) {
                return true;
            }
            let other = match (self.state.job(id), self.state.array_of(id)) {
                (Some(other), _) => other,
                (None, Some((array, _))) if self.state.is_uncreated_element(id) => array,
                _ => continue,
            };
            if seen.insert(other.id) {
                stack.extend(other.waits_for.iter().map(|dep| dep.job));
                if let Some(progress) = &other.array {
                    stack.extend(progress.elementwise_dependencies.iter().map(|(id, _)| *id));
                }
                let elements = self.state.jobs.range(other.id..=other.last_element());
                stack.extend(elements.map(|(id, _)| *id));
            }
        }
        false
    }
}
