//! Protobuf conversions for job status and for the explanations of `berth why`.

use std::sync::Arc;

use berth_api::WhyView;
use berth_types::metric_series::MetricValue;
use berth_types::{
    ArrayElement, ArrayView, ExpectedStart, FinalOutcome, JobBrief, JobId, JobProgress, JobSpec,
    JobState, JobView, NodeId,
};

use super::{DecodeError, decode_list, encode_list, optional, required};
use crate::v1;

impl From<JobState> for v1::JobState {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Pending => v1::JobState::Pending,
            JobState::Starting => v1::JobState::Starting,
            JobState::Running => v1::JobState::Running,
            JobState::Stopping => v1::JobState::Stopping,
            JobState::Fencing => v1::JobState::Fencing,
            JobState::Completed => v1::JobState::Completed,
            JobState::Failed => v1::JobState::Failed,
            JobState::Cancelled => v1::JobState::Cancelled,
            JobState::TimedOut => v1::JobState::TimedOut,
        }
    }
}

pub(super) fn decode_job_state(state: i32, field: &str) -> Result<JobState, DecodeError> {
    Ok(match v1::JobState::try_from(state) {
        Ok(v1::JobState::Pending) => JobState::Pending,
        Ok(v1::JobState::Starting) => JobState::Starting,
        Ok(v1::JobState::Running) => JobState::Running,
        Ok(v1::JobState::Stopping) => JobState::Stopping,
        Ok(v1::JobState::Fencing) => JobState::Fencing,
        Ok(v1::JobState::Completed) => JobState::Completed,
        Ok(v1::JobState::Failed) => JobState::Failed,
        Ok(v1::JobState::Cancelled) => JobState::Cancelled,
        Ok(v1::JobState::TimedOut) => JobState::TimedOut,
        Ok(v1::JobState::Unspecified) | Err(_) => return Err(DecodeError::unknown(field, state)),
    })
}

impl From<&FinalOutcome> for v1::Outcome {
    fn from(outcome: &FinalOutcome) -> Self {
        let (kind, code) = match outcome {
            FinalOutcome::Completed => (v1::OutcomeKind::Completed, 0),
            FinalOutcome::Failed { code } => (v1::OutcomeKind::Failed, *code),
            FinalOutcome::Cancelled => (v1::OutcomeKind::Cancelled, 0),
            FinalOutcome::TimedOut => (v1::OutcomeKind::TimedOut, 0),
            FinalOutcome::NodeLost => (v1::OutcomeKind::NodeLost, 0),
            FinalOutcome::Rejected => (v1::OutcomeKind::Rejected, 0),
        };
        Self {
            kind: kind.into(),
            code,
        }
    }
}

impl TryFrom<v1::Outcome> for FinalOutcome {
    type Error = DecodeError;

    fn try_from(o: v1::Outcome) -> Result<Self, DecodeError> {
        Ok(match v1::OutcomeKind::try_from(o.kind) {
            Ok(v1::OutcomeKind::Completed) => FinalOutcome::Completed,
            Ok(v1::OutcomeKind::Failed) => FinalOutcome::Failed { code: o.code },
            Ok(v1::OutcomeKind::Cancelled) => FinalOutcome::Cancelled,
            Ok(v1::OutcomeKind::TimedOut) => FinalOutcome::TimedOut,
            Ok(v1::OutcomeKind::NodeLost) => FinalOutcome::NodeLost,
            Ok(v1::OutcomeKind::Rejected) => FinalOutcome::Rejected,
            Ok(v1::OutcomeKind::Unspecified) | Err(_) => {
                return Err(DecodeError::unknown("kind", o.kind));
            }
        })
    }
}

impl From<&JobProgress> for v1::Progress {
    fn from(p: &JobProgress) -> Self {
        Self {
            step: p.step,
            samples: p.samples,
            loss_micros: p.loss_micros,
            step_us: p.step_us,
            at_ms: p.at_ms,
        }
    }
}

impl From<v1::Progress> for JobProgress {
    fn from(p: v1::Progress) -> Self {
        Self {
            step: p.step,
            samples: p.samples,
            loss_micros: p.loss_micros,
            step_us: p.step_us,
            at_ms: p.at_ms,
        }
    }
}

impl From<ExpectedStart> for v1::ExpectedStart {
    fn from(e: ExpectedStart) -> Self {
        let (earliest_ms, latest_ms) = e.between_ms.unzip();
        Self {
            at_ms: e.at_ms,
            earliest_ms,
            latest_ms,
            measured: e.measured,
        }
    }
}

impl From<v1::ExpectedStart> for ExpectedStart {
    fn from(e: v1::ExpectedStart) -> Self {
        Self {
            at_ms: e.at_ms,
            between_ms: e.earliest_ms.zip(e.latest_ms),
            measured: e.measured,
        }
    }
}

convert_same_fields!(JobBrief {
    id,
    name,
    user,
    queue,
    priority,
    time_limit_ms,
    min_workers,
    per_node,
    submitted_ms,
    reason,
    position
});

impl From<&JobView> for v1::Job {
    fn from(j: &JobView) -> Self {
        Self {
            id: j.id.0,
            spec: Some(j.spec.as_ref().into()),
            state: v1::JobState::from(j.state).into(),
            reason: j.reason.clone(),
            reason_text: j.reason_text.clone(),
            submitted_ms: j.submitted_ms,
            started_ms: j.started_ms,
            ended_ms: j.ended_ms,
            outcome: j.outcome.as_ref().map(Into::into),
            attempt: j.attempt.as_ref().map(Into::into),
            past: encode_list(&j.past),
            restarts: j.restarts,
            checkpoints: encode_list(&j.checkpoints),
            places: encode_list(&j.checkpoint_locations),
            progress: j.progress.as_ref().map(Into::into),
            node_names: j
                .node_names
                .iter()
                .map(|(id, name)| (id.0, name.clone()))
                .collect(),
            at_stake_ms: j.restart_cost_ms,
            saves_first: j.checkpoints_first,
            array: j.array.as_ref().map(Into::into),
            element: j.element.map(|element| v1::Element {
                array: element.array.0,
                index: element.index,
            }),
            waits_for: encode_list(&j.waits_for),
            parameters: j.parameters.clone(),
            service: j.service.as_deref().map(Into::into),
            replica_of: j.replica_of.map(|job| job.0),
            lent_milligpu: j.borrowed_milligpu,
            position: j.position,
            unblocked_ms: j.unblocked_ms,
            steps: encode_list(&j.steps),
            cancelled_by: j.cancelled_by.clone(),
            figures: (j.metrics.iter())
                .map(|(name, metric)| (name.clone(), metric.value()))
                .collect(),
            expected: j.expected.map(Into::into),
        }
    }
}

impl From<&ArrayView> for v1::ArrayProgress {
    fn from(a: &ArrayView) -> Self {
        Self {
            pending: a.pending,
            running: a.running,
            completed: a.completed,
            failed: a.failed,
            cancelled: a.cancelled,
            timed_out: a.timed_out,
            limit: a.limit,
            jobs: a.jobs,
            skipped: encode_list(a.skipped.ranges()),
        }
    }
}

impl From<v1::ArrayProgress> for ArrayView {
    fn from(a: v1::ArrayProgress) -> Self {
        Self {
            pending: a.pending,
            running: a.running,
            completed: a.completed,
            failed: a.failed,
            cancelled: a.cancelled,
            timed_out: a.timed_out,
            limit: a.limit,
            jobs: a.jobs,
            skipped: super::rules::decode_indices(a.skipped),
        }
    }
}

impl TryFrom<v1::Job> for JobView {
    type Error = DecodeError;

    fn try_from(j: v1::Job) -> Result<Self, DecodeError> {
        let spec: JobSpec = required(j.spec, "spec")?;
        Ok(Self {
            id: JobId(j.id),
            spec: Arc::new(spec),
            state: decode_job_state(j.state, "state")?,
            reason: j.reason,
            reason_text: j.reason_text,
            submitted_ms: j.submitted_ms,
            started_ms: j.started_ms,
            ended_ms: j.ended_ms,
            outcome: optional(j.outcome, "outcome")?,
            attempt: optional(j.attempt, "attempt")?,
            past: decode_list(j.past, "past")?,
            restarts: j.restarts,
            checkpoints: decode_list(j.checkpoints, "checkpoints")?,
            checkpoint_locations: decode_list(j.places, "places")?,
            progress: j.progress.map(Into::into),
            node_names: j
                .node_names
                .into_iter()
                .map(|(id, name)| (NodeId(id), name))
                .collect(),
            restart_cost_ms: j.at_stake_ms,
            checkpoints_first: j.saves_first,
            array: j.array.map(Into::into),
            element: j.element.map(|element| ArrayElement {
                array: JobId(element.array),
                index: element.index,
            }),
            waits_for: decode_list(j.waits_for, "waits_for")?,
            parameters: j.parameters,
            service: j.service.map(|service| Box::new(service.into())),
            replica_of: j.replica_of.map(JobId),
            borrowed_milligpu: j.lent_milligpu,
            position: j.position,
            unblocked_ms: j.unblocked_ms,
            steps: j.steps.into_iter().map(Into::into).collect(),
            cancelled_by: j.cancelled_by,
            metrics: (j.figures.into_iter())
                .map(|(name, value)| (name, MetricValue::new(value)))
                .collect(),
            expected: j.expected.map(Into::into),
        })
    }
}

impl From<WhyView> for v1::WhyResponse {
    fn from(w: WhyView) -> Self {
        Self {
            job: w.job.0,
            state: v1::JobState::from(w.state).into(),
            turn: w.ranking,
            expected: w.expected.map(Into::into),
            reason: w.reason,
            text: w.text,
            unblock: w.unblock,
            ahead: w.ahead,
            evidence: w.evidence,
        }
    }
}

impl TryFrom<v1::WhyResponse> for WhyView {
    type Error = DecodeError;

    fn try_from(w: v1::WhyResponse) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(w.job),
            state: decode_job_state(w.state, "state")?,
            ranking: w.turn,
            expected: w.expected.map(Into::into),
            reason: w.reason,
            text: w.text,
            unblock: w.unblock,
            ahead: w.ahead,
            evidence: w.evidence,
        })
    }
}
