//! Checks attempts that resize in place. A task appears at most once in a generation (the workers that train together),
//! some member holds the training state, and a job's borrowed GPUs are those beyond its minimum size.

use std::collections::BTreeSet;

use berth_types::{AttemptPhase, Generation};

use super::{ViolationReport, is_live};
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
            let borrowed = &job.borrowed;
            format!("job {id} has {borrowed:?}, and {surplus} beyond its fewest")
        });

        let (Some(attempt), Some(generation)) = (&job.attempt, job.generation()) else {
            continue;
        };
        let is_valid = is_well_formed(generation, attempt.tasks.len());
        report.expect(is_valid, "GENERATION", || {
            format!("job {id} has {generation:?}")
        });
        let is_training = attempt.phase == AttemptPhase::Running
            && !generation.is_final
            && !generation.is_forming;
        let has_gap = is_training && !attempt.workers().all(is_live);
        report.expect(!has_gap, "GENERATION_GAP", || {
            format!("job {id} trains on with a worker that is gone: {generation:?}")
        });
    }
}

fn is_well_formed(generation: &Generation, task_count: usize) -> bool {
    let changing = generation.joining.iter().chain(&generation.leaving);
    let ranks: Vec<_> = generation.members.iter().chain(changing).collect();
    let are_unique = BTreeSet::from_iter(&ranks).len() == ranks.len();
    let are_tasks = ranks.iter().all(|rank| (rank.0 as usize) < task_count);
    let has_state_holder = (generation.newcomers as usize) < generation.members.len();
    let is_settled = generation.newcomers == 0 && generation.leaving.is_empty();
    are_unique && are_tasks && has_state_holder && (generation.is_forming || is_settled)
}
