//! Runs the whole control plane under injected faults, with the policies that masters support.

use std::ops::Range;

use berth_sim::chaos;
use berth_sim::cli::{ChaosOptions, OutputFormat};
use berth_sim::report::CampaignTotals;

fn run_campaign(seeds: Range<u64>, threads: usize) -> CampaignTotals {
    let options = ChaosOptions {
        seeds: seeds.end - seeds.start,
        start: seeds.start,
        seed: None,
        gang: None,
        jobs: threads,
        keep_going: true,
        verbose: false,
        output: OutputFormat::Table,
    };
    let quiet = true;
    CampaignTotals::from_campaign(&chaos::run(&options, quiet))
}

fn assert_invariants_hold(seeds: Range<u64>) -> CampaignTotals {
    let totals = run_campaign(seeds, 1);
    let failures: Vec<String> = totals
        .failures
        .iter()
        .map(|failure| format!("{}\n  to reproduce: {}", failure.violation, failure.command))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    totals
}

#[test]
fn invariants_hold_in_twenty_seeds() {
    let totals = assert_invariants_hold(80..100);
    // Guard against a campaign that passes because it injects few kinds of fault, or runs few jobs.
    assert!(totals.faults.len() >= 15, "{:?}", totals.faults);
    assert!(totals.jobs_completed > 100 && totals.jobs_restarted > 10);
}

mod full_size {
    use super::*;

    /// Seed 199 has a gang of 1,024 workers. `make soak` runs a thousand new seeds.
    #[test]
    fn invariants_hold_in_150_seeds() {
        let totals = assert_invariants_hold(100..250);
        // Guard against a campaign that passes because it injects nothing.
        assert!(totals.faults.len() >= 15, "{:?}", totals.faults);
        assert!(totals.jobs_completed > 1_000 && totals.jobs_restarted > 100);
        assert!(totals.elections > 600 && totals.snapshots > 100);
    }

    #[test]
    fn campaign_hash_is_independent_of_thread_count() {
        let hash = |threads| run_campaign(500..506, threads).hash;
        assert_eq!(hash(1), hash(3));
    }
}
