//! Sia's published setting, against what its authors' simulator measured.

use berth_sim::reproduce::sia::{Case, cases, measure, per_job, setting};
use berth_world::workload_sim;

use super::traces;

/// Holds every figure of a workload under a policy against what the authors' simulator measured.
fn comes_out(workload: &str, policy: &str) {
    let traces = traces();
    let mut cases = cases(&traces).expect("the reference is there").into_iter();
    let is_wanted = |case: &Case| {
        (&*case.setting, &*case.workload, &*case.policy) == ("het64", workload, policy)
    };
    let (case, reference) = (cases.find(|(case, _)| is_wanted(case))).expect("it was measured");
    let compared = measure(&case, reference, &traces).expect("it runs");
    for (figure, ours, theirs, off, holds) in compared.rows() {
        assert!(
            holds,
            "{case:?}: {figure} {ours} where {theirs} was measured: {off}"
        );
    }
    if policy == "gavel" {
        // Nothing is left to chance there: job by job it is the same.
        assert!(
            compared.job_error.is_some_and(|error| error < 1e-3),
            "{case:?}"
        );
    }
}

#[test]
fn the_published_setting_comes_out_under_gavel() {
    comes_out("philly/workload-3", "gavel");
    comes_out("saturn/workload-1", "gavel");
}

#[test]
fn the_published_setting_comes_out_under_sia() {
    comes_out("philly/workload-3", "sia");
}

#[test]
fn nobody_is_faster_than_a_job_alone() {
    let traces = traces();
    for (case, reference) in cases(&traces).expect("the reference is there") {
        let is_wanted = ["sia", "pollux", "sia-oracle"].contains(&case.policy.as_str());
        if (case.setting.as_str(), case.workload.as_str()) != ("het64", "philly/workload-1")
            || !is_wanted
        {
            continue;
        }
        let outcome = workload_sim::alone(&setting(&case, &traces).expect("it can be read"));
        let figures = outcome.figures("alone", &case.workload);
        assert_eq!(figures.completed, 160);
        assert!(
            figures.avg_jct_s / 3600.0 < 0.5 * reference.avg_jct_h,
            "{case:?}"
        );
        for (key, [ours, theirs, ..]) in per_job(&case, &outcome, &traces).expect("it is there") {
            assert!(
                ours <= theirs,
                "{case:?} {key}: {ours} s alone, {theirs} s measured"
            );
        }
    }
}

mod published {
    use super::*;

    #[test]
    fn the_published_setting_comes_out_under_pollux() {
        comes_out("philly/workload-1", "pollux");
    }
}
