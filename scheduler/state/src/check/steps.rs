//! Checks that a job's step numbers are unique, and that only steps of its current attempt run.

use berth_types::slurm_job::SCRIPT_STEP;

use super::{ViolationReport, current_epoch};
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in state.jobs.iter().filter(|(_, job)| job.batch.is_some()) {
        // The batch script has the same step number in every attempt.
        let numbers = job
            .steps()
            .map(|step| step.number)
            .filter(|number| *number != SCRIPT_STEP);
        let are_ascending = numbers.is_sorted_by(|previous, next| previous < next);
        report.expect(are_ascending, "STEP_NUMBER", || {
            format!("job {id} has a step's number twice")
        });

        let mut running = job.steps().filter(|step| step.ended_ms.is_none());
        let are_current = running.all(|step| Some(step.epoch) == current_epoch(job));
        report.expect(are_current, "STEP_OUTLIVES", || {
            format!("a step of job {id} outlives its attempt")
        });
    }
}
