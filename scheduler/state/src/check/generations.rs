//! A task has at most one part in a generation, somebody holds the state, and what is on loan is what jobs hold beyond their fewest
//! workers.

use std::collections::BTreeSet;

use berth_types::{AttemptPhase, TaskPhase};

use super::Report;
use crate::State;

pub(super) fn check(state: &State, report: &mut Report) {
    for job in state.active_jobs() {
        let id = job.id;
        let surplus = if state.is_resizable(job) {
            job.surplus_milligpu()
        } else {
            0
        };
        report.expect(job.lent_milligpu() == surplus, "LOAN", || {
            format!(
                "job {id} has {:?}, and {surplus} beyond its fewest",
                job.loan
            )
        });
        let (Some(attempt), Some(own)) = (&job.attempt, job.generation()) else {
            continue;
        };
        let parts = Vec::from_iter(own.members.iter().chain(&own.joining).chain(&own.leaving));
        let is_sound = BTreeSet::from_iter(&parts).len() == parts.len()
            && parts
                .iter()
                .all(|rank| (rank.0 as usize) < attempt.tasks.len())
            && (own.newcomers as usize) < own.members.len()
            && (own.is_forming || (own.newcomers == 0 && own.leaving.is_empty()));
        report.expect(is_sound, "GENERATION", || format!("job {id} has {own:?}"));
        let trains = attempt.phase == AttemptPhase::Running && !own.is_final && !own.is_forming;
        let is_gone = |phase| matches!(phase, TaskPhase::Ended { .. });
        let has_gap = trains && attempt.workers().any(|task| is_gone(task.phase));
        report.expect(!has_gap, "GENERATION_GAP", || {
            format!("job {id} trains on with a worker that is gone: {own:?}")
        });
    }
}
