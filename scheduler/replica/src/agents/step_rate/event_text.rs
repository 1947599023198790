//! What is told of an attempt's pace, behind the job's name.

use super::{Note, node_of};
use crate::stragglers::{Beat, Cause, Change, Need, Slow};
use berth_state::command::PaceNote;
use berth_state::health::Telemetry;
use berth_state::{Job, State};

/// Why a GPU holds its clocks down: NVML's bits (`nvmlClocksEventReason…`), the weightiest first.
const HELD_DOWN: [(u64, &str); 3] = [
    (0x20 | 0x40, "by heat"),
    (0x8 | 0x80, "by its hardware"),
    (0x4, "by its power limit"),
];

/// Who or what has become slow, or no longer is.
pub(super) fn change(state: &State, telemetry: &Telemetry, job: &Job, change: &Change) -> Note {
    match change {
        Change::Slow(slow) => {
            let ms = |need: &Need| need.total() / 1000.0;
            let than = match slow.rank {
                Some(_) => "the others need",
                None => "before that it was",
            };
            let text = format!(
                "is slowed down by {}, cause {}: it needs {:.0} ms for a step, {than} {:.0} ms{}",
                who(state, job, slow),
                slow.cause,
                ms(&slow.need),
                ms(&slow.usual),
                held_down(telemetry, job, slow).unwrap_or_default(),
            );
            (PaceNote::Slow, text)
        }
        Change::Over(slow) => {
            let text = format!("is no longer slowed down by {}", who(state, job, slow));
            (PaceNote::Recovered, text)
        }
    }
}

/// Such as `rank 3 on node n7`.
pub(super) fn who(state: &State, job: &Job, slow: &Slow) -> String {
    let Some(rank) = slow.rank else {
        return "all its ranks".to_owned();
    };
    match node_of(job, rank).and_then(|node| state.nodes.get(&node)) {
        Some(node) => format!("rank {rank} on node {}", node.name()),
        None => format!("rank {rank}"),
    }
}

/// What a slow rank's GPU says of it, if it computes slowly.
fn held_down(telemetry: &Telemetry, job: &Job, slow: &Slow) -> Option<String> {
    let rank = slow.rank.filter(|_| slow.cause == Cause::Compute)?;
    let place = &job.attempt.as_ref()?.workers().nth(rank)?.placement;
    let digests = telemetry.get(&place.node)?;
    let mut its = digests
        .iter()
        .filter(|digest| place.gpus.iter().any(|share| share.gpu == digest.gpu));
    its.find_map(|digest| {
        let bits = digest.throttle?;
        let (_, by) = HELD_DOWN.iter().find(|(mask, _)| bits & mask != 0)?;
        let clock = match (digest.sm_mhz, digest.max_sm_mhz) {
            (Some(now), Some(most)) => format!(" at {now} of {most} MHz"),
            _ => String::new(),
        };
        let heat = match digest.temp_c {
            Some(celsius) => format!(", {celsius} °C"),
            None => String::new(),
        };
        let gpu = digest.gpu;
        Some(format!("; its GPU {gpu} is throttled{clock} {by}{heat}"))
    })
}

/// How long there has been no step.
pub(super) fn silence(beat: &Beat, silent_ms: u64) -> String {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let (silent, usual) = (seconds(silent_ms), seconds(beat.step_ms()));
    let step = beat.step();
    format!("no step for {silent:.1} s after step {step}, where one takes {usual:.1} s")
}
