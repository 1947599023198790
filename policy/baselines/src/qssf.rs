//! `qssf`: the least predicted GPU time first (quasi-shortest-service-first), without preemption.
//!
//! Source: Hu et al., "Characterization and prediction of deep learning workloads in large-scale GPU datacenters" (Helios),
//! SC 2021, section 4.2, algorithm 1. A job's rank is its predicted duration times its GPUs, fixed when it is first
//! seen. The published scheduler blocks behind the first job that does not fit: `backfill=none`.
//!
//! Where predictions come from (`estimate`):
//! - `history` (default): the job estimate, else similar earlier jobs ([`history`](berth_policy::history)), else the declared runtime, else an hour, so that jobs are ordered by size.
//! - `given`: the job estimate, else the declared runtime, else an hour.
//!
//! Deviations: the prediction has no trained part; see [`history`](berth_policy::history). Priorities come first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{BackfillMode, ClusterSnapshot, Policy, Proposal, ProposedBundle};
use berth_policy::duration;
use berth_policy::history::RuntimeHistory;
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;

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

    fn predict_gpu_time(&self, job: &Job, view: &ClusterSnapshot) -> u128 {
        let estimate = view.estimates.get(&job.id);
        let predicted = estimate.and_then(|estimate| estimate.duration.as_ref());
        let duration_ms = predicted
            .map(|prediction| prediction.median_ms)
            .or_else(|| self.history.as_ref()?.predict_ms(job))
            .or_else(|| duration::declared_ms(job))
            .unwrap_or(DEFAULT_RUNTIME_MS);
        u128::from(duration_ms) * u128::from(duration::requested_milligpu(job))
    }
}

impl Policy for Qssf {
    fn name(&self) -> &str {
        "qssf"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let jobs = &view.state.jobs;
        match &mut self.history {
            Some(history) => {
                for job in history.observe(view) {
                    self.gpu_times.remove(&job);
                }
            }
            None => self.gpu_times.retain(|job, _| jobs.contains_key(job)),
        }
        let pending = view.state.pending.iter();
        let pending: Vec<&Job> = pending
            .filter_map(|key| jobs.get(&key.job))
            .map(|job| &**job)
            .collect();
        for job in &pending {
            if !self.gpu_times.contains_key(&job.id) {
                let gpu_time = self.predict_gpu_time(job, view);
                self.gpu_times.insert(job.id, gpu_time);
            }
        }
        let mut order: Vec<(Reverse<i32>, u128, JobId)> = pending
            .iter()
            .map(|job| {
                let gpu_time = self.gpu_times.get(&job.id).copied();
                (Reverse(job.spec.priority), gpu_time.unwrap_or(0), job.id)
            })
            .collect();
        order.sort_unstable();
        Proposal {
            bundles: order
                .iter()
                .map(|&(.., job)| ProposedBundle::start(job))
                .collect(),
            backfill: self.backfill,
            ..Proposal::default()
        }
    }
}
