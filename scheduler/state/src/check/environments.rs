//! Checks that no job is placed before its image is imported, and that secrets, datasets and builds stay bounded.

use berth_types::job_inputs::MAX_STORED_DATASETS;

use super::ViolationReport;
use crate::State;
use crate::apply::MAX_SECRETS;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let jobs = state.jobs.values();
    let waiting = jobs.filter(|job| job.spec.unpinned_image().is_some());
    let is_indexed = waiting.map(|job| &job.id).eq(&state.importing);
    report.expect(is_indexed, "IMPORT_INDEX", || {
        "the index of imports is not the jobs that wait for an image".to_owned()
    });
    for job in &state.importing {
        let is_placed = state.active.contains(job) || state.nominations.contains_key(job);
        report.expect(!is_placed, "PLACED_WITHOUT_IMAGE", || format!("job {job}"));
    }
    report.expect(state.secrets.len() <= MAX_SECRETS, "SECRET_COUNT", || {
        format!("{} secrets", state.secrets.len())
    });
    for (id, record) in &state.environments {
        let is_valid = !record.jobs.is_empty()
            && record
                .builds
                .keys()
                .all(|node| state.nodes.contains_key(node));
        report.expect(is_valid, "ENVIRONMENTS", || {
            format!("environment {id} has no job, or a build on an unknown node")
        });
    }
    for (node, sources) in &state.datasets {
        let is_valid = state.nodes.contains_key(node) && sources.len() <= MAX_STORED_DATASETS;
        report.expect(is_valid, "DATASETS", || {
            format!("node {node} has {} datasets", sources.len())
        });
    }
}
