//! Readiness is recorded only for the checked tasks of a current attempt, so a new attempt waits again.

use super::Report;
use crate::State;

pub(super) fn check(state: &State, report: &mut Report) {
    for (id, job) in &state.jobs {
        let holds = job.readiness.keys().all(|rank| job.is_checked(*rank));
        report.expect(holds, "ROLE_READINESS", || {
            format!("job {id} has the readiness of a task without a check")
        });
    }
}
