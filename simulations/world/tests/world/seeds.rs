//! Complete chaos runs under a FIFO policy: determinism, invariants and termination.

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle,
};
use berth_world::{FaultKind, SeedOptions, run_options, run_seed};
use rand_chacha::ChaCha8Rng;

/// Starts pending jobs in queue order.
struct FifoPolicy;

impl Policy for FifoPolicy {
    fn name(&self) -> &str {
        "plain"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let start = |job| PolicyAction::Start {
            job,
            workers: None,
            slots: None,
        };
        let bundles = view.state.pending.iter().map(|key| ProposedBundle {
            actions: vec![start(key.job)],
            score: 0.0,
            reason: "its turn".into(),
        });
        Proposal {
            bundles: bundles.collect(),
            backfill: BackfillMode::default(),
            ..Proposal::default()
        }
    }
}

fn fifo_policy(_: u64) -> Box<dyn Policy> {
    Box::new(FifoPolicy)
}

#[test]
fn same_seed_gives_same_events() {
    for seed in [1, 2, 3] {
        let quiet = run_seed(seed, &fifo_policy, false);
        let verbose = run_seed(seed, &fifo_policy, true);
        assert_eq!(quiet.hash, verbose.hash, "seed {seed}");
        assert_eq!(quiet.lines.last(), verbose.lines.last());
    }
    assert_ne!(
        run_seed(1, &fifo_policy, false).hash,
        run_seed(2, &fifo_policy, false).hash
    );
}

/// The clocks of one or all masters are repeatedly off by an hour or a day, while leaders crash. This must not time out
/// a job, freeze a back-off or reject a submission.
#[test]
fn wrong_clocks_violate_no_invariant() {
    for seed in 1..=berth_testkit::seed_count(8, 24) {
        let mut options = SeedOptions::from_seed(seed);
        options.masters = [1, 3, 3, 5][seed as usize % 4];
        options.faults = vec![
            (FaultKind::WrongClock, 3_000),
            (FaultKind::LeaderCrash, 15_000),
        ];
        let report = run_options(options, &fifo_policy, false);
        if let Some(violation) = report.violation {
            let lines = report.lines.join("\n");
            panic!("seed {seed}: {violation}\n{lines}");
        }
        assert!(report.healed_ms.is_some(), "seed {seed} came to its end");
    }
}

#[test]
fn steps_complete_despite_broken_connections() {
    let reports = [22, 30, 38].map(|seed| run_seed(seed, &fifo_policy, false));
    for report in &reports {
        assert_eq!(report.violation, None, "seed {}", report.seed);
    }
    assert!(reports.iter().any(|report| report.jobs.resumed_steps > 0));
}

mod full_size {
    use super::*;

    /// One gang has eight workers per machine. The other has all its workers on one machine.
    #[test]
    fn thousand_task_gangs_keep_all_invariants() {
        let options = SeedOptions {
            gang: 1_000,
            jobs: 5,
            ..SeedOptions::from_seed(4)
        };
        let report = run_options(options, &fifo_policy, false);
        if let Some(violation) = report.violation {
            panic!("{violation}\n{}", report.lines.join("\n"));
        }
        assert!(report.healed_ms.is_some(), "it came to its end");
        assert!(report.jobs.spawned >= 2_000, "{:?}", report.jobs);
    }

    #[test]
    fn twenty_seeds_keep_all_invariants() {
        for seed in 1..=20 {
            let report = run_seed(seed, &fifo_policy, false);
            if let Some(violation) = report.violation {
                let lines = report.lines.join("\n");
                panic!("seed {seed}: {violation}\n{lines}");
            }
            assert!(report.healed_ms.is_some(), "seed {seed} came to its end");
        }
    }
}
