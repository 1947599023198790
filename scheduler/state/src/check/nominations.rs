//! Checks that every nominated placement is usable: its job is pending, growing or being evicted itself, and its nodes
//! are schedulable. Each attempt that it waits for is stopping, checkpointing before it stops, or releasing tasks.

use berth_types::{AttemptPhase, Epoch, JobState};

use super::ViolationReport;
use crate::{Job, NominatedPlacement, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, nomination) in &state.nominations {
        let usable = state.job(*id).is_some_and(|job| can_use(job, nomination));
        report.expect(usable && nomination.job == *id, "RESERVATION_JOB", || {
            format!("a place is kept for job {id}, which cannot start")
        });
        for (victim, epoch) in &nomination.waits_for {
            let vacates = state
                .job(*victim)
                .is_some_and(|job| is_vacating(job, *epoch));
            report.expect(vacates, "RESERVATION_WAITS", || {
                format!("the place of job {id} waits for job {victim}, which does not stop")
            });
        }
        for placement in &nomination.placements {
            let node = state.nodes.get(&placement.node);
            let is_schedulable = node.is_some_and(|node| node.is_schedulable());
            report.expect(is_schedulable, "RESERVATION_NODE", || {
                format!("a place for job {id} is kept on node {}", placement.node)
            });
        }
    }
}

fn can_use(job: &Job, nomination: &NominatedPlacement) -> bool {
    if nomination.joins {
        let can_grow = job.generation().is_some_and(|current| !current.is_final);
        can_grow && job.state() != JobState::Stopping
    } else {
        job.is_pending() || nomination.waits_for.contains(&(job.id, job.epoch))
    }
}

fn is_vacating(job: &Job, epoch: Epoch) -> bool {
    let is_stopping = job.attempt.as_ref().is_some_and(|attempt| {
        attempt.epoch == epoch && matches!(attempt.phase, AttemptPhase::Stopping(_))
    });
    let is_releasing = job.has_departing_tasks() || job.is_checkpoint_requested();
    is_stopping || (job.epoch == epoch && is_releasing)
}
