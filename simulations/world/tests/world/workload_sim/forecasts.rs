//! GPUs that are predicted to fail are vacated before they do.

use berth_state::health::forecast::model::FITTED;
use berth_types::TimeClass;
use berth_world::workload_sim::{JobOverhead, NodeFaultRates, SimOutcome, TelemetryMode, readings};

use super::fixtures::{StrictFifo, cluster, job, run_sim, sim_config, with_spec};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Three jobs for 100 days on four nodes, whose GPUs break far more often than real ones.
fn run(readings: TelemetryMode) -> SimOutcome {
    let jobs = (0..3).map(|number| {
        let whole_node = |spec: &mut berth_types::JobSpec| {
            spec.groups[0].min_workers = 8;
            spec.groups[0].max_workers = 8;
        };
        with_spec(
            job(&format!("job-{number}"), 0, 1_000, 100 * DAY_MS),
            whole_node,
        )
    });
    let mut config = sim_config(cluster(&[8; 4]), jobs.collect());
    config.faults.default = NodeFaultRates {
        gpu_fails_every_ms: 64 * DAY_MS,
        gpu_repair_ms: DAY_MS,
        ..NodeFaultRates::default()
    };
    config.faults.telemetry = readings;
    config.overheads.default = JobOverhead {
        checkpoint_every_ms: 3 * HOUR_MS,
        ..JobOverhead::default()
    };
    run_sim(&config, &mut StrictFifo).expect("it comes to its end")
}

mod full_size {
    use super::*;

    #[test]
    fn shipped_weights_equal_fitted_weights() {
        assert_eq!(
            readings::fit::fit(&mut |_| {}),
            FITTED,
            "`berth-sim forecast fit` prints them"
        );
    }

    #[test]
    fn acting_on_forecasts_reduces_rework() {
        let enforced = run(TelemetryMode::Enforced);
        let ignored = run(TelemetryMode::WithoutForecasts);
        assert_eq!(ignored.warnings.raised, []);
        assert_eq!(enforced.unfinished, 0);
        let score = enforced.warnings.score_failures(32, enforced.end_ms);
        assert!(score.incidents > 20, "{score:?}");
        assert!(
            score.detected > 0 && score.detected < score.incidents,
            "{score:?}"
        );
        assert!(
            enforced.ledger()[TimeClass::Rework] < ignored.ledger()[TimeClass::Rework],
            "{} instead of {}",
            enforced.ledger()[TimeClass::Rework],
            ignored.ledger()[TimeClass::Rework]
        );
        assert_eq!(run(TelemetryMode::Enforced), enforced, "the same again");
    }
}
