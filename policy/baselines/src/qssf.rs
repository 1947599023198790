//! `qssf`: the least predicted GPU time first (quasi-shortest-service-first), without preemption.
//!
//! Source: Hu et al., "Characterization and prediction of deep learning workloads in large-scale GPU datacenters"
//! (Helios), SC 2021, section 4.2, algorithm 1. A job's rank is its predicted duration times its GPUs, fixed when it is
//! first seen. The published scheduler blocks behind the first job that does not fit: `backfill=none`.
//!
//! Where predictions come from (`estimate`):
//! - `history` (default): the job estimate, else similar earlier jobs ([`history`](berth_policy::history)), else the
//!   declared runtime, else an hour, so that jobs are ordered by size.
//! - `given`: the job estimate, else the declared runtime, else an hour.
//!
//! Deviations: the prediction has no trained part; see [`history`](berth_policy::history). Priorities come first.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{BackfillMode, ClusterSnapshot, Policy, Proposal};
use berth_policy::duration;
use berth_policy::history::RuntimeHistory;
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;

use crate::proposals::{pending_jobs, rank_jobs, start_in_order};

const DEFAULT_RUNTIME_MS: u64 = 3_600_000;

/// Least predicted GPU time first.
#[derive(Clone, Debug, Default)]
pub struct Qssf {
    backfill: BackfillMode,
    /// `None` with `estimate=given`.
    history: Option<RuntimeHistory>,
    /// Each job's predicted GPU time, in milli-GPU-milliseconds.
    gpu_times: BTreeMap<JobId, u128>,
}

impl Qssf {
    /// Reads the options `estimate` and `backfill`.
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let learns = options.choice("estimate", &[("history", true), ("given", false)])?;
        Ok(Self {
            backfill: options.backfill()?,
            history: learns.then(RuntimeHistory::default),
            gpu_times: BTreeMap::new(),
        })
    }

    /// Returns the GPU time that was predicted when the job was first seen.
    fn gpu_time(&mut self, job: &Job, view: &ClusterSnapshot) -> u128 {
        if let Some(gpu_time) = self.gpu_times.get(&job.id) {
            return *gpu_time;
        }
        let estimate = view.estimates.get(&job.id);
        let predicted = estimate.and_then(|estimate| estimate.duration.as_ref());
        let duration_ms = predicted
            .map(|prediction| prediction.median_ms)
            .or_else(|| self.history.as_ref()?.predict_ms(job))
            .or_else(|| duration::declared_ms(job))
            .unwrap_or(DEFAULT_RUNTIME_MS);
        let gpu_time = u128::from(duration_ms) * u128::from(duration::requested_milligpu(job));
        self.gpu_times.insert(job.id, gpu_time);
        gpu_time
    }
}

impl Policy for Qssf {
    fn name(&self) -> &str {
        "qssf"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let jobs = &view.state.jobs;
        // Forget the predictions of jobs that have ended.
        match &mut self.history {
            Some(history) => {
                for job in history.observe(view) {
                    self.gpu_times.remove(&job);
                }
            }
            None => self.gpu_times.retain(|job, _| jobs.contains_key(job)),
        }
        let order = rank_jobs(pending_jobs(view), |job| self.gpu_time(job, view));
        start_in_order(order, self.backfill)
    }
}
