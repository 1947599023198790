//! FGD's published packing experiment.

use berth_sim::reproduce::openb::{
    AllocationComparison, LOADS, POLICIES, PackingExperiment, PublishedAllocations, compare_runs,
};

use super::traces;

#[test]
fn generated_arrival_order_matches_recorded_one() {
    let traces = traces();
    let recorded = PackingExperiment::read(&traces, "default", 42).expect("it is there");
    let generated = PackingExperiment::generate(&traces, "default", 42).expect("the list is there");
    assert!(recorded.trace.jobs == generated.trace.jobs);
    assert!(recorded.cluster.nodes == generated.cluster.nodes);
}

mod published {
    use super::*;

    /// Compares individual runs, at every load.
    #[test]
    fn default_list_reproduces_published_allocations() {
        let traces = traces();
        let published =
            PublishedAllocations::read(&traces).expect("the published figures are there");
        let experiment = PackingExperiment::read(&traces, "default", 43).expect("it is there");
        for (policy, published_name, _) in POLICIES {
            let allocations = experiment.run(policy, 0).expect("it runs");
            let cells = compare_runs(&published, "default", policy, &[(43, allocations.clone())]);
            assert_eq!(cells.len(), LOADS.len());
            if policy == "random" {
                // A loose bound for a single run. The full comparison averages several.
                let deviation =
                    |cell: &AllocationComparison| (cell.measured - cell.published).abs();
                assert!(cells.iter().all(|cell| deviation(cell) < 1.5), "{cells:?}");
                continue;
            }
            // Published values have two decimals, and for two policies the last digits vary by chance.
            let tolerance = if ["fgd", "dot-product"].contains(&policy) {
                0.2
            } else {
                0.011
            };
            for (load, share) in allocations {
                let Some(expected) = published.allocation_at("default", published_name, 43, load)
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
