//! Compares Sia's published experiments with the results of its authors' simulator.

use berth_sim::reproduce::sia::{SiaCase, cases, compare_jobs, measure, setting};
use berth_world::workload_sim;

use super::traces;

/// Asserts that every metric is within its tolerance of the reference.
fn assert_reproduces(workload: &str, policy: &str) {
    let traces = traces();
    let mut cases = cases(&traces).expect("the reference is there").into_iter();
    let is_selected = |case: &SiaCase| {
        (&*case.cluster, &*case.workload, &*case.policy) == ("het64", workload, policy)
    };
    let (case, reference) = cases
        .find(|(case, _)| is_selected(case))
        .expect("it was measured");
    let comparison = measure(&case, reference, &traces).expect("it runs");
    for (metric, actual, expected, deviation, passed) in comparison.rows() {
        assert!(
            passed,
            "{case:?}: {metric} {actual} where {expected} was measured: {deviation}"
        );
    }
    if policy == "gavel" {
        // Gavel is deterministic, so individual jobs must match too.
        assert!(
            comparison.job_error.is_some_and(|error| error < 1e-3),
            "{case:?}"
        );
    }
}

#[test]
fn gavel_matches_reference() {
    assert_reproduces("philly/workload-3", "gavel");
    assert_reproduces("saturn/workload-1", "gavel");
}

#[test]
fn sia_matches_reference() {
    assert_reproduces("philly/workload-3", "sia");
}

#[test]
fn solo_run_time_is_lower_bound_for_reference_jobs() {
    let traces = traces();
    for (case, reference) in cases(&traces).expect("the reference is there") {
        let is_selected = ["sia", "pollux", "sia-oracle"].contains(&case.policy.as_str());
        if (case.cluster.as_str(), case.workload.as_str()) != ("het64", "philly/workload-1")
            || !is_selected
        {
            continue;
        }
        let outcome = workload_sim::run_solo(&setting(&case, &traces).expect("it can be read"));
        let metrics = outcome.metrics("alone", &case.workload);
        assert_eq!(metrics.completed, 160);
        assert!(
            metrics.avg_jct_s / 3600.0 < 0.5 * reference.avg_jct_h,
            "{case:?}"
        );
        for (key, [actual, expected, ..]) in
            compare_jobs(&case, &outcome, &traces).expect("it is there")
        {
            assert!(
                actual <= expected,
                "{case:?} {key}: {actual} s alone, {expected} s measured"
            );
        }
    }
}

mod published {
    use super::*;

    #[test]
    fn pollux_matches_reference() {
        assert_reproduces("philly/workload-1", "pollux");
    }
}
