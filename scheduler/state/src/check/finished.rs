//! Checks that no job is lost: every issued id belongs to an unfinished job or was counted as finished, exactly once.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    // Ids start at 1, and a restore skips ranges of them.
    let mut issued = state.next_job.saturating_sub(1);
    for (first, end) in &state.restored.skipped {
        issued = issued.saturating_sub(end.saturating_sub(*first));
    }
    let arrays = state.jobs.values().filter_map(|job| job.array.as_ref());
    let uncreated: u64 = arrays.map(|array| u64::from(array.uncreated)).sum();
    let unfinished = state.jobs.len() as u64;
    let finished = state.finished;
    let accounted = unfinished
        .saturating_add(finished)
        .saturating_add(uncreated)
        .saturating_add(state.cancelled_elements);
    report.expect(issued == accounted, "JOBS_CONSERVED", || {
        format!("{issued} jobs were accepted, {unfinished} are unfinished and {finished} finished")
    });

    let counts = state.finished_by_class.into_iter();
    let by_class = counts.fold(0, u64::saturating_add);
    report.expect(by_class == finished, "FINISHED_COUNTS", || {
        format!("{by_class} finished jobs by class, {finished} in all")
    });
}
