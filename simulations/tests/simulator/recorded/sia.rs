//! Compares Sia's published experiments with the results of its authors' simulator.

use berth_sim::reproduce::sia::{SiaCase, cases, compare_jobs, measure, setting};
use berth_sim::reproduce::table::RowVerdict;
use berth_world::workload_sim;

use super::traces;

/// Asserts that every metric is within its tolerance of the reference.
fn assert_reproduces(workload: &str, policy: &str) {
    let traces = traces();
    let mut cases = cases(&traces).expect("a valid reference").into_iter();
    let is_selected = |case: &SiaCase| {
        case.cluster == "het64" && case.workload == workload && case.policy == policy
    };
    let (case, reference) = cases
        .find(|(case, _)| is_selected(case))
        .expect("the reference lists the case");
    let comparison = measure(&case, reference, &traces).expect("the simulation succeeds");
    for row in comparison.rows() {
        assert_ne!(row.verdict, RowVerdict::Fail, "{row:?}");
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
    for (case, reference) in cases(&traces).unwrap() {
        let is_selected = case.cluster == "het64"
            && case.workload == "philly/workload-1"
            && ["sia", "pollux", "sia-oracle"].contains(&case.policy.as_str());
        if !is_selected {
            continue;
        }
        // Each job runs alone on the cluster, so no schedule can finish it sooner.
        let outcome = workload_sim::run_solo(&setting(&case, &traces).unwrap());
        let metrics = outcome.metrics("alone", &case.workload);
        assert_eq!(metrics.completed, 160, "all jobs of the workload");
        assert!(
            metrics.avg_jct_s / 3600.0 < 0.5 * reference.avg_jct_h,
            "{case:?}"
        );
        for job in compare_jobs(&case, &outcome, &traces).unwrap() {
            assert!(job.jct_s <= job.reference_jct_s, "{case:?}: {job:?}");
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
