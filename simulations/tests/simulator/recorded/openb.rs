//! Compares packing runs with the results published for fragmentation gradient descent (FGD).

use berth_sim::reproduce::openb::{
    LOADS, POLICIES, PackingExperiment, PublishedAllocations, compare_runs,
};

use super::traces;

#[test]
fn generated_arrival_order_matches_recorded_one() {
    let traces = traces();
    let recorded = PackingExperiment::read(&traces, "default", 42).unwrap();
    let generated = PackingExperiment::generate(&traces, "default", 42).unwrap();
    // On failure, `assert_eq!` would print thousands of jobs and nodes.
    assert!(recorded.trace.jobs == generated.trace.jobs);
    assert!(recorded.cluster.nodes == generated.cluster.nodes);
}

mod published {
    use super::*;

    const ARRIVAL_SEED: u64 = 43;
    const POLICY_SEED: u64 = 0;

    /// Compares individual runs, at every load.
    #[test]
    fn default_list_reproduces_published_allocations() {
        let traces = traces();
        let published = PublishedAllocations::read(&traces).unwrap();
        let experiment = PackingExperiment::read(&traces, "default", ARRIVAL_SEED).unwrap();
        for entry in POLICIES {
            let policy = entry.name;
            let allocations = experiment.run(policy, POLICY_SEED).unwrap();
            let runs = [(ARRIVAL_SEED, allocations.clone())];
            let cells = compare_runs(&published, "default", policy, &runs);
            assert_eq!(cells.len(), LOADS.len());
            if policy == "random" {
                // A loose bound for a single run. The full comparison averages several.
                for cell in cells {
                    assert!((cell.measured - cell.published).abs() < 1.5, "{cell:?}");
                }
                continue;
            }

            // Published values have two decimals, and for two policies the last digits vary by chance.
            let tolerance = match policy {
                "fgd" | "dot-product" => 0.2,
                _ => 0.011,
            };
            for (load, share) in allocations {
                let Some(expected) =
                    published.allocation_at("default", entry.published_name, ARRIVAL_SEED, load)
                else {
                    continue;
                };
                assert!(
                    (share - expected).abs() < tolerance,
                    "{policy} at {load} %: {share}, published {expected}"
                );
            }
        }
    }
}
