//! One policy on one workload.

use std::ops::ControlFlow;

use anyhow::bail;
use berth_planner::policy::Policy;
use berth_sim::statistics::mean_or_zero;
use berth_world::workload_sim::{self, SimOutcome, SimSettings};

/// One job of so many is among the slowest.
const SLOWEST: usize = 50;
/// Weight of the slowest jobs beyond their part of the mean.
const TAIL: f64 = 0.04;

/// What counts of a run, in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Times {
    /// Submissions, by job.
    pub submit_s: Vec<f64>,
    /// From submission to end, by job.
    pub jct_s: Vec<f64>,
    /// From submission to first start, by job.
    pub wait_s: Vec<f64>,
    /// From the first submission to the last end.
    pub makespan_s: f64,
    /// Restarts of all jobs.
    pub restarts: u64,
}

/// Runs it to its end.
///
/// # Errors
/// If the run breaks off, or a job never ended.
pub fn rollout(setting: &SimSettings, policy: &mut dyn Policy) -> anyhow::Result<Times> {
    let outcome = workload_sim::run(setting, policy, &mut |_| ControlFlow::Continue(()))?;
    Times::of(&outcome)
}

impl Times {
    /// What is made smaller by training: the mean time to completion, with something on top for the slowest jobs.
    pub fn cost(&self) -> f64 {
        self.cost_since(0.0)
    }

    /// The mean time to completion.
    pub fn mean_s(&self) -> f64 {
        mean_or_zero(&self.jct_s)
    }

    /// The part of the cost that falls after this time.
    pub fn cost_since(&self, at_s: f64) -> f64 {
        let jobs = self.submit_s.iter().zip(&self.jct_s);
        let mut jobs: Vec<(f64, f64)> = jobs
            .map(|(submit_s, jct_s)| (*jct_s, (submit_s + jct_s - at_s).clamp(0.0, *jct_s)))
            .collect();
        jobs.sort_by(|a, b| b.0.total_cmp(&a.0));
        let mean = |jobs: &[(f64, f64)]| {
            jobs.iter().map(|(_, left_s)| left_s).sum::<f64>() / jobs.len().max(1) as f64
        };
        mean(&jobs) + TAIL * mean(&jobs[..jobs.len().div_ceil(SLOWEST)])
    }

    /// Of a run in which all jobs ended.
    ///
    /// # Errors
    /// If one did not.
    pub fn of(outcome: &SimOutcome) -> anyhow::Result<Self> {
        let unfinished = outcome.jobs.iter().find(|job| job.end_ms.is_none());
        if let Some(job) = unfinished {
            bail!("{} never ended; it had {:?}", job.key, job.gpu_models);
        }
        let jobs = outcome.jobs.iter();
        let jct_ms = jobs.map(|job| job.end_ms.unwrap_or(0).saturating_sub(job.submit_ms));
        let figures = outcome.metrics("", "");
        let submits = outcome.jobs.iter().map(|job| job.submit_ms as f64 / 1000.0);
        Ok(Self {
            submit_s: submits.collect(),
            jct_s: jct_ms.map(|ms| ms as f64 / 1000.0).collect(),
            wait_s: outcome
                .jobs
                .iter()
                .map(|job| job.first_start_ms.map_or(0, |ms| ms - job.submit_ms) as f64 / 1000.0)
                .collect(),
            makespan_s: figures.makespan_s,
            restarts: outcome
                .jobs
                .iter()
                .map(|job| u64::from(job.restarts - job.free_restarts))
                .sum(),
        })
    }
}
