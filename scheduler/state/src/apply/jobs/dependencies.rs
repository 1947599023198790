//! Jobs that come after others.
//!
//! A job waits for what has yet to happen, and is looked at again when one of those that it waits for starts or ends. One that
//! waits for what can never be ends or is held, as it says.

use std::collections::BTreeSet;

use berth_types::{Dependency, JobId, JobSpec, Outcome, Unmet, When};

use crate::HoldCause;
use crate::apply::Rejection;
use crate::apply::transition::Transition;

/// Dependencies are all looked up unless there are more than this.
const FEW: usize = 32;

/// Whether what a job waits for has happened.
enum Standing {
    Met,
    Waits,
    Never(String),
}

impl Transition<'_> {
    /// Every job that is named exists, and how it ended is known if it has.
    pub(in crate::apply) fn check_dependencies(
        &self,
        after: &[Dependency],
    ) -> Result<(), Rejection> {
        for dependency in after {
            let id = dependency.job;
            if !self.state.was_issued(id) {
                return Err(Rejection::NoSuchDependency(id));
            }
            let is_over = !self.state.jobs.contains_key(&id) && !self.state.is_to_come(id);
            if is_over && id.0 < self.state.misses_from && dependency.when != When::Any {
                return Err(Rejection::OutcomeForgotten(id));
            }
        }
        Ok(())
    }

    /// What a new job waits for.
    pub(in crate::apply) fn dependencies_of(&self, spec: &JobSpec) -> Vec<Dependency> {
        let each_of = |d: &Dependency| {
            let other = self.state.jobs.get(&d.job);
            d.when == When::Each && other.is_some_and(|job| job.array.is_some())
        };
        // Of those, the elements wait one by one.
        let after = spec.starts.after.iter().filter(|d| !each_of(d)).copied();
        let mut all: Vec<Dependency> = after.collect();
        if spec.starts.one_at_a_time {
            let key = (spec.user.clone(), spec.name.clone());
            let before = self.state.singles.get(&key).and_then(|jobs| jobs.get_max());
            all.extend(before.map(|job| Dependency {
                job: *job,
                when: When::Any,
            }));
        }
        all
    }

    fn standing(&self, dependency: Dependency) -> Standing {
        let id = dependency.job;
        if let Some(job) = self.state.jobs.get(&id) {
            let has_started = job.first_started_ms.is_some();
            return match dependency.when {
                When::Started if has_started => Standing::Met,
                _ => Standing::Waits,
            };
        }
        if self.state.is_to_come(id) {
            return Standing::Waits;
        }
        let miss = self.state.miss(id);
        let label = self.state.label(id);
        match (dependency.when, miss) {
            (When::Any | When::Started, _) | (When::Ok | When::Each, None) => Standing::Met,
            (
                When::Failed,
                Some(Outcome::Failed { .. } | Outcome::NodeLost | Outcome::TimedOut),
            ) => Standing::Met,
            (When::Ok | When::Each, Some(outcome)) => Standing::Never(format!(
                "job {label} {}, and this job depends on its success",
                verb(outcome)
            )),
            (When::Failed, Some(outcome)) => Standing::Never(format!(
                "job {label} {}, and this job depends on its failure",
                verb(outcome)
            )),
            (When::Failed, None) => Standing::Never(format!(
                "job {label} has succeeded, and this job depends on its failure"
            )),
        }
    }

    /// Looks at an unfinished job without an attempt: it may start, still waits, or never will.
    pub(in crate::apply) fn consider(&mut self, id: JobId) {
        self.consider_after(id, None);
    }

    /// With `changed`, the job gets another look for any other of its dependencies that has changed.
    fn consider_after(&mut self, id: JobId, changed: Option<&BTreeSet<JobId>>) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let is_given_up = (job.hold.as_ref()).is_some_and(|hold| hold.cause == HoldCause::Unmet);
        if job.attempt.is_some() || job.fencing.is_some() || is_given_up {
            return;
        }
        let changed = changed.filter(|_| job.waits_for.len() > FEW);
        let (one_of, delay_ms) = (job.spec.starts.one_of, job.spec.starts.delay_ms);
        let (mut left, mut met, mut lost) = (Vec::new(), Vec::new(), None);
        for dependency in job.waits_for.clone() {
            if changed.is_some_and(|changed| !changed.contains(&dependency.job)) {
                left.push(dependency);
                continue;
            }
            match self.standing(dependency) {
                Standing::Met => met.push(dependency),
                Standing::Waits => left.push(dependency),
                Standing::Never(why) if one_of => lost = Some(why),
                Standing::Never(why) => return self.never(id, &why),
            }
        }
        if one_of && !met.is_empty() {
            left.clear();
        } else if let Some(why) = lost.filter(|_| left.is_empty()) {
            return self.never(id, &why);
        }
        if delay_ms > 0 {
            self.delay(id, &met, (one_of, delay_ms));
        }
        if left.is_empty() && !met.is_empty() {
            self.note_unblocked(id);
        }
        self.state.set_waits_for(id, left);
        let job = self.state.jobs.get(&id);
        if job.is_some_and(|job| job.array.is_some()) {
            self.arrays_due.insert(id);
        } else if job.is_some_and(|job| job.service.is_some()) {
            self.look_at_service(id);
        } else if job.is_some_and(|job| job.is_pending()) {
            self.state.join_pending(id);
        }
    }

    /// Accounting counts a job as eligible from the end of its last hold or dependency.
    pub(super) fn note_unblocked(&mut self, id: JobId) {
        let now_ms = self.now();
        if self.state.keeps_requests()
            && let Some(job) = self.state.job_mut(id).filter(|job| job.epoch.0 == 0)
        {
            job.unblocked_ms = now_ms;
        }
    }

    /// A job that has ended counts as started now: the state keeps no times of those.
    fn delay(&mut self, id: JobId, met: &[Dependency], (one_of, delay_ms): (bool, u64)) {
        let due = met.iter().map(|dependency| {
            let other = self.state.jobs.get(&dependency.job);
            let started_ms = other.and_then(|job| job.first_started_ms);
            match dependency.when {
                When::Started => started_ms.unwrap_or(self.now()).saturating_add(delay_ms),
                _ => 0,
            }
        });
        let due_ms = if one_of { due.min() } else { due.max() };
        if let Some((due_ms, job)) = due_ms.zip(self.state.job_mut(id)) {
            job.not_before_ms = job.not_before_ms.max(due_ms);
        }
    }

    fn never(&mut self, id: JobId, why: &str) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let is_array = job.array.is_some();
        match job.spec.starts.unmet {
            Unmet::Hold => {
                self.hold(id, HoldCause::Unmet, why);
            }
            Unmet::End if is_array => {
                self.job_event("job.unmet", id, &format!("will never start: {why}"));
                self.cancel_array(id, "");
            }
            Unmet::End => self.finish(id, Outcome::Cancelled, why.to_owned()),
        }
    }

    /// What follows from the starts and ends of jobs: those that wait for them, the next elements of arrays, and replicas.
    pub(in crate::apply) fn follow(&mut self) {
        loop {
            if !self.ended.is_empty() && self.state.keeps_requests() {
                // Each follower once, or a barrier between two stages of n jobs would take n³ lookups.
                let changed = BTreeSet::from_iter(self.ended.drain(..));
                let followers = changed.iter().filter_map(|id| self.state.followers.get(id));
                for follower in BTreeSet::from_iter(followers.flatten().copied()) {
                    self.consider_after(follower, Some(&changed));
                }
            } else if let Some(id) = self.ended.pop() {
                let followers = self.state.followers.get(&id).cloned();
                for follower in followers.into_iter().flatten() {
                    self.consider(follower);
                }
            } else if let Some(array) = self.arrays_due.pop_first() {
                self.review_array(array);
            } else if let Some(name) = self.services_due.pop_first() {
                self.review_services(&name);
            } else {
                return;
            }
        }
    }
}

fn verb(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Completed => "has succeeded",
        Outcome::Failed { .. } | Outcome::NodeLost => "has failed",
        Outcome::Cancelled => "was cancelled",
        Outcome::TimedOut => "ran out of time",
        Outcome::Rejected => "was rejected",
    }
}
