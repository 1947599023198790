//! One policy on one workload.

use std::ops::ControlFlow;

use anyhow::bail;
use berth_planner::policy::Policy;
use berth_rl::Objective;
use berth_sim::statistics::mean_or_zero;
use berth_world::workload_sim::{self, JobTruth, SimOutcome, SimSettings};

/// One job of so many is among the slowest.
const SLOWEST: usize = 50;
/// Weight of the slowest jobs beyond their part of the mean.
const TAIL: f64 = 0.04;
const HOUR_S: f64 = 3_600.0;

/// What counts of a run, in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Times {
    /// Submissions, by job.
    pub submit_s: Vec<f64>,
    /// From submission to end, by job.
    pub jct_s: Vec<f64>,
    /// From submission to first start, by job.
    pub wait_s: Vec<f64>,
    /// The recorded runtime, or else the time that the job ran, by job.
    pub runtime_s: Vec<f64>,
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
    let mut times = Times::of(&outcome)?;
    for (runtime_s, job) in times.runtime_s.iter_mut().zip(&setting.trace.jobs) {
        if let JobTruth::Rigid(run) = job.truth {
            *runtime_s = run.run_ms as f64 / 1000.0;
        }
    }
    Ok(times)
}

impl Times {
    /// What is made smaller by training: the mean time to completion, with something on top for the slowest jobs.
    pub fn cost(&self) -> f64 {
        let mut slowest = self.jct_s.clone();
        slowest.sort_by(|a, b| b.total_cmp(a));
        mean_or_zero(&slowest) + TAIL * mean_or_zero(&slowest[..slowest.len().div_ceil(SLOWEST)])
    }

    /// The mean time to completion.
    pub fn mean_s(&self) -> f64 {
        mean_or_zero(&self.jct_s)
    }

    /// Returns each job's slowdown. The runtimes are the `baseline`'s, so that a policy gains nothing by running a job slowly.
    pub fn slowdowns(&self, baseline: &Self) -> Vec<f64> {
        let jobs = self.jct_s.iter().zip(&baseline.runtime_s);
        jobs.map(|(jct_s, runtime_s)| jct_s * Objective::Slowdown.weight(*runtime_s) / HOUR_S)
            .collect()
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
            runtime_s: outcome
                .jobs
                .iter()
                .map(|job| job.placed_ms as f64 / 1000.0)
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
