//! Checks that a job's step numbers are unique, and that only steps of its current attempt run.

use berth_types::slurm_job::SCRIPT_STEP;

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in state.jobs.iter().filter(|(_, job)| job.batch.is_some()) {
        let numbers = job
            .steps()
            .map(|step| step.number)
            .filter(|number| *number != SCRIPT_STEP);
        report.expect(
            numbers.is_sorted_by(|previous, next| previous < next),
            "STEP_NUMBER",
            || format!("job {id} has a step's number twice"),
        );
        let epoch = job.attempt.as_ref().map(|attempt| attempt.epoch);
        let epoch = epoch.or(job.is_orphaned().then_some(job.epoch));
        let mut running = job.steps().filter(|step| step.ended_ms.is_none());
        report.expect(
            running.all(|step| Some(step.epoch) == epoch),
            "STEP_OUTLIVES",
            || format!("a step of job {id} outlives its attempt"),
        );
    }
}
