//! What the network sees of a placement, and of waiting.
//!
//! The rule already does what is best for the job itself. The network adds what a choice costs the others, so the features of a
//! placement are scaled by the cluster's load, and vanish on an idle one.

use berth_planner::State;

use super::conditions::BASE_HAZARD;
use super::rule::{Candidate, Evaluation};

/// docs/design/placement.md says what each one is.
pub const NAMES: [&str; 19] = [
    "speed",
    "speed_size",
    "speed_left",
    "model",
    "model_size",
    "model_left",
    "slack",
    "free",
    "scarce",
    "scarce_size",
    "doubt",
    "clock",
    "risk",
    "wait",
    "wait_speed",
    "wait_left",
    "wait_size",
    "wait_queue",
    "waited",
];
/// Numbers in a row.
pub const COUNT: usize = NAMES.len();
/// The first feature of waiting.
const WAIT: usize = 13;
/// Unit of times.
const HOUR_S: f64 = 3_600.0;

/// How busy the cluster is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The share of its GPUs that is allocated.
    pub(super) allocated: f64,
    /// GPUs that jobs wait for, over those that there are.
    queue: f64,
}

impl Load {
    pub(super) fn of(state: &State, waiting_milligpu: u64) -> Self {
        let totals = &state.index.nodes;
        let usable = totals.usable_milligpu.max(1) as f64;
        Self {
            allocated: (totals.used_milligpu as f64 / usable).min(1.0),
            queue: waiting_milligpu as f64 / usable,
        }
    }
}

pub(super) fn row(candidate: &Candidate, evaluation: &Evaluation<'_>, load: Load) -> [f32; COUNT] {
    let size = evaluation.gpus.max(1.0).ln() - 1.0;
    let left = (evaluation.left_s() / HOUR_S).ln() / 3.0;
    let mut row = [0.0; COUNT];
    if candidate.waits() {
        let placements = evaluation
            .candidates
            .iter()
            .filter(|other| other.is_eligible && !other.waits());
        let now = placements
            .map(|other| other.log_speed + other.pace.ln())
            .fold(f64::MIN, f64::max);
        let waited = (4.0 * evaluation.outlook.waited_s / evaluation.left_s()).ln_1p();
        row[WAIT..].copy_from_slice(&[
            1.0,
            candidate.log_speed - now,
            left,
            size,
            (3.0 * load.queue).ln_1p(),
            waited,
        ]);
    } else {
        let (speed, model) = (candidate.log_speed, candidate.usual_log_speed);
        let scarce = (model - 8.0 * candidate.free_share).exp();
        let features = [
            speed,
            speed * size,
            speed * left,
            model,
            model * size,
            model * left,
            candidate.slack,
            candidate.free_share,
            scarce,
            scarce * size,
            candidate.speed.log_sd,
            candidate.pace.ln(),
            (candidate.hazard / BASE_HAZARD).ln_1p() / 4.0,
        ];
        row[..WAIT].copy_from_slice(&features.map(|feature| feature * load.allocated));
    }
    row.map(|value| value.clamp(-4.0, 4.0) as f32)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_feature_is_documented() {
        let page = include_str!("../../../../docs/design/placement.md");
        for name in super::NAMES {
            assert!(page.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
