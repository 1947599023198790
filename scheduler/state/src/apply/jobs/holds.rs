//! Jobs that wait for somebody's word.

use berth_types::JobId;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::notifications::Occasion;

use crate::apply::Rejection;
use crate::apply::attempts::lifecycle::by;
use crate::apply::transition::{Transition, short};
use crate::{Hold, HoldCause, Job, JobKind};

impl Transition<'_> {
    /// Keeps a job without an attempt from starting.
    pub(in crate::apply) fn hold(&mut self, id: JobId, cause: HoldCause, why: &str) {
        let text = short(why);
        let told = match cause {
            HoldCause::User | HoldCause::Admin => format!("is {text}"),
            HoldCause::Unmet | HoldCause::Loop | HoldCause::Idle | HoldCause::Orphaned => {
                format!("is held: {text}")
            }
        };
        self.job_event("job.held", id, &told);
        if cause != HoldCause::User {
            self.tell_owner(id, &[Occasion::Failure], "job.held", &told);
        }
        self.keep_back(id, Hold { cause, text });
    }

    /// The same without an event.
    pub(in crate::apply) fn keep_back(&mut self, id: JobId, hold: Hold) {
        self.drop_reservation(id);
        self.state.leave_pending(id);
        if let Some(job) = self.state.job_mut(id) {
            job.set_hold(hold);
        }
        if self.state.cluster_version >= RELEASE_0_3 {
            self.of_array(id, |progress| progress.has_held = true);
        }
    }

    /// Those elements of an array that are jobs and pass a test. Older clusters leave them alone.
    fn elements(&self, array: &Job, passes: impl Fn(&Job) -> bool) -> Vec<JobId> {
        if self.state.cluster_version < RELEASE_0_3 {
            return Vec::new();
        }
        let all = self
            .state
            .jobs
            .range(array.id..=array.last_element())
            .skip(1);
        all.filter(|(_, job)| passes(job))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Somebody wants a job to wait, or all of an array that has not started.
    pub(in crate::apply) fn hold_job(&mut self, id: JobId, user: &str) -> Result<(), Rejection> {
        let job = self.known_job(id)?;
        let runs = job.attempt.is_some() || job.fencing.is_some();
        let can_hold = match job.kind() {
            JobKind::Command | JobKind::Pods => !runs,
            // As under Slurm, a script that runs goes on, and waits if it is queued again.
            JobKind::Script | JobKind::Allocation => {
                !runs || self.state.cluster_version >= RELEASE_0_3
            }
            JobKind::Service => {
                !runs
                    && job
                        .service
                        .as_ref()
                        .is_none_or(|service| service.begun.is_none())
            }
        };
        if !can_hold {
            return Err(Rejection::Runs(id));
        }
        let is_free =
            |own: &Job| own.attempt.is_none() && own.fencing.is_none() && own.hold.is_none();
        let (elements, text) = (self.elements(job, is_free), format!("held{}", by(user)));
        if job.hold.is_none() {
            self.hold(id, HoldCause::User, &text);
        }
        for element in elements {
            let (cause, text) = (HoldCause::User, short(&text));
            self.keep_back(element, Hold { cause, text });
        }
        Ok(())
    }

    /// Decides who can release a held job and its held elements. An orphan's hold is nobody's to release.
    pub(super) fn set_hold_cause(&mut self, id: JobId, cause: HoldCause, user: &str) {
        let changes = |job: &Job| match job.hold.as_ref().map(|hold| hold.cause) {
            None | Some(HoldCause::Orphaned) => false,
            Some(before) => before != cause && [before, cause].contains(&HoldCause::Admin),
        };
        let all = self.state.job(id).map(|job| self.state.with_children(job));
        for id in all.unwrap_or_default() {
            if let Some(job) = self.state.job_mut(id).filter(|job| changes(job)) {
                let text = short(&format!("held{}", by(user)));
                job.hold = Some(Box::new(Hold { cause, text }));
            }
        }
    }

    /// A held job may start, whatever it waited for. With an array, so may the elements that somebody has held.
    pub(in crate::apply) fn release_job(&mut self, id: JobId, user: &str) -> Result<(), Rejection> {
        let job = self.known_job(id)?;
        let is_held = |own: &Job| {
            own.hold
                .as_ref()
                .is_some_and(|own| own.cause == HoldCause::User)
        };
        let elements = self.elements(job, is_held);
        let is_locked = job.is_held_by_admin()
            || job.hold.is_none()
                && elements.is_empty()
                && !self.elements(job, Job::is_held_by_admin).is_empty();
        if is_locked {
            return Err(Rejection::HeldByAdmin(id));
        }
        if job.hold.is_none() && elements.is_empty() {
            return Err(Rejection::NotHeld(id));
        }
        self.job_event("job.released", id, &format!("is released{}", by(user)));
        for job in [id].into_iter().chain(elements) {
            self.let_go(job);
        }
        Ok(())
    }

    fn let_go(&mut self, id: JobId) {
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        let cause = job.hold.take().map(|hold| hold.cause);
        (job.short_runs, job.requeues) = (0, 0);
        if cause.is_some() {
            self.note_unblocked(id);
        }
        if cause == Some(HoldCause::Unmet) {
            self.state.set_waits_for(id, Vec::new());
        }
        self.consider(id);
    }
}
