//! Checks that only a job with an attempt has a deferred spec change. Other jobs change their spec at once.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for id in state.next_specs.keys() {
        let has_attempt = state.job(*id).is_some_and(|job| job.attempt.is_some());
        report.expect(has_attempt, "NEXT_SPEC", || {
            format!("job {id} has no attempt, but asks for something else next")
        });
    }
}
