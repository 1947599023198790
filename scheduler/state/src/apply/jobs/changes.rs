//! What people want of a job that they have submitted.

use berth_types::job_rules::RELEASE_0_3;
use berth_types::stop::REQUEUED;
use berth_types::{AdminChange, AttemptEnd, AttemptPhase, JobChange, JobId};

use crate::apply::attempts::lifecycle::by;
use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::command::JobOrder;
use crate::{Hold, HoldCause};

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
            JobChange::ByAdmin(change) => self.change_as_admin(job, *change, user),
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
            change @ (JobChange::Update(_)
            | JobChange::Amend(_)
            | JobChange::Revise(_)
            | JobChange::Limit(_)
            | JobChange::TimeLimit { .. }) => {
                self.update_job(job, &change.as_update().unwrap_or_default(), user)
            }
        }
    }

    fn change_as_admin(
        &mut self,
        id: JobId,
        change: AdminChange,
        user: &str,
    ) -> Result<(), Rejection> {
        let is_for_owner =
            self.known_job(id)?.spec.user == user || change == AdminChange::HoldForOwner;
        match change {
            AdminChange::Hold | AdminChange::HoldForOwner => self.hold_job(id, user)?,
            AdminChange::RequeueAndHold => self.requeue_job(id, true, user)?,
            AdminChange::Release => {
                self.set_hold_cause(id, HoldCause::User, user);
                return self.release_job(id, user);
            }
        }
        let cause = if is_for_owner {
            HoldCause::User
        } else {
            HoldCause::Admin
        };
        self.set_hold_cause(id, cause, user);
        Ok(())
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
            job.set_hold(Hold { cause, text });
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
}
