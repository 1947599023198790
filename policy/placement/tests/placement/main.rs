//! Tests of single placement decisions.

mod agents;
mod extremes;
mod masks;
mod rule;

use berth_placement::{
    ClusterLoad, Decision, JobProfile, ModelSet, ModelState, Observation, Offer, PlacementRule,
    SpeedEstimate, WaitPermit,
};

const HOUR_S: f64 = 3_600.0;
const YEAR_S: f64 = 365.0 * 24.0 * HOUR_S;
const SLOW: usize = 0;
const FAST: usize = 1;

/// Offers each of `models` to a job of ten hours, alone in the queue. `FAST` is about seven times as fast as `SLOW`, and
/// each frees a GPU every minute.
fn offering(models: &[usize]) -> Decision {
    let model = |index: usize, log: f64| ModelState {
        gpus: 8.0,
        free: if models.contains(&index) { 4.0 } else { 0.0 },
        release_rate: 1.0 / 60.0,
        speed: SpeedEstimate {
            log,
            average_log: log,
            runs: 5.0,
            is_measured: true,
            ..SpeedEstimate::default()
        },
        is_awaitable: true,
        ..ModelState::default()
    };
    Decision {
        job: JobProfile {
            gpus: 1.0,
            remaining_s: 10.0 * HOUR_S,
            mean_remaining_s: 10.0 * HOUR_S,
            has_evidence: true,
            ..JobProfile::default()
        },
        models: vec![model(SLOW, -1.0), model(FAST, 1.0)],
        load: ClusterLoad {
            gpus: 16.0,
            allocated: 0.5,
            pending_gpus: 1.0,
            pending_jobs: 1.0,
            ..ClusterLoad::default()
        },
        offers: models
            .iter()
            .map(|model| Offer::on(ModelSet::single(*model)))
            .collect(),
        permit: WaitPermit::Any,
    }
}

fn observe(decision: &Decision) -> Observation {
    Observation::new(decision, &PlacementRule::default())
}
