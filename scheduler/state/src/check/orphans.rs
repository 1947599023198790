//! Checks orphans: attempts that started after the backup from which the cluster was restored.
//!
//! A job is held as orphaned exactly while its orphan has a live task, and has no other attempt meanwhile.

use super::ViolationReport;
use crate::{OrphanTask, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let held = state.jobs.values().filter(|job| job.is_orphaned());
    let ids_match = held.map(|job| &job.id).eq(state.restored.orphans.keys());
    report.expect(ids_match, "ORPHAN_JOBS", || {
        "the jobs that are held as orphaned are not those with orphans".to_owned()
    });
    for (id, orphan) in &state.restored.orphans {
        let is_live = orphan.tasks.values().any(OrphanTask::is_live);
        let has_attempt = state.active.contains(id);
        report.expect(is_live && !has_attempt, "ORPHAN_ATTEMPT", || {
            format!("the orphan of job {id} is over, or runs beside an attempt")
        });
    }
}
