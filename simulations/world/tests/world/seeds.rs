//! Whole runs with a plain policy: determinism, and that a run comes to its end.

use berth_planner::policy::{Action, Backfill, Policy, Proposal, ProposedBundle, View};
use berth_world::{FaultKind, Options, run_options, run_seed};
use rand_chacha::ChaCha8Rng;

/// Starts whatever waits, in the order of the queue.
struct Plain;

impl Policy for Plain {
    fn name(&self) -> &str {
        "plain"
    }

    fn propose(&mut self, view: &View, _rng: &mut ChaCha8Rng) -> Proposal {
        let start = |job| Action::Start {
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
            backfill: Backfill::default(),
            ..Proposal::default()
        }
    }
}

fn plain(_: u64) -> Box<dyn Policy> {
    Box::new(Plain)
}

#[test]
fn the_same_seed_gives_the_same_events() {
    for seed in [1, 2, 3] {
        let (one, two) = (run_seed(seed, &plain, false), run_seed(seed, &plain, true));
        assert_eq!(one.hash, two.hash, "seed {seed}");
        assert_eq!(one.lines.last(), two.lines.last());
    }
    assert_ne!(
        run_seed(1, &plain, false).hash,
        run_seed(2, &plain, false).hash
    );
}

/// Clocks a day or an hour off, one master's or all, again and again, with leaders that die in between: no job is ended by its
/// limit, no back-off is frozen and no submission is refused for it.
#[test]
fn wrong_clocks_break_no_promise() {
    for seed in 1..=berth_testkit::seeds(8, 24) {
        let mut options = Options::draw(seed);
        options.masters = [1, 3, 3, 5][seed as usize % 4];
        options.faults = vec![
            (FaultKind::WrongClock, 3_000),
            (FaultKind::LeaderCrash, 15_000),
        ];
        let report = run_options(options, &plain, false);
        if let Some(violation) = report.violation {
            let lines = report.lines.join("\n");
            panic!("seed {seed}: {violation}\n{lines}");
        }
        assert!(report.healed_ms.is_some(), "seed {seed} came to its end");
    }
}

#[test]
fn steps_run_to_their_end_through_broken_connections() {
    let reports = [22, 30, 38].map(|seed| run_seed(seed, &plain, false));
    for report in &reports {
        assert_eq!(report.violation, None, "seed {}", report.seed);
    }
    assert!(reports.iter().any(|report| report.jobs.resumed_steps > 0));
}

mod full_size {
    use super::*;

    /// One gang has a machine for each eight of its workers, the other one has one machine for all of them.
    #[test]
    fn a_thousand_tasks_keep_every_promise() {
        let options = Options {
            gang: 1_000,
            jobs: 5,
            ..Options::draw(4)
        };
        let report = run_options(options, &plain, false);
        if let Some(violation) = report.violation {
            panic!("{violation}\n{}", report.lines.join("\n"));
        }
        assert!(report.healed_ms.is_some(), "it came to its end");
        assert!(report.jobs.spawned >= 2_000, "{:?}", report.jobs);
    }

    #[test]
    fn twenty_seeds_keep_every_promise() {
        for seed in 1..=20 {
            let report = run_seed(seed, &plain, false);
            if let Some(violation) = report.violation {
                let lines = report.lines.join("\n");
                panic!("seed {seed}: {violation}\n{lines}");
            }
            assert!(report.healed_ms.is_some(), "seed {seed} came to its end");
        }
    }
}
