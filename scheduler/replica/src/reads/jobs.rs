//! Job views, and the explanations for `berth why`.

use berth_api::{Response, WhyView};
use berth_planner::{MAX_WAIT_REASONS, WaitCode};
use berth_state::{FinishedJob, Job, State, query};
use berth_types::{
    ApiError, AttemptPhase, ErrorKind, FinalOutcome, JobBrief, JobId, JobState, JobView,
};

use super::ReadSnapshot;
use crate::agents::checkpoints_before_eviction;
use crate::errors::not_found;

impl ReadSnapshot {
    /// The view of an unfinished job, or of an array element that has no job record yet.
    pub(super) fn job_view(&self, id: JobId) -> Option<JobView> {
        match self.state.job(id) {
            Some(job) => Some(self.view_of(job)),
            None => query::uncreated_element_view(&self.state, id).map(rendered),
        }
    }

    /// The code and text of the job's pending reason, from the last round.
    fn wait_reason(&self, job: &Job) -> Option<(&str, &str)> {
        match self.wait_reasons.get(&job.id) {
            Some(reason) => Some((reason.code.as_str(), &*reason.text)),
            // The planner explains only a limited number of jobs in each round.
            None if self.wait_reasons.len() >= MAX_WAIT_REASONS => Some((
                WaitCode::Priority.as_str(),
                "many jobs are ahead of it; `berth why` tells more",
            )),
            None => None,
        }
    }

    /// A compact list entry; `None` for a job that needs a full view.
    pub(super) fn brief_of(&self, job: &Job) -> Option<JobBrief> {
        let mut brief = query::job_brief(&self.state, job, self.wait_reason(job))?;
        if let Some(explanation) = self.explain_unplanned(job) {
            brief.reason = explanation.reason;
        }
        brief.position = self.order.position(job);
        Some(brief)
    }

    pub(crate) fn view_of(&self, job: &Job) -> JobView {
        let mut view = query::job_view(&self.state, job, self.wait_reason(job));
        // An array shows the reason, queue position and start estimate of its next element.
        let mut queued_job = job;
        if let Some(element) = query::next_element(&self.state, job) {
            let element_view = self.view_of(element);
            view.reason = element_view.reason;
            view.reason_text = element_view.reason_text;
            queued_job = element.as_ref();
        }
        if let Some(explanation) = self.explain_unplanned(job) {
            view.reason = explanation.reason;
            view.reason_text = explanation.text;
        }
        view.position = self.order.position(queued_job);
        view.expected_start = match self.start_estimates.get(&queued_job.id) {
            Some(estimate) if queued_job.is_pending() => {
                self.credible_estimate(job, estimate.expected)
            }
            _ => None,
        };

        if let Some(service) = &mut view.service {
            self.add_service_data(job, service);
        }
        self.agents.add_live_data(job, self.now_ms, &mut view);
        if let Some(text) = query::lost_node_reason(&self.state, job, self.now_ms) {
            view.reason_text = text;
        }
        let attempt = job.attempt.as_ref();
        if attempt.is_some_and(|attempt| attempt.phase == AttemptPhase::Running) {
            // While a job waits for a lost node, the work at stake does not grow.
            let wait = self.state.absences.waits.get(&job.id);
            let loss_ms = wait.map(|wait| wait.loss_ms);
            view.restart_cost_ms = loss_ms.or_else(|| self.state.restart_cost_ms(job, self.now_ms));
            // Ranks on a lost node cannot take part in a checkpoint.
            view.checkpoints_first = job.fencing.is_none() && checkpoints_before_eviction(job);
        }
        rendered(view)
    }

    /// An element without a job record waits for the same thing as its array.
    pub(super) fn explain_future_element(&self, view: JobView) -> WhyView {
        let array = view
            .element
            .and_then(|element| self.state.job(element.array));
        let unblock = match array {
            Some(array) if query::next_element(&self.state, array).is_none() => {
                self.explain(array).unblock
            }
            _ => "the start of those elements".to_owned(),
        };
        WhyView {
            unblock,
            ..basic_explanation(view.id, view.state, view.reason, view.reason_text)
        }
    }

    pub(crate) fn explain(&self, job: &Job) -> WhyView {
        if let Some(explanation) = self
            .explain_service(job)
            .or_else(|| self.explain_unplanned(job))
        {
            return explanation;
        }
        if let Some(next) = query::next_element(&self.state, job) {
            let explanation = self.explain(next);
            return WhyView {
                job: job.id,
                state: job.state(),
                text: format!("its next element, {}: {}", next.label(), explanation.text),
                ..explanation
            };
        }

        let policy_reason = self.wait_reasons.get(&job.id);
        let now_ms = self.now_ms.max(self.state.time_ms);
        let parts = berth_planner::explain_job(&self.state, job, policy_reason, now_ms);
        // Only a pending job has `ahead` set. A nominated one already has resources reserved for it.
        let awaits_capacity =
            parts.ahead.is_some() && !self.state.nominations.contains_key(&job.id);
        let mut explanation = WhyView {
            unblock: parts.remedy,
            ahead: parts.ahead.map(|_| self.order.jobs_ahead(&self.state, job)),
            evidence: parts.evidence,
            ..basic_explanation(job.id, job.state(), parts.reason, parts.text)
        };
        if awaits_capacity && let Some(estimate) = self.start_estimates.get(&job.id) {
            explanation.ranking.clone_from(&estimate.text);
            explanation.expected = self.credible_estimate(job, estimate.expected);
        }
        explanation
    }
}

pub(super) fn explain_finished(record: &FinishedJob) -> WhyView {
    let view = query::finished_view(record);
    // "None" is the reason code of a job that waits for nothing, as for a running one.
    let reason = if view.reason.is_empty() {
        "None".to_owned()
    } else {
        view.reason
    };
    basic_explanation(record.job.id, view.state, reason, record.reason.clone())
}

/// An explanation without a remedy, evidence or queue position.
pub(crate) fn basic_explanation(
    job: JobId,
    state: JobState,
    reason: String,
    text: String,
) -> WhyView {
    WhyView {
        job,
        state,
        reason,
        text,
        unblock: String::new(),
        ahead: None,
        evidence: Vec::new(),
        ranking: String::new(),
        expected: None,
    }
}

/// Expands the placeholders in an array element's name and labels.
pub(super) fn rendered(mut view: JobView) -> JobView {
    berth_template::expand_view(&mut view);
    view
}

/// The error for a finished job that is not in the history.
pub(super) fn missing_record_error(state: &State, job: JobId) -> ApiError {
    // An array element that was cancelled before it was created never had a record.
    if state.unsuccessful_outcome(job) == Some(FinalOutcome::Cancelled) {
        let text = format!("job {} was cancelled before it started", state.label(job));
        let hint = "`berth jobs --all` lists those that did";
        return not_found("NEVER_STARTED", text, hint);
    }
    let text = format!("job {job} is over and its record is not on this master (yet)");
    let hint = "a master that joined lately is still fetching the history; try again in a while";
    ApiError::new(ErrorKind::Unavailable, "HISTORY_INCOMPLETE", text, hint)
}

pub(super) fn finished_ledger(record: &FinishedJob) -> Response {
    let job = record.job.id;
    match query::finished_ledger(record) {
        Some(ledger) => Response::Ledger(ledger),
        None => Response::Error(not_found(
            "NO_LEDGER",
            format!("there is no accounting record of job {job}"),
            "it ended before every master of the cluster kept one",
        )),
    }
}
