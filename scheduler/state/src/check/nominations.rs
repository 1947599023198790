//! Checks that every nominated placement is usable: its job is pending, growing or being evicted itself, and its nodes
//! are schedulable. Each attempt that it waits for is stopping, checkpointing before it stops, or releasing tasks.

use berth_types::{AttemptPhase, JobState};

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, nomination) in &state.nominations {
        let job = state.jobs.get(id);
        let usable = job.is_some_and(|j| {
            if nomination.joins {
                j.generation()
                    .is_some_and(|generation| !generation.is_final)
                    && j.state() != JobState::Stopping
            } else {
                j.is_pending() || nomination.waits_for.contains(&(j.id, j.epoch))
            }
        });
        report.expect(usable && nomination.job == *id, "RESERVATION_JOB", || {
            format!("a place is kept for job {id}, which cannot start")
        });
        for (victim, epoch) in &nomination.waits_for {
            let attempt = state.jobs.get(victim).and_then(|j| j.attempt.as_ref());
            let stopping = attempt
                .is_some_and(|a| a.epoch == *epoch && matches!(a.phase, AttemptPhase::Stopping(_)));
            let is_releasing = state.jobs.get(victim).is_some_and(|j| {
                j.epoch == *epoch && (j.has_departing_tasks() || j.is_checkpoint_requested())
            });
            report.expect(stopping || is_releasing, "RESERVATION_WAITS", || {
                format!("the place of job {id} waits for job {victim}, which does not stop")
            });
        }
        for placement in &nomination.placements {
            let node = state.nodes.get(&placement.node);
            let is_schedulable = node.is_some_and(|n| n.is_schedulable());
            report.expect(is_schedulable, "RESERVATION_NODE", || {
                format!("a place for job {id} is kept on node {}", placement.node)
            });
        }
    }
}
