//! Checks that no job is lost: every issued id belongs to an unfinished job or was counted as finished, exactly once.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let skipped = state
        .restored
        .skipped
        .iter()
        .map(|(first, end)| end.saturating_sub(*first));
    let issued = skipped.fold(state.next_job.saturating_sub(1), u64::saturating_sub);
    let arrays = state.jobs.values().filter_map(|job| job.array.as_ref());
    let uncreated: u64 = arrays.map(|array| u64::from(array.left)).sum();
    let accounted = (state.jobs.len() as u64).saturating_add(state.finished);
    let accounted = accounted
        .saturating_add(uncreated)
        .saturating_add(state.cancelled_elements);
    report.expect(issued == accounted, "JOBS_CONSERVED", || {
        let unfinished = state.jobs.len();
        format!(
            "{issued} jobs were accepted, {unfinished} are unfinished and {} finished",
            state.finished
        )
    });
    let by_class: u64 = state
        .finished_by_class
        .iter()
        .fold(0, |n, c| n.saturating_add(*c));
    report.expect(by_class == state.finished, "FINISHED_COUNTS", || {
        format!(
            "{by_class} finished jobs by class, {} in all",
            state.finished
        )
    });
}
