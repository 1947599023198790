//! A job that waits gets other jobs to wait for, another time, or another queue.

use std::collections::BTreeSet;

use berth_types::{Conditions, Fault, JobId, JobSpec, Revision, When};

use crate::apply::attempts::lifecycle::by;
use crate::apply::{Rejection, transition::Transition};
use crate::{HoldCause, Job};

impl Transition<'_> {
    /// For an array, also its elements that have no attempt.
    pub(super) fn revise_job(
        &mut self,
        id: JobId,
        revision: &Revision,
        user: &str,
    ) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        let waits =
            |job: &Job| job.attempt.is_none() && job.fencing.is_none() && !job.is_orphaned();
        if !waits(known) {
            return Err(Rejection::Runs(id));
        }
        let mut spec = JobSpec::clone(&known.spec);
        revision.apply(&mut spec);
        let mut faults = spec.faults_at(self.state.cluster_version);
        if spec.service.is_some() || known.replica.is_some() || spec.pods.is_some() {
            let what = "services and pods cannot be updated";
            faults.push(Fault::new("job", what, "submit it again"));
        }
        if let Some(after) = &revision.after {
            self.check_dependencies(&after.jobs)?;
            faults.extend(self.fault_of_order(known, after));
        }
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        let all = self.state.jobs.range(id..=known.last_element());
        let all = Vec::from_iter(all.filter(|(_, job)| waits(job)).map(|(id, _)| *id));
        self.job_event("job.amended", id, &format!("is changed{}", by(user)));
        for job in all {
            self.revise(job, revision);
        }
        Ok(())
    }

    fn revise(&mut self, id: JobId, revision: &Revision) {
        let Some(before) = self.state.jobs.get(&id).cloned() else {
            return;
        };
        self.drop_reservation(id);
        self.state.name_nodes(&before, false);
        self.amend_spec(id, |spec| revision.apply(spec));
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
        let job = job.clone();
        self.state.name_nodes(&job, true);
        if let Some(after) = &revision.after {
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
