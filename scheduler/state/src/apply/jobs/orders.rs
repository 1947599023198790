//! What people want of a job that they have submitted.

use berth_types::rules::RELEASE_0_3;
use berth_types::stop::REQUEUED;
use berth_types::units::exact_duration;
use berth_types::{Amendment, AttemptEnd, AttemptPhase, Fault, JobChange, JobId, JobSpec};

use crate::apply::attempts::lifecycle::by;
use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::command::JobOrder;
use crate::{Hold, HoldCause, Job};

impl Transition<'_> {
    pub(in crate::apply) fn change_job(&mut self, order: &JobOrder) -> Result<(), Rejection> {
        if self.state.cluster_version < RELEASE_0_3 || !self.state.is_to_come(order.job) {
            return self.change_known_job(order);
        }
        // What is refused changes nothing.
        let before = (self.state.clone(), self.arrays_due.clone());
        let done = self
            .summon(order.job)
            .and_then(|()| self.change_known_job(order));
        match done {
            Ok(()) => self.consider(order.job),
            Err(_) => (*self.state, self.arrays_due) = before,
        }
        done
    }

    fn change_known_job(&mut self, order: &JobOrder) -> Result<(), Rejection> {
        let (job, user) = (order.job, order.user.as_str());
        let is_of_step = matches!(
            order.change,
            JobChange::Step(_)
                | JobChange::BeginStep(_)
                | JobChange::EndStep(..)
                | JobChange::Finish(..)
        );
        if !is_of_step {
            self.refuse_orphan(job)?;
        }
        match &order.change {
            JobChange::Hold => self.hold_job(job, user),
            JobChange::Release => self.release_job(job, user),
            JobChange::Requeue { hold } => self.requeue_job(job, *hold, user),
            JobChange::Limit(limit) => self.limit_array(job, *limit, user),
            JobChange::TimeLimit { limit_ms, by_admin } => {
                self.limit_time(job, *limit_ms, (user, *by_admin))
            }
            JobChange::Step(text) => {
                self.known_job(job)?;
                self.job_event("job.step", job, &short(text));
                Ok(())
            }
            JobChange::CancelElements(indices) => self.cancel_elements(job, indices, user),
            JobChange::BeginStep(step) => self.begin_step(job, step),
            JobChange::EndStep(key, exit) => self.end_step(job, key, *exit),
            JobChange::Finish(epoch, exit) => self.finish_held(job, *epoch, *exit),
            JobChange::Signal(signal, to) => self.signal_job(job, *signal, *to),
            JobChange::Amend(amendment) => self.amend_job(job, amendment, user),
            JobChange::Revise(revision) => self.revise_job(job, revision, user),
        }
    }

    /// Too little is known of an orphan to change it.
    pub(super) fn refuse_orphan(&self, id: JobId) -> Result<(), Rejection> {
        match self.state.restored.orphans.contains_key(&id) {
            true => Err(Rejection::Orphaned(id)),
            false => Ok(()),
        }
    }

    /// Stops a job and puts it back into the queue. One that waits stays there.
    fn requeue_job(&mut self, id: JobId, hold: bool, user: &str) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        if known.service.is_some() && !hold {
            self.renew_replicas(id, user);
            return Ok(());
        }
        if known.array.is_some() && self.state.has_guarantees() {
            return self.requeue_array(id, hold, user);
        }
        let Some(attempt) = &known.attempt else {
            return if hold {
                self.hold_job(id, user)
            } else {
                Ok(())
            };
        };
        if known.spec.runs_once() {
            return Err(Rejection::RunsOnce(id));
        }
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        let reason = format!("{REQUEUED}{}", by(user));
        if hold && let Some(job) = self.state.job_mut(id) {
            let text = format!("held{}", by(user));
            let cause = HoldCause::User;
            job.hold = Some(Box::new(Hold { cause, text }));
        }
        if !is_stopping {
            self.job_event("job.requeued", id, &format!("is being {reason}"));
            self.stop(id, AttemptEnd::Evicted { reason });
            self.review(id);
        }
        Ok(())
    }

    /// Requeues the elements that run. Orphans run on.
    fn requeue_array(&mut self, id: JobId, hold: bool, user: &str) -> Result<(), Rejection> {
        let array = self.known_job(id)?;
        let running = Vec::from_iter(self.state.active.range(id..=array.last_element()).copied());
        if array.spec.runs_once() && !running.is_empty() {
            return Err(Rejection::RunsOnce(id));
        }
        if hold {
            self.hold_job(id, user)?;
        }
        for element in running {
            // One that is refused must not undo the answer for the others.
            let _ = self
                .refuse_orphan(element)
                .and_then(|()| self.requeue_job(element, hold, user));
        }
        Ok(())
    }

    /// Another name, comment or priority for a job, and for its elements or replicas.
    fn amend_job(&mut self, id: JobId, amendment: &Amendment, user: &str) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        let mut spec = JobSpec::clone(&known.spec);
        amendment.apply(&mut spec);
        let mut faults = spec.faults_at(self.state.cluster_version);
        if spec.priority > known.spec.priority
            && let Some((name, terms)) = self.state.terms_of(&spec)
        {
            faults.extend(
                terms
                    .refusals(name, &spec)
                    .into_iter()
                    .filter(|fault| fault.field == "priority"),
            );
        }
        let goes_by_name = spec.starts.one_at_a_time || spec.service.is_some();
        if goes_by_name && spec.name != known.spec.name {
            faults.push(Fault::new(
                "name",
                "others find this job by its name",
                "submit it again under the new one",
            ));
        }
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        for job in self.state.with_children(known) {
            self.amend_spec(job, |spec| amendment.apply(spec));
        }
        self.job_event("job.amended", id, &format!("is changed{}", by(user)));
        Ok(())
    }

    /// Another time limit for a job, or for an array and its elements.
    fn limit_time(
        &mut self,
        id: JobId,
        limit_ms: u64,
        (user, by_admin): (&str, bool),
    ) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        let all = self.state.jobs.range(id..=known.last_element());
        let all: Vec<&Job> = all.map(|(_, job)| &**job).collect();
        let spec = JobSpec {
            time_limit_ms: limit_ms,
            ..JobSpec::clone(&known.spec)
        };
        let mut faults = spec.faults_at(self.state.cluster_version);
        if !by_admin {
            let terms = self.state.terms_of(&spec);
            faults.extend(terms.and_then(|(name, terms)| terms.too_long(name, limit_ms)));
            // 0 is the longest.
            let grows =
                |job: &&Job| limit_ms.wrapping_sub(1) > job.spec.time_limit_ms.wrapping_sub(1);
            if all
                .iter()
                .any(|job| (job.attempt.is_some() || job.service.is_some()) && grows(job))
            {
                let what = "the job runs, and others have been planned around its end";
                faults.push(Fault::new("time_limit", what, "ask an admin for more time"));
            }
        }
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        for job in Vec::from_iter(all.iter().map(|job| job.id)) {
            self.amend_spec(job, |spec| spec.time_limit_ms = limit_ms);
            let attempt = self
                .state
                .jobs
                .get(&job)
                .and_then(|job| job.attempt.as_ref());
            let tasks = attempt.into_iter().flat_map(|attempt| &attempt.tasks);
            self.touched.extend(tasks.map(|task| task.placement.node));
        }
        let told = match limit_ms {
            0 => "has no time limit any more".to_owned(),
            ms => format!("has a time limit of {}", exact_duration(ms)),
        };
        self.job_event("job.limited", id, &format!("{told}{}", by(user)));
        Ok(())
    }

    /// Another number of elements may have places at a time. Those that have one keep it.
    fn limit_array(&mut self, id: JobId, limit: u32, user: &str) -> Result<(), Rejection> {
        if self.known_job(id)?.array.is_none() {
            return Err(Rejection::NoArray(id));
        }
        let told = match limit {
            0 => "has no limit any more".to_owned(),
            _ => format!("may have {limit} elements running at a time"),
        };
        self.job_event("job.limited", id, &format!("{told}{}", by(user)));
        let array = self.state.job_mut(id).and_then(|job| job.array.as_mut());
        if let Some(array) = array {
            array.limit = limit;
        }
        self.arrays_due.insert(id);
        Ok(())
    }
}
