//! No job has a place before it has its image, and secrets and datasets stay within their bounds.

use berth_types::job_inputs::MAX_STORED_DATASETS;

use super::Report;
use crate::State;
use crate::apply::MAX_SECRETS;

pub(super) fn check(state: &State, report: &mut Report) {
    let waiting = state
        .jobs
        .values()
        .filter(|job| job.spec.awaited_image().is_some());
    report.expect(
        waiting.map(|job| &job.id).eq(&state.importing),
        "IMPORT_INDEX",
        || "the index of imports is not the jobs that wait for an image".to_owned(),
    );
    for job in &state.importing {
        let has_place = state.active.contains(job) || state.reservations.contains_key(job);
        report.expect(!has_place, "PLACED_WITHOUT_IMAGE", || format!("job {job}"));
    }
    report.expect(state.secrets.len() <= MAX_SECRETS, "SECRET_COUNT", || {
        format!("{} secrets", state.secrets.len())
    });
    for (node, sources) in &state.datasets {
        let is_sound = state.nodes.contains_key(node) && sources.len() <= MAX_STORED_DATASETS;
        report.expect(is_sound, "DATASETS", || {
            format!("node {node} has {} datasets", sources.len())
        });
    }
}
