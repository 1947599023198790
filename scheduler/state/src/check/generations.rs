//! Checks that a task appears at most once in a generation, that some member holds the training state, and that a job's
//! borrowed GPUs are those beyond its minimum size.

use std::collections::BTreeSet;

use berth_types::{AttemptPhase, TaskPhase};

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for job in state.active_jobs() {
        let id = job.id;
        let surplus = if state.is_resizable(job) {
            job.surplus_milligpu()
        } else {
            0
        };
        report.expect(job.borrowed_milligpu() == surplus, "LOAN", || {
            format!(
                "job {id} has {:?}, and {surplus} beyond its fewest",
                job.borrowed
            )
        });
        let (Some(attempt), Some(generation)) = (&job.attempt, job.generation()) else {
            continue;
        };
        let ranks: Vec<_> = generation
            .members
            .iter()
            .chain(&generation.joining)
            .chain(&generation.leaving)
            .collect();
        let is_valid = BTreeSet::from_iter(&ranks).len() == ranks.len()
            && ranks
                .iter()
                .all(|rank| (rank.0 as usize) < attempt.tasks.len())
            && (generation.newcomers as usize) < generation.members.len()
            && (generation.is_forming
                || (generation.newcomers == 0 && generation.leaving.is_empty()));
        report.expect(is_valid, "GENERATION", || {
            format!("job {id} has {generation:?}")
        });
        let is_training = attempt.phase == AttemptPhase::Running
            && !generation.is_final
            && !generation.is_forming;
        let has_ended = |phase| matches!(phase, TaskPhase::Ended { .. });
        let has_gap = is_training && attempt.workers().any(|task| has_ended(task.phase));
        report.expect(!has_gap, "GENERATION_GAP", || {
            format!("job {id} trains on with a worker that is gone: {generation:?}")
        });
    }
}
