//! What a leader adds to messages: it finds the jobs that have waited for long. Its shell sends them.

use berth_api::Request;
use berth_state::Concern;
use berth_state::command::Command;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::notifications::MessageOrder;
use berth_types::{ApiError, Fault, JobId, JobSpec};

use crate::leader::Leader;

/// Jobs that are looked at in one turn.
const AT_ONCE: usize = 250;

impl Leader<'_> {
    /// Goes round all jobs, a few at a time, while anybody wants notifications.
    pub(crate) fn watch_waits(&mut self) {
        let state = self.state;
        let is_wanted =
            !state.outbox.users.is_empty() || state.jobs_with(Concern::LongWait).next().is_some();
        if state.cluster_version < RELEASE_0_3 || !is_wanted {
            return;
        }
        let mut jobs = state.jobs.range(*self.next_looked_at..);
        for (id, job) in jobs.by_ref().take(AT_ONCE) {
            if state.is_long_wait(job, self.now_ms) {
                let (job, reason) = (*id, self.snapshot().view_of(job).reason_text);
                let order = MessageOrder::RecordWait { job, reason };
                self.proposals.push(Command::OrderMessages(order), None);
            }
        }
        *self.next_looked_at = jobs.next().map_or(JobId(0), |(id, _)| *id);
    }

    /// Refuses a job whose messages would go nowhere.
    pub(crate) fn check_addresses(&self, request: &Request) -> Result<(), ApiError> {
        let is_lost = |spec: &JobSpec| {
            let wish = spec.notify.as_ref();
            wish.is_some_and(|wish| wish.to.is_empty() && !wish.on.is_empty())
                && self.state.outbox.wish_of(&spec.user).is_none()
        };
        let has_lost = match request {
            Request::Submit { spec, .. } => is_lost(spec),
            Request::SubmitWorkflow { workflow, .. } => {
                workflow.jobs.iter().any(|job| is_lost(&job.spec))
            }
            _ => false,
        };
        if !has_lost {
            return Ok(());
        }
        let hint = "give one here, or for all your jobs with `berth notify set --to ADDRESS`";
        let fault = Fault::new("spec.notify.to", "no address", hint);
        Err(ApiError::faults("INVALID_JOB", vec![fault]))
    }
}

pub(crate) fn done_text(order: &MessageOrder) -> String {
    match order {
        MessageOrder::Subscribe { user, notify: None } => {
            format!("{user} gets notifications only for jobs that ask for them")
        }
        MessageOrder::Subscribe { user, .. } => {
            format!("{user} gets these notifications from now on")
        }
        _ => "the notification is on its way".to_owned(),
    }
}
