//! A job's estimated runtime, GPU demand and attained service (GPU time used so far), for policies that order jobs.

use berth_planner::Job;
use berth_planner::policy::ClusterSnapshot;
use berth_types::{AttemptEnd, MILLI};

/// Waiting this long lets a job go before shorter ones.
pub const STARVATION_AGE_MS: u64 = 4 * 3_600_000;

/// Estimates the job's total runtime at its requested size: the predicted median (the true value, if a simulation
/// supplies it), else the declared runtime. Returns `None` if there is neither.
pub fn total_ms(job: &Job, view: &ClusterSnapshot) -> Option<u64> {
    let estimate = view.estimates.get(&job.id);
    let predicted = estimate.and_then(|estimate| estimate.duration.as_ref());
    predicted
        .map(|prediction| prediction.median_ms)
        .or_else(|| declared_ms(job))
}

/// Returns the runtime that the submitter expects, or else the time limit. In the spec, 0 means unset.
pub fn declared_ms(job: &Job) -> Option<u64> {
    match (job.spec.expected_ms, job.spec.time_limit_ms) {
        (0, 0) => None,
        (0, limit) => Some(limit),
        (expected, _) => Some(expected),
    }
}

/// Returns the job's GPU request at its minimum size.
pub fn requested_milligpu(job: &Job) -> u64 {
    spec_milligpu(&job.spec)
}

pub(crate) fn spec_milligpu(spec: &berth_types::JobSpec) -> u64 {
    spec.groups
        .iter()
        .map(|group| u64::from(group.min_workers) * u64::from(group.resources.milligpu))
        .sum()
}

/// Like [`requested_milligpu`], but in GPUs.
pub(crate) fn requested_gpus(job: &Job) -> f64 {
    requested_milligpu(job) as f64 / f64::from(MILLI)
}

/// Returns 0 while the job is pending.
pub fn allocated_milligpu(job: &Job) -> u64 {
    let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
    let shares = tasks.flat_map(|task| &task.placement.gpus);
    shares.map(|share| u64::from(share.milligpu)).sum()
}

/// Returns the job's attained service over all attempts.
pub fn attained_gpu_ms(job: &Job, now_ms: u64) -> u64 {
    let current = job.attempt.as_ref().map_or(0, |attempt| {
        let age_ms = now_ms.saturating_sub(attempt.started_ms);
        age_ms.saturating_mul(allocated_milligpu(job)) / u64::from(MILLI)
    });
    job.attained_gpu_ms.saturating_add(current)
}

/// Returns the time spent in attempts whose work is kept. After a failure without any checkpoint, that is only the
/// current attempt. Evictions lose nothing, since the job had notice to checkpoint.
///
/// For a GPU job, the time is normalised to its requested size: its attained service divided by its requested GPUs.
pub fn worked_ms(job: &Job, now_ms: u64) -> u64 {
    let is_failure = |end: &AttemptEnd| !matches!(end, AttemptEnd::Evicted { .. });
    let has_lost_work =
        job.past.iter().any(|past| is_failure(&past.end)) && job.checkpoints.is_empty();
    let started_ms = job.attempt.as_ref().map(|attempt| attempt.started_ms);
    let current_ms = started_ms.map_or(0, |started_ms| now_ms.saturating_sub(started_ms));
    if has_lost_work {
        return current_ms;
    }
    match requested_milligpu(job) {
        0 => job
            .past
            .iter()
            .map(|past| past.ended_ms.saturating_sub(past.started_ms))
            .fold(current_ms, u64::saturating_add),
        milligpu => attained_gpu_ms(job, now_ms).saturating_mul(MILLI.into()) / milligpu,
    }
}
