//! FGD's published packing experiment.

use berth_sim::reproduce::openb::{
    LOADS, POLICIES, PackingExperiment, PublishedAllocations, compare_runs,
};

use super::traces;

#[test]
fn generated_arrival_order_matches_recorded_one() {
    let traces = traces();
    let recorded = PackingExperiment::read(&traces, "default", 42).unwrap();
    let generated = PackingExperiment::generate(&traces, "default", 42).unwrap();
    assert!(recorded.trace.jobs == generated.trace.jobs);
    assert!(recorded.cluster.nodes == generated.cluster.nodes);
}

mod published {
    use super::*;

    const SEED: u64 = 43;

    /// Compares individual runs, at every load.
    #[test]
    fn default_list_reproduces_published_allocations() {
        let traces = traces();
        let published = PublishedAllocations::read(&traces).unwrap();
        let experiment = PackingExperiment::read(&traces, "default", SEED).unwrap();
        for (policy, published_name, _) in POLICIES {
            let allocations = experiment.run(policy, 0).unwrap();
            let runs = [(SEED, allocations.clone())];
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
                let Some(expected) = published.allocation_at("default", published_name, SEED, load)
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
