//! The whole control plane under faults, with the policies that masters can be configured with.

use berth_sim::chaos;
use berth_sim::cli::{ChaosOptions, Output};
use berth_sim::report::Totals;

fn options(start: u64, seeds: u64) -> ChaosOptions {
    ChaosOptions {
        seeds,
        start,
        seed: None,
        gang: None,
        jobs: 0,
        keep_going: true,
        verbose: false,
        output: Output::Table,
    }
}

/// Seed 199 has a gang of 1,024. `make soak` runs a thousand new seeds.
#[test]
fn regressions_and_a_hundred_seeds_keep_every_promise() {
    let campaign = chaos::run(&options(100, 100), true);
    let totals = Totals::of(&campaign);
    let failures: Vec<String> = totals
        .failures
        .iter()
        .map(|f| format!("{}\n  again: {}", f.what, f.command))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(totals.seeds >= 100);
    // A swarm that injects nothing proves nothing.
    assert!(totals.faults.len() >= 15, "{:?}", totals.faults);
    assert!(totals.jobs_completed > 1_000 && totals.jobs_restarted > 100);
    assert!(totals.elections > 600 && totals.snapshots > 100);
}

/// Seeds that once broke a promise, and what it was about.
const MENDED: [(u64, &str); 7] = [
    (
        9_439,
        "a refused bundle of two users let one of them start out of turn",
    ),
    (
        4_901_131,
        "a borrower was restarted for a lower priority, and its new time limit delayed a higher one",
    ),
    (
        4_805_060,
        "a rank that was stopped was taken for the cause, after its agent had restarted",
    ),
    (
        4_805_447,
        "a bridge missed a job when the leader took office twice in one term",
    ),
    (
        4_805_686,
        "the checker took the copy of an independent task for the holder of a port",
    ),
    (
        701_364,
        "the copy of a lost task took the place of one that was still being stopped",
    ),
    (
        800_076,
        "a job came after one that had ended while masters were upgraded",
    ),
];

#[test]
fn mended_seeds_keep_every_promise() {
    for (seed, about) in MENDED {
        let totals = Totals::of(&chaos::run_seeds(&[seed], &options(seed, 1), true));
        assert!(totals.failures.is_empty(), "{seed}: {about}");
    }
}

#[test]
fn the_hash_does_not_depend_on_threads() {
    let hash = |jobs| {
        let options = ChaosOptions {
            jobs,
            ..options(500, 6)
        };
        Totals::of(&chaos::run_seeds(&Vec::from_iter(500..506), &options, true)).hash
    };
    assert_eq!(hash(1), hash(3));
}
