//! Protobuf conversions for job status and for the explanations of `berth why`.

use berth_api::WhyView;
use berth_types::metric_series::MetricValue;
use berth_types::{
    ArrayElement, ArrayView, ExpectedStart, FinalOutcome, JobBrief, JobProgress, JobState, JobView,
    NodeId,
};

use super::rules::decode_indices;
use super::{DecodeError, encode_list};
use crate::v1;

convert! {
    enum JobState as v1::JobState {
        Pending, Starting, Running, Stopping, Fencing, Completed, Failed, Cancelled, TimedOut,
    }
    Unspecified => None
}

convert! { field FinalOutcome as v1::Outcome }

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

    fn try_from(wire: v1::Outcome) -> Result<Self, DecodeError> {
        Ok(match v1::OutcomeKind::try_from(wire.kind) {
            Ok(v1::OutcomeKind::Completed) => FinalOutcome::Completed,
            Ok(v1::OutcomeKind::Failed) => FinalOutcome::Failed { code: wire.code },
            Ok(v1::OutcomeKind::Cancelled) => FinalOutcome::Cancelled,
            Ok(v1::OutcomeKind::TimedOut) => FinalOutcome::TimedOut,
            Ok(v1::OutcomeKind::NodeLost) => FinalOutcome::NodeLost,
            Ok(v1::OutcomeKind::Rejected) => FinalOutcome::Rejected,
            Ok(v1::OutcomeKind::Unspecified) | Err(_) => {
                return Err(DecodeError::unknown("kind", wire.kind));
            }
        })
    }
}

convert! { JobProgress: From<v1::Progress> { step, samples, loss_micros, step_us, at_ms } }

convert! {
    ExpectedStart: From<v1::ExpectedStart> |value, wire| { at_ms, measured }
    encode {
        earliest_ms: value.between_ms.map(|(earliest_ms, _)| earliest_ms),
        latest_ms: value.between_ms.map(|(_, latest_ms)| latest_ms),
    }
    decode { between_ms: wire.earliest_ms.zip(wire.latest_ms) }
}

convert! {
    JobBrief: From<v1::JobBrief> {
        id, name, user, queue, priority, time_limit_ms, min_workers, per_node, submitted_ms,
        reason, position,
    }
}

convert! { ArrayElement: From<v1::Element> { array, index } }

convert! {
    JobView: TryFrom<v1::Job> |value, wire| {
        id,
        spec: required,
        state, reason, reason_text, submitted_ms, started_ms, ended_ms, outcome, attempt, past,
        restarts, checkpoints, checkpoint_locations as places, progress,
        restart_cost_ms as at_stake_ms, checkpoints_first as saves_first, array, element,
        waits_for, parameters, service, replica_of, borrowed_milligpu as lent_milligpu, position,
        unblocked_ms, steps, cancelled_by, expected_start as expected, durable, request_id,
    }
    encode {
        node_names: value.node_names.iter().map(|(id, name)| (id.0, name.clone())).collect(),
        figures: value.metrics.iter()
            .map(|(name, metric)| (name.clone(), metric.value()))
            .collect(),
    }
    decode {
        node_names: wire.node_names.into_iter().map(|(id, name)| (NodeId(id), name)).collect(),
        metrics: wire.figures.into_iter()
            .map(|(name, value)| (name, MetricValue::new(value)))
            .collect(),
    }
}

convert! {
    ArrayView: From<v1::ArrayProgress> |value, wire| {
        pending, running, completed, failed, cancelled, timed_out, limit, jobs,
    }
    encode { skipped: encode_list(value.skipped.ranges()) }
    decode { skipped: decode_indices(wire.skipped) }
}

convert! {
    WhyView: TryFrom<v1::WhyResponse> {
        job, state, ranking as turn, expected, reason, text, unblock, ahead, evidence,
    }
}
