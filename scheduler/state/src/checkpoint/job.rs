//! Chooses a job's checkpoint interval from its measured checkpoint times and from observed failure rates.

use std::collections::BTreeSet;

use berth_types::{Attempt, NodeId};

use super::CheckpointCosts;
use super::failures::{FailureRates, NodeReliability};
use crate::{Job, State};

/// The interval until a checkpoint has been timed. It is short, so that a measurement comes soon.
const INITIAL_INTERVAL_MS: u64 = 600_000;
/// A floor on the cost of a checkpoint, which involves more than writing.
const MIN_SAVE_S: f64 = 1.0;
/// Added to a job's runtime, so that one early crash does not inflate its failure rate.
const PRIOR_RUNTIME_S: f64 = 86_400.0;

/// Returns the interval that the job's spec sets, or else the optimal one.
pub fn interval_ms(state: &State, rates: &FailureRates, job: &Job, attempt: &Attempt) -> u64 {
    if let Some(pinned_ms) = job.spec.checkpoint.every_ms {
        return pinned_ms;
    }
    if job.checkpoints.is_empty() {
        return INITIAL_INTERVAL_MS;
    }
    let saves_s = job.checkpoints.iter().map(|c| c.save_ms as f64 / 1000.0);
    let mean_save_s = saves_s.sum::<f64>() / job.checkpoints.len() as f64;
    let costs = CheckpointCosts {
        save_s: mean_save_s.max(MIN_SAVE_S),
        // The restore time does not affect the optimum.
        restore_s: 0.0,
        failures_per_s: node_failure_rate(state, rates, attempt)
            + job_failure_rate(job, attempt, state.time_ms),
    };
    (costs.optimal_interval_s() * 1000.0) as u64
}

/// Sums the failures per second of an attempt's nodes, since any of them ends it.
fn node_failure_rate(state: &State, rates: &FailureRates, attempt: &Attempt) -> f64 {
    let nodes = attempt.workers().map(|task| task.placement.node);
    let nodes: BTreeSet<NodeId> = nodes.collect();
    let no_history = NodeReliability::default();
    let reliability = |node| state.node_reliability.get(node).unwrap_or(&no_history);
    nodes
        .iter()
        .map(|node| rates.node_per_s(reliability(node)))
        .sum()
}

/// Returns the failures per second that the job causes itself.
fn job_failure_rate(job: &Job, attempt: &Attempt, now_ms: u64) -> f64 {
    let past = job.past.iter();
    let past_ms: u64 = past.map(|p| p.ended_ms.saturating_sub(p.started_ms)).sum();
    let run_ms = past_ms.saturating_add(now_ms.saturating_sub(attempt.started_ms));
    f64::from(job.restarts) / (PRIOR_RUNTIME_S + run_ms as f64 / 1000.0)
}
