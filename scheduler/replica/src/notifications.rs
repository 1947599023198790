//! The leader's part in notifications: it detects long waits and validates addresses. The shell does the sending.

use berth_api::Request;
use berth_state::JobConcern;
use berth_state::command::Command;
use berth_types::cluster_version::RELEASE_0_3;
use berth_types::notifications::NotificationChange;
use berth_types::{ApiError, JobId, JobSpec, ValidationError};

use crate::leader::Leader;

const JOBS_PER_SCAN: usize = 250;

impl Leader<'_> {
    /// Scans the next batch of jobs for long waits, if anyone has subscribed to notifications.
    pub(crate) fn poll_long_waits(&mut self) {
        let state = self.state;
        let has_subscribers = !state.outbox.users.is_empty()
            || state.jobs_with(JobConcern::LongWait).next().is_some();
        if state.cluster_version < RELEASE_0_3 || !has_subscribers {
            return;
        }
        let mut jobs = state.jobs.range(*self.long_wait_cursor..);
        for (id, job) in jobs.by_ref().take(JOBS_PER_SCAN) {
            if state.needs_wait_notification(job, self.now_ms) {
                let reason = self.snapshot().view_of(job).reason_text;
                let order = NotificationChange::RecordWait { job: *id, reason };
                self.proposals.push(Command::OrderMessages(order), None);
            }
        }
        // After the last job, the scan starts again at the first.
        *self.long_wait_cursor = jobs.next().map_or(JobId(0), |(id, _)| *id);
    }

    /// Rejects a job that requests notifications but has no address for them.
    pub(crate) fn check_notify_addresses(&self, request: &Request) -> Result<(), ApiError> {
        let lacks_address = |spec: &JobSpec| {
            let notify = spec.notify.as_ref();
            notify.is_some_and(|notify| notify.to.is_empty() && !notify.on.is_empty())
                && self.state.outbox.settings_of(&spec.user).is_none()
        };
        let is_undeliverable = match request {
            Request::Submit { spec, .. } => lacks_address(spec),
            Request::SubmitWorkflow { workflow, .. } => {
                workflow.jobs.iter().any(|job| lacks_address(&job.spec))
            }
            _ => false,
        };
        if !is_undeliverable {
            return Ok(());
        }
        let hint = "give one here, or for all your jobs with `berth notify set --to ADDRESS`";
        let error = ValidationError::new("spec.notify.to", "no address", hint);
        Err(ApiError::validation("INVALID_JOB", vec![error]))
    }
}

pub(crate) fn done_text(order: &NotificationChange) -> String {
    match order {
        NotificationChange::Subscribe { user, notify: None } => {
            format!("{user} gets notifications only for jobs that ask for them")
        }
        NotificationChange::Subscribe { user, .. } => {
            format!("{user} gets these notifications from now on")
        }
        _ => "the notification is on its way".to_owned(),
    }
}
