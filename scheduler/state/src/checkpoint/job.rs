//! The interval for one job, from what the cluster has seen of it and of its nodes.

use std::collections::BTreeSet;

use berth_types::{Attempt, NodeId};

use super::Costs;
use super::failures::{FailureRates, Service};
use crate::{Job, State};

/// Until a save was measured: soon, so that one is.
const FIRST_MS: u64 = 600_000;
/// No save costs less: there is more to it than writing.
const LEAST_SAVE_S: f64 = 1.0;
/// Added to the time that a job has run, so that one early crash is not taken for a habit.
const DAY_S: f64 = 86_400.0;

/// How long an attempt is to work between two checkpoints: as its job says, else what wastes least.
pub fn interval_ms(state: &State, rates: &FailureRates, job: &Job, attempt: &Attempt) -> u64 {
    if let Some(pinned_ms) = job.spec.checkpoint.every_ms {
        return pinned_ms;
    }
    let saves = job.checkpoints.iter().map(|c| c.save_ms as f64 / 1000.0);
    let count = job.checkpoints.len();
    if count == 0 {
        return FIRST_MS;
    }
    let costs = Costs {
        save_s: (saves.sum::<f64>() / count as f64).max(LEAST_SAVE_S),
        // Makes no difference to the best interval.
        restore_s: 0.0,
        failures_per_s: of_nodes(state, rates, attempt) + of_itself(job, attempt, state.time_ms),
    };
    (costs.best_work_s() * 1000.0) as u64
}

/// Failures a second of any node of an attempt, which end it.
fn of_nodes(state: &State, rates: &FailureRates, attempt: &Attempt) -> f64 {
    let nodes = attempt.workers().map(|task| task.placement.node);
    let nodes: BTreeSet<NodeId> = nodes.collect();
    let unknown = Service::default();
    let service = |node| state.services.get(node).unwrap_or(&unknown);
    nodes.iter().map(|node| rates.of_node(service(node))).sum()
}

/// Failures a second that are the job's own fault.
fn of_itself(job: &Job, attempt: &Attempt, now_ms: u64) -> f64 {
    let past = job.past.iter();
    let past_ms: u64 = past.map(|p| p.ended_ms.saturating_sub(p.started_ms)).sum();
    let run_ms = past_ms.saturating_add(now_ms.saturating_sub(attempt.started_ms));
    f64::from(job.restarts) / (DAY_S + run_ms as f64 / 1000.0)
}
