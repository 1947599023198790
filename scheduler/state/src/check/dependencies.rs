//! Checks the element counts of arrays, the dependency indexes, and that no job starts before its dependencies are met.

use super::ViolationReport;
use crate::{Job, State};

pub(super) fn check(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    let indexes_match = rebuilt.arrays == state.arrays
        && rebuilt.dependents == state.dependents
        && rebuilt.singletons == state.singletons;
    report.expect(indexes_match, "ORDER_INDEX", || {
        "the indexes of arrays and of jobs that wait for others are not what the jobs say"
            .to_owned()
    });
    for (id, job) in &state.jobs {
        // An array never runs itself; only its elements do.
        let is_early =
            job.attempt.is_some() && (job.kind().is_array() || !job.waits_for.is_empty());
        report.expect(!is_early, "STARTED_EARLY", || {
            format!("job {id} runs and waits for {:?}", job.waits_for)
        });
        if let (Some(progress), Some(spec)) = (&job.array, &job.spec.array) {
            let elements = elements(state, job);
            let live = elements.len();
            let placed = elements.iter().filter(|job| job.attempt.is_some()).count();
            let counts_match = progress.live as usize == live && progress.placed as usize == placed;
            report.expect(counts_match, "ARRAY_COUNT", || {
                format!(
                    "array {id} counts {progress:?}, and has {live} jobs, {placed} of them placed"
                )
            });
            let ended: u32 = progress.ended.iter().sum();
            let total = progress.uncreated + progress.live + ended;
            report.expect(total == spec.len(), "ARRAY_ELEMENTS", || {
                format!("array {id} of {} elements accounts for {total}", spec.len())
            });
        }
    }
}

fn elements<'a>(state: &'a State, array: &Job) -> Vec<&'a Job> {
    let ids = array.element_at(0)..=array.last_element();
    state.jobs.range(ids).map(|(_, job)| &**job).collect()
}
