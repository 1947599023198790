//! Input features of the placement network, for a candidate placement or for waiting.
//!
//! The rule already does what is best for the job itself. The network adds what a choice costs the others, so the
//! features of a placement are scaled by the cluster's load, and vanish on an idle one.

use berth_planner::State;

use super::conditions::BASE_HAZARD;
use super::rule::{CostedCandidate, PlacementEvaluation};
use crate::learned::network::clamp_feature;

/// Feature names in row order. `_size` refers to the job's GPU count, and `_left` to its remaining runtime.
/// docs/design/placement.md defines each feature.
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
pub const COUNT: usize = NAMES.len();
const FIRST_WAIT_FEATURE: usize = 13;
const HOUR_S: f64 = 3_600.0;

#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterLoad {
    /// Fraction of the usable GPUs that is allocated.
    pub(super) allocated: f64,
    /// Pending GPU demand divided by the usable GPUs.
    pending: f64,
}

impl ClusterLoad {
    pub(super) fn new(state: &State, waiting_milligpu: u64) -> Self {
        let totals = &state.index.nodes;
        let usable = totals.usable_milligpu.max(1) as f64;
        Self {
            allocated: (totals.used_milligpu as f64 / usable).min(1.0),
            pending: waiting_milligpu as f64 / usable,
        }
    }
}

/// Returns a candidate's features. Waiting has those from `FIRST_WAIT_FEATURE` on, and a placement those before it.
/// Trained weights depend on the offsets and scales used here.
pub(super) fn row(
    candidate: &CostedCandidate,
    evaluation: &PlacementEvaluation<'_>,
    load: ClusterLoad,
) -> [f32; COUNT] {
    let size = evaluation.gpus.max(1.0).ln() - 1.0;
    let remaining = (evaluation.remaining_s() / HOUR_S).ln() / 3.0;
    let mut row = [0.0; COUNT];
    if candidate.waits() {
        let placements = evaluation
            .candidates
            .iter()
            .filter(|other| other.is_eligible && !other.waits());
        let best_free_speed = placements
            .map(|other| other.log_speed + other.speed_factor.ln())
            .fold(f64::MIN, f64::max);
        let waited = (4.0 * evaluation.prediction.waited_s / evaluation.remaining_s()).ln_1p();
        row[FIRST_WAIT_FEATURE..].copy_from_slice(&[
            1.0,
            candidate.log_speed - best_free_speed,
            remaining,
            size,
            (3.0 * load.pending).ln_1p(),
            waited,
        ]);
    } else {
        let speed = candidate.log_speed;
        let average_speed = candidate.average_log_speed;
        // Near 1 if the job takes the last GPUs of the fastest model, and otherwise near 0.
        let scarce = (average_speed - 8.0 * candidate.free_share).exp();
        let features = [
            speed,
            speed * size,
            speed * remaining,
            average_speed,
            average_speed * size,
            average_speed * remaining,
            candidate.slack,
            candidate.free_share,
            scarce,
            scarce * size,
            candidate.speed.log_sd,
            candidate.speed_factor.ln(),
            (candidate.hazard / BASE_HAZARD).ln_1p() / 4.0,
        ];
        row[..FIRST_WAIT_FEATURE]
            .copy_from_slice(&features.map(|feature| feature * load.allocated));
    }
    row.map(clamp_feature)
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
