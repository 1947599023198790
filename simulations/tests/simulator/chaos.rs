//! Runs the whole control plane under injected faults, with the policies that masters support.

use berth_sim::chaos;
use berth_sim::cli::{ChaosOptions, OutputFormat};
use berth_sim::report::CampaignTotals;

fn options(start: u64, seeds: u64) -> ChaosOptions {
    ChaosOptions {
        seeds,
        start,
        seed: None,
        gang: None,
        jobs: 1,
        keep_going: true,
        verbose: false,
        output: OutputFormat::Table,
    }
}

fn assert_invariants_hold(start: u64, seeds: u64) -> CampaignTotals {
    let campaign = chaos::run(&options(start, seeds), true);
    let totals = CampaignTotals::from_campaign(&campaign);
    let failures: Vec<String> = totals
        .failures
        .iter()
        .map(|f| format!("{}\n  again: {}", f.what, f.command))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    totals
}

#[test]
fn invariants_hold_in_twenty_seeds() {
    let totals = assert_invariants_hold(80, 20);
    assert!(totals.faults.len() >= 15, "{:?}", totals.faults);
    assert!(totals.jobs_completed > 100 && totals.jobs_restarted > 10);
}

mod full_size {
    use super::*;

    /// Seed 199 has a gang of 1,024. `make soak` runs a thousand new seeds.
    #[test]
    fn invariants_hold_in_150_seeds() {
        let totals = assert_invariants_hold(100, 150);
        // Guard against a campaign that passes because it injects nothing.
        assert!(totals.faults.len() >= 15, "{:?}", totals.faults);
        assert!(totals.jobs_completed > 1_000 && totals.jobs_restarted > 100);
        assert!(totals.elections > 600 && totals.snapshots > 100);
    }

    #[test]
    fn campaign_hash_is_independent_of_thread_count() {
        let hash = |jobs| {
            let options = ChaosOptions {
                jobs,
                ..options(500, 6)
            };
            CampaignTotals::from_campaign(&chaos::run(&options, true)).hash
        };
        assert_eq!(hash(1), hash(3));
    }
}
