//! GPUs that show that they will fail are left before they do.

use berth_state::health::forecast::model::FITTED;
use berth_types::TimeClass;
use berth_world::workload_sim::{NodeFaults, Outcome, Overhead, Readings, readings};

use super::fixtures::{Queue, cluster, job, outcome, setting, with};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Three jobs for 100 days on four nodes, whose GPUs break far more often than real ones.
fn run(readings: Readings) -> Outcome {
    let jobs = (0..3).map(|number| {
        let whole_node = |spec: &mut berth_types::JobSpec| {
            spec.groups[0].min_workers = 8;
            spec.groups[0].max_workers = 8;
        };
        with(
            job(&format!("job-{number}"), 0, 1_000, 100 * DAY_MS),
            whole_node,
        )
    });
    let mut setting = setting(cluster(&[8; 4]), jobs.collect());
    setting.faults.usual = NodeFaults {
        gpu_fails_every_ms: 64 * DAY_MS,
        gpu_repair_ms: DAY_MS,
        ..NodeFaults::default()
    };
    setting.faults.readings = readings;
    setting.overheads.usual = Overhead {
        checkpoint_every_ms: 3 * HOUR_MS,
        ..Overhead::default()
    };
    outcome(&setting, &mut Queue).expect("it comes to its end")
}

mod full_size {
    use super::*;

    #[test]
    fn masters_use_the_weights_that_are_fitted() {
        assert_eq!(
            readings::fit::fit(&mut |_| {}),
            FITTED,
            "`berth-sim forecast fit` prints them"
        );
    }

    #[test]
    fn who_heeds_forecasts_does_less_work_twice() {
        let (heeded, unheeded) = (run(Readings::Enforced), run(Readings::Unheeded));
        assert_eq!(unheeded.warnings.given, []);
        assert_eq!(heeded.unfinished, 0);
        let score = heeded.warnings.of_failures(32, heeded.end_ms);
        assert!(score.troubles > 20, "{score:?}");
        assert!(
            score.foreseen > 0 && score.foreseen < score.troubles,
            "{score:?}"
        );
        assert!(
            heeded.ledger()[TimeClass::Rework] < unheeded.ledger()[TimeClass::Rework],
            "{} instead of {}",
            heeded.ledger()[TimeClass::Rework],
            unheeded.ledger()[TimeClass::Rework]
        );
        assert_eq!(run(Readings::Enforced), heeded, "the same again");
    }
}
