//! The texts of straggler and hang events. Each follows the job's name.

use super::{StepRateEvent, node_of};
use crate::stragglers::{DetectedSlowdown, HangDetector, SlowdownCause, SlowdownChange, StepCost};
use berth_state::command::StragglerEvent;
use berth_state::health::GpuTelemetry;
use berth_state::{Job, State};

/// Masks of NVML's throttle bits (`nvmlClocksEventReason…`) with their descriptions, the most severe first.
const THROTTLE_REASONS: [(u64, &str); 3] = [
    (0x20 | 0x40, "by heat"),        // SwThermalSlowdown, HwThermalSlowdown
    (0x8 | 0x80, "by its hardware"), // HwSlowdown, HwPowerBrakeSlowdown
    (0x4, "by its power limit"),     // SwPowerCap
];

pub(super) fn slowdown_event(
    state: &State,
    telemetry: &GpuTelemetry,
    job: &Job,
    change: &SlowdownChange,
) -> StepRateEvent {
    match change {
        SlowdownChange::Began(slow) => {
            let ms = |cost: &StepCost| cost.total() / 1000.0;
            let comparison = match slow.rank {
                Some(_) => "the others need",
                None => "before that it was",
            };
            let text = format!(
                "is slowed down by {}, cause {}: it needs {:.0} ms for a step, {comparison} {:.0} ms{}",
                culprit(state, job, slow),
                slow.cause,
                ms(&slow.cost),
                ms(&slow.baseline),
                throttle_text(telemetry, job, slow).unwrap_or_default(),
            );
            (StragglerEvent::Slow, text)
        }
        SlowdownChange::Ended(slow) => {
            let text = format!("is no longer slowed down by {}", culprit(state, job, slow));
            (StragglerEvent::Recovered, text)
        }
    }
}

/// Names the slow part of a job, such as `rank 3 on node n7`.
pub(super) fn culprit(state: &State, job: &Job, slow: &DetectedSlowdown) -> String {
    let Some(rank) = slow.rank else {
        return "all its ranks".to_owned();
    };
    match node_of(job, rank).and_then(|node| state.nodes.get(&node)) {
        Some(node) => format!("rank {rank} on node {}", node.name()),
        None => format!("rank {rank}"),
    }
}

/// Describes the throttling of a straggler's GPU, if the cause is compute.
fn throttle_text(telemetry: &GpuTelemetry, job: &Job, slow: &DetectedSlowdown) -> Option<String> {
    if slow.cause != SlowdownCause::Compute {
        return None;
    }
    let placement = &job.attempt.as_ref()?.workers().nth(slow.rank?)?.placement;
    let digests = telemetry.get(&placement.node)?;
    let mut rank_digests = digests
        .iter()
        .filter(|digest| placement.gpus.iter().any(|share| share.gpu == digest.gpu));
    rank_digests.find_map(|digest| {
        let bits = digest.throttle?;
        let (_, reason) = THROTTLE_REASONS.iter().find(|(mask, _)| bits & mask != 0)?;
        let clock = match (digest.sm_mhz, digest.max_sm_mhz) {
            (Some(mhz), Some(max_mhz)) => format!(" at {mhz} of {max_mhz} MHz"),
            _ => String::new(),
        };
        let temperature = match digest.temp_c {
            Some(celsius) => format!(", {celsius} °C"),
            None => String::new(),
        };
        let gpu = digest.gpu;
        Some(format!(
            "; its GPU {gpu} is throttled{clock} {reason}{temperature}"
        ))
    })
}

pub(super) fn hang_text(detector: &HangDetector, silent_ms: u64) -> String {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let silent = seconds(silent_ms);
    let typical = seconds(detector.step_ms());
    let step = detector.step();
    format!("no step for {silent:.1} s after step {step}, where one takes {typical:.1} s")
}
