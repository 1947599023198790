//! A job's settings change: all that an update names, or none.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::units::exact_duration;
use berth_types::{Conditions, Fault, JobId, JobSpec, JobUpdate, Revision, When};

use crate::apply::attempts::lifecycle::by;
use crate::apply::{Rejection, transition::Transition};
use crate::teams::admission::{priority_fault, time_fault};
use crate::{HoldCause, Job, JobKind};

fn waits(job: &Job) -> bool {
    job.attempt.is_none() && job.fencing.is_none() && !job.is_orphaned()
}

impl Transition<'_> {
    /// Also of its elements or replicas.
    pub(super) fn update_job(
        &mut self,
        id: JobId,
        update: &JobUpdate,
        user: &str,
    ) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        self.check_update(known, update)?;
        let all = self.state.with_children(known);
        // An element may be in another queue than its array. One that runs stays there.
        let in_place = JobUpdate {
            revision: None,
            array_limit: None,
            ..update.clone()
        };
        let leaves = |job: &Job| {
            waits(job)
                && update
                    .revision
                    .as_ref()
                    .is_some_and(|revision| revision.queue.is_some() || revision.admitted.is_some())
        };
        for job in all.iter().filter_map(|id| self.state.job(*id)) {
            let is_elsewhere = job.spec.queue != known.spec.queue || update.revision.is_some();
            if self.state.keeps_requests() && job.id != id && is_elsewhere && !leaves(job) {
                self.check_update(job, &in_place)?;
            }
        }
        if let Some(amendment) = &update.amendment {
            all.iter()
                .for_each(|job| self.amend_spec(*job, |spec| amendment.apply(spec)));
            // The job could otherwise take its priority along to a queue that does not allow it.
            let mut queues = self
                .state
                .queues
                .values()
                .filter_map(|queue| queue.terms.as_ref());
            if amendment.priority.is_some() && queues.any(|terms| terms.admins_raise) {
                let mark = |spec: &mut JobSpec| {
                    Arc::make_mut(spec.clearance.get_or_insert_default()).is_unprivileged =
                        !update.by_admin;
                };
                all.iter().for_each(|job| self.amend_spec(*job, mark));
            }
        }
        if update.amendment.is_some() || update.revision.is_some() {
            self.job_event("job.amended", id, &format!("is changed{}", by(user)));
        }
        if let Some(limit_ms) = update.time_limit_ms {
            self.limit_time(id, &all, limit_ms, user);
        }
        if let Some(limit) = update.array_limit {
            self.limit_array(id, limit, user);
        }
        if let Some(revision) = &update.revision {
            all.iter().for_each(|job| self.revise(*job, revision));
        }
        Ok(())
    }

    fn check_update(&self, job: &Job, update: &JobUpdate) -> Result<(), Rejection> {
        if update.array_limit.is_some() && job.array.is_none() {
            return Err(Rejection::NoArray(job.id));
        }
        let mut spec = JobSpec::clone(&job.spec);
        update.apply(&mut spec);
        let mut faults = if spec == *job.spec {
            Vec::new()
        } else {
            spec.faults_at(self.state.cluster_version)
        };
        if let Some(revision) = &update.revision {
            if !waits(job) {
                return Err(Rejection::Runs(job.id));
            }
            match job.kind() {
                JobKind::Command | JobKind::Script | JobKind::Allocation => {}
                JobKind::Service | JobKind::Pods => {
                    let what =
                        "the queue, start time and dependencies of services and pods are fixed";
                    faults.push(Fault::new("job", what, "submit it again"));
                }
            }
            if let Some(after) = &revision.after {
                self.check_dependencies(&after.jobs)?;
                faults.extend(self.fault_of_order(job, after));
            }
        }
        let terms = self.state.terms_of(&spec);
        if let Some((name, terms)) = terms.filter(|_| spec.priority > job.spec.priority) {
            faults.extend(terms.too_high(name, &spec));
        }
        faults.extend(self.privilege_fault(job, &spec, update));
        if spec.name != job.spec.name && (spec.starts.one_at_a_time || spec.service.is_some()) {
            faults.push(Fault::new(
                "name",
                "others find this job by its name",
                "submit it again under the new one",
            ));
        }
        if let Some(limit_ms) = update.time_limit_ms.filter(|_| !update.by_admin) {
            faults.extend(terms.and_then(|(name, terms)| terms.too_long(name, limit_ms)));
            // 0 is the longest.
            let grows =
                |job: &Job| limit_ms.wrapping_sub(1) > job.spec.time_limit_ms.wrapping_sub(1);
            let mut all = self.state.jobs.range(job.id..=job.last_element());
            if all.any(|(_, job)| (job.attempt.is_some() || job.service.is_some()) && grows(job)) {
                let what = "the job runs, and others have been planned around its end";
                faults.push(Fault::new("time_limit", what, "ask an admin for more time"));
            }
        }
        faults
            .is_empty()
            .then_some(())
            .ok_or(Rejection::BadSpec(faults))
    }

    /// Why an owner may not make this update. The leader has checked the rest of one that moves the job.
    fn privilege_fault(&self, job: &Job, spec: &JobSpec, update: &JobUpdate) -> Option<Fault> {
        let state = &*self.state;
        (state.keeps_requests() && !update.by_admin).then_some(())?;
        let moved = (update.revision.as_ref()).and_then(|revision| revision.admitted.as_ref());
        // 0 is the longest.
        let is_extended = (update.time_limit_ms)
            .is_some_and(|ms| ms.wrapping_sub(1) > job.spec.time_limit_ms.wrapping_sub(1));
        let is_raised = spec.priority > job.spec.priority;
        (priority_fault(state, spec).filter(|_| is_raised)).or_else(|| match moved {
            Some(moved) => state.move_fault(job, moved),
            None => time_fault(state, spec).filter(|_| is_extended),
        })
    }

    fn limit_time(&mut self, id: JobId, all: &[JobId], limit_ms: u64, user: &str) {
        let update = JobUpdate {
            time_limit_ms: Some(limit_ms),
            ..JobUpdate::default()
        };
        for job in Vec::from_iter(all.iter().filter_map(|job| self.state.job(*job)).cloned()) {
            let is_limited = match job.kind() {
                JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => true,
                // Replicas end with their service.
                JobKind::Service => job.id == id,
            };
            if is_limited {
                self.amend_spec(job.id, |spec| update.apply(spec));
                self.renew(job.id, false);
                let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
                self.touched.extend(tasks.map(|task| task.placement.node));
            }
        }
        let told = match limit_ms {
            0 => "has no time limit any more".to_owned(),
            ms => format!("has a time limit of {}", exact_duration(ms)),
        };
        self.job_event("job.limited", id, &format!("{told}{}", by(user)));
    }

    /// Elements that have a place keep it.
    fn limit_array(&mut self, id: JobId, limit: u32, user: &str) {
        let told = match limit {
            0 => "has no limit any more".to_owned(),
            _ => format!("may have {limit} elements running at a time"),
        };
        self.job_event("job.limited", id, &format!("{told}{}", by(user)));
        if let Some(array) = self.state.job_mut(id).and_then(|job| job.array.as_mut()) {
            array.limit = limit;
        }
        self.arrays_due.insert(id);
    }

    /// Elements that run stay as they are.
    fn revise(&mut self, id: JobId, revision: &Revision) {
        self.record_request(id);
        let Some(before) = self.state.job(id).filter(|job| waits(job)).cloned() else {
            return;
        };
        let mut spec = JobSpec::clone(&before.spec);
        revision.apply(&mut spec);
        self.replace_spec(&before, Arc::new(spec));
        self.renew(id, revision.queue.is_some());
        self.state.leave_pending(id);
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
                self.note_unblocked(id);
            }
            self.state.set_waits_for(id, after.jobs.clone());
        }
        self.consider(id);
    }

    fn fault_of_order(&self, job: &Job, after: &Conditions) -> Option<Fault> {
        let (what, hint) = if job.spec.starts.one_at_a_time {
            (
                "the job waits for earlier jobs of the same name",
                "submit it again",
            )
        } else if after.jobs.iter().any(|own| own.when == When::Each) {
            ("`each` is set only with a submission", "submit it again")
        } else if self.leads_back(job, after) {
            (
                "the job would wait for itself",
                "one of them has to come first",
            )
        } else {
            return None;
        };
        Some(Fault::new("after", what, hint))
    }

    /// True if one of these waits for the job, by way of whichever others.
    fn leads_back(&self, job: &Job, after: &Conditions) -> bool {
        let mut open = Vec::from_iter(after.jobs.iter().map(|own| own.job));
        let mut seen = BTreeSet::new();
        while let Some(id) = open.pop() {
            if (job.id..=job.last_element()).contains(&id) {
                return true;
            }
            let array = self
                .state
                .array_of(id)
                .filter(|_| self.state.is_to_come(id));
            let Some(other) = self.state.jobs.get(&id).or(array.map(|(own, _)| own)) else {
                continue;
            };
            if seen.insert(other.id) {
                open.extend(other.waits_for.iter().map(|own| own.job));
                open.extend(
                    other
                        .array
                        .iter()
                        .flat_map(|own| &own.each)
                        .map(|(id, _)| *id),
                );
                open.extend(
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
