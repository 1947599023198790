//! `las`: least attained service, in a few queues (Tiresias): jobs that have used few GPU-hours go first, and preempt.
//!
//! Source: Gu et al., "Tiresias: A GPU cluster manager for distributed deep learning", NSDI 2019, section 3.3
//! (discretised two-dimensional LAS). A job's service is the GPUs that it holds times the time for which it has held
//! them. Jobs begin in the first queue and move to the next as their service passes a threshold (`queues`, in
//! GPU-seconds, separated by `/`). Within a queue, jobs that have started go first, in the order of their first starts,
//! then the others by arrival. No durations are needed.
//!
//! `starvation` is the paper's PROMOTEKNOB. A job whose wait since its last eviction reaches this multiple of its
//! runtime goes back to the first queue, and its service is reset. 0 disables this.
//!
//! Defaults: two queues, as in the paper's evaluation, with the threshold of 18,000 GPU-seconds that later comparisons
//! take from its artifact; no promotion.
//!
//! Deviations: priorities come before queues. Queues are reassigned only in rounds, so a cluster needs rounds at
//! intervals (published comparisons use 60 s) to notice a job that passes a threshold while nothing else happens. The
//! profile-based placement of section 3.4 is left to the planner, which always consolidates. Promotions are remembered
//! by the leader only: after a change of leader, a promoted job counts its whole service again. [`preempt`] describes
//! how evictions deviate.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_policy::{duration, preempt};
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;

use crate::proposals::{rank_jobs, unfinished_jobs};

/// Service up to which a job stays in the first queue.
const DEFAULT_THRESHOLD_GPU_S: u64 = 18_000;

/// Least attained service.
#[derive(Clone, Debug)]
pub struct Las {
    /// Upper ends of all queues but the last, in GPU-milliseconds.
    thresholds: Vec<u64>,
    /// Ratio of wait to runtime at which a job is promoted. 0 disables promotion.
    starvation: f64,
    promoted: BTreeMap<JobId, PromotionBaseline>,
}

/// A job's service and runtime at its last promotion, which no longer count.
#[derive(Clone, Copy, Debug, Default)]
struct PromotionBaseline {
    gpu_ms: u64,
    worked_ms: u64,
    at_ms: u64,
}

impl Las {
    /// Reads the options `queues` and `starvation`.
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let thresholds = options.ascending("queues", &[DEFAULT_THRESHOLD_GPU_S])?;
        Ok(Self {
            thresholds: thresholds
                .iter()
                .map(|gpu_s| gpu_s.saturating_mul(1_000))
                .collect(),
            starvation: options.number("starvation", 0.0, 0.0..=1e6)?,
            promoted: BTreeMap::new(),
        })
    }

    /// Returns a job's queue and first start, promoting the job if it starves. Jobs that never started go last.
    fn sort_key(&mut self, job: &Job, now_ms: u64) -> (usize, u64) {
        let baseline = self.promoted.get(&job.id).copied().unwrap_or_default();
        let gpu_ms = duration::attained_gpu_ms(job, now_ms).saturating_sub(baseline.gpu_ms);
        let mut queue = self.thresholds.partition_point(|&end| end <= gpu_ms);
        if queue > 0 && self.is_starving(job, baseline, now_ms) {
            let promoted = PromotionBaseline {
                gpu_ms: gpu_ms.saturating_add(baseline.gpu_ms),
                worked_ms: duration::worked_ms(job, now_ms),
                at_ms: now_ms,
            };
            self.promoted.insert(job.id, promoted);
            queue = 0;
        }
        (queue, job.first_started_ms.unwrap_or(u64::MAX))
    }

    fn is_starving(&self, job: &Job, baseline: PromotionBaseline, now_ms: u64) -> bool {
        let (None, Some(last)) = (&job.attempt, job.past.last()) else {
            return false;
        };
        let waited_ms = now_ms.saturating_sub(last.ended_ms.max(baseline.at_ms));
        let worked_ms = duration::worked_ms(job, now_ms).saturating_sub(baseline.worked_ms);
        let patience_ms = self.starvation * worked_ms as f64;
        self.starvation > 0.0 && worked_ms > 0 && waited_ms as f64 >= patience_ms
    }
}

impl Policy for Las {
    fn name(&self) -> &str {
        "las"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let state = &view.state;
        self.promoted.retain(|job, _| state.jobs.contains_key(job));
        let ranked = rank_jobs(unfinished_jobs(view), |job| self.sort_key(job, view.now_ms));
        let reason = "preempted for a job with less attained service";
        preempt::by_rank(view, &ranked, reason)
    }
}
