//! Checks that each speculative copy belongs to a current attempt, runs on another node than its original, and has a
//! role that fits the original's phase.

use berth_types::{AttemptPhase, LostNodePolicy};

use super::{ViolationReport, is_live};
use crate::{CopyRole, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for ((id, rank), copy) in &state.speculations {
        let job = state.jobs.get(id);
        let attempt = job.and_then(|job| job.attempt.as_ref());
        let original = attempt.and_then(|attempt| attempt.tasks.get(rank.0 as usize));
        let (Some(job), Some(attempt), Some(original)) = (job, attempt, original) else {
            report.add("COPY_OF_NO_TASK", || {
                format!("task {rank} of job {id} has a copy, but there is no such task")
            });
            continue;
        };

        let placement = &copy.task.placement;
        let source = &original.placement;
        let is_valid_copy = placement.rank == *rank
            && placement.group == source.group
            && placement.node != source.node;
        report.expect(is_valid_copy, "COPY_ELSEWHERE", || {
            format!("the copy of task {rank} of job {id} is {placement:?}, the original {source:?}")
        });

        let group = job.spec.groups.get(usize::from(placement.group));
        let may_speculate = group.is_some_and(|group| !group.gang)
            && job.spec.restart.on_lost_node == LostNodePolicy::Restart;
        report.expect(may_speculate, "COPY_FORBIDDEN", || {
            format!("task {rank} of job {id} must not have a copy")
        });

        let role = copy.role;
        let is_running = attempt.phase == AttemptPhase::Running;
        let role_fits = match role {
            CopyRole::Race => is_running && is_live(original),
            CopyRole::Alone => is_running && !is_live(original),
            CopyRole::None => true,
        };
        report.expect(role_fits || !copy.is_live(), "COPY_STAKE", || {
            format!("the copy of task {rank} of job {id} is in it for {role:?}")
        });
    }
}
