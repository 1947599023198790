//! Checks that readiness is recorded only for probed tasks of the current attempt, so that a new attempt waits again.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let are_probed = job.readiness.keys().all(|rank| job.is_probed(*rank));
        report.expect(are_probed, "ROLE_READINESS", || {
            format!("job {id} has the readiness of a task without a check")
        });
    }
}
