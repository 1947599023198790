//! A job is given another number of workers.
//!
//! One that waits asks for it from now on. One that runs with a size that is no longer asked for goes on until the planner
//! has found room for the new one: only then it is evicted, and its next attempt has the new size.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::{Attempt, JobId, JobSpec};

use crate::apply::attempts::lifecycle::by;
use crate::apply::{Rejection, transition::Transition};

impl Transition<'_> {
    pub(in crate::apply) fn scale_job(
        &mut self,
        job: JobId,
        group: u16,
        workers: RangeInclusive<u32>,
        user: &str,
    ) -> Result<(), Rejection> {
        self.refuse_orphan(job)?;
        let known = self.known_job(job)?;
        if known.spec.service.is_some() {
            return self.scale_service(job, workers, user);
        }
        let before = self.state.next_spec(known);
        let wanted = scaled(before, group, workers.clone(), self.state.cluster_version)?;
        let is_unchanged = wanted == **before;
        if self.state.has_guarantees() {
            for element in self.state.with_children(known).into_iter().skip(1) {
                // An orphan is refused, and keeps its size.
                let _ = self.scale_job(element, group, workers.clone(), user);
            }
        }
        if is_unchanged {
            return Ok(());
        }
        let attempt = self.known_job(job)?.attempt.as_deref();
        let contradicts = attempt.is_some_and(|attempt| !has_size_of(attempt, &wanted));
        let text = format!("is scaled to {}{}", workers_text(&workers), by(user));
        self.job_event("job.scaled", job, &text);
        if contradicts {
            self.state.next_specs.insert(job, Arc::new(wanted));
            self.drop_misfit_reservation(job);
        } else {
            self.change_spec(job, Arc::new(wanted));
        }
        Ok(())
    }

    /// The job asks for something else from now on. Its attempt, if there is one, must agree with that.
    pub(in crate::apply) fn change_spec(&mut self, id: JobId, spec: Arc<JobSpec>) {
        self.state.next_specs.remove(&id);
        // What was kept for it has the old size.
        self.drop_reservation(id);
        let is_pending = self.state.jobs.get(&id).is_some_and(|job| job.is_pending());
        if is_pending {
            self.state.leave_pending(id);
        }
        if let Some(job) = self.state.job_mut(id) {
            job.spec = spec;
        }
        if is_pending {
            self.state.join_pending(id);
        }
        self.state.review_loan(id);
    }
}

/// A spec with another number of workers in one of its groups.
///
/// # Errors
/// If it has no such group, or is not sound with that many.
pub fn scaled(
    spec: &JobSpec,
    group: u16,
    workers: RangeInclusive<u32>,
    cluster_version: u32,
) -> Result<JobSpec, Rejection> {
    let mut scaled = spec.clone();
    let Some(changed) = scaled.groups.get_mut(usize::from(group)) else {
        return Err(Rejection::NoSuchGroup(group));
    };
    (changed.min_workers, changed.max_workers) = workers.into_inner();
    let faults = scaled.faults_at(cluster_version);
    if faults.is_empty() {
        Ok(scaled)
    } else {
        Err(Rejection::BadSpec(faults))
    }
}

/// Such as `4 workers` or `2 to 8 workers`.
pub fn workers_text(workers: &RangeInclusive<u32>) -> String {
    match (workers.start(), workers.end()) {
        (1, 1) => "1 worker".to_owned(),
        (min, max) if min == max => format!("{min} workers"),
        (min, max) => format!("{min} to {max} workers"),
    }
}

/// What follows for a training from another number of workers.
pub fn resized_text(before: usize, now: usize) -> String {
    format!(
        "{now} instead of {before} workers; if the program sets its batch for each worker, the global batch becomes {now}/{before} \
         of what it was, and its learning rate and steps per epoch may no longer fit"
    )
}

/// True if each group has a size that the spec allows.
fn has_size_of(attempt: &Attempt, spec: &JobSpec) -> bool {
    let mut groups = (0u16..).zip(&spec.groups);
    groups.all(|(index, group)| {
        let tasks = attempt.workers();
        let workers = tasks.filter(|task| task.placement.group == index).count();
        let bounds = u64::from(group.min_workers)..=u64::from(group.max_workers);
        bounds.contains(&(workers as u64))
    })
}
