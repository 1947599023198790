//! Checks the element counts of arrays, the dependency indexes, and that no job starts before its dependencies are met.

use berth_types::JobId;

use super::ViolationReport;
use crate::{Job, State};

pub(super) fn check(state: &State, derived: &State, report: &mut ViolationReport) {
    let indexes_match = derived.arrays == state.arrays
        && derived.dependents == state.dependents
        && derived.singletons == state.singletons;
    report.expect(indexes_match, "ORDER_INDEX", || {
        "the indexes of arrays and of jobs that wait for others are not what the jobs say"
            .to_owned()
    });
    for (id, job) in &state.jobs {
        let is_early = job.attempt.is_some() && (job.array.is_some() || !job.waits_for.is_empty());
        report.expect(!is_early, "STARTED_EARLY", || {
            format!("job {id} runs and waits for {:?}", job.waits_for)
        });
        if let (Some(progress), Some(spec)) = (&job.array, &job.spec.array) {
            let elements = elements(state, job);
            let live = u32::try_from(elements.len()).unwrap_or(u32::MAX);
            let placed = elements.iter().filter(|job| job.attempt.is_some()).count();
            let counts_match = (progress.live, progress.placed as usize) == (live, placed);
            report.expect(counts_match, "ARRAY_COUNT", || {
                format!(
                    "array {id} counts {progress:?}, and has {live} jobs, {placed} of them placed"
                )
            });
            let ended: u32 = progress.ended.iter().sum();
            let total = progress.left + progress.live + ended;
            report.expect(total == spec.len(), "ARRAY_ELEMENTS", || {
                format!("array {id} of {} elements accounts for {total}", spec.len())
            });
        }
    }
}

fn elements<'a>(state: &'a State, array: &Job) -> Vec<&'a Job> {
    let ids = JobId(array.id.0 + 1)..=array.last_element();
    state.jobs.range(ids).map(|(_, job)| &**job).collect()
}
