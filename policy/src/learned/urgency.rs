//! Urgency orders jobs within a priority. It favours little remaining GPU time and long waits.
//!
//! Sources: among jobs of unknown length, the Gittins index minimises the mean completion time if they are preemptible
//! (Gittins, 1979), and the mean remaining runtime does if they are not (Smith, 1956). A job is known to be preemptible
//! only once it has checkpointed.

use berth_planner::Job;

use super::durations::RemainingRuntime;
use super::network::{clamp_feature, clamped_score};
use crate::duration;

/// Weight of the mean remaining runtime. The Gittins index has the rest.
const MEAN_WEIGHT: f64 = 0.3;
/// Exponent of the GPU count. Above 1, since a large job also leaves GPUs idle while they are gathered.
const SIZE_EXPONENT: f64 = 1.2;
/// Waiting this long makes a job e times as urgent. With faster ageing, long jobs would keep displacing each other.
pub(super) const AGEING_S: f64 = 200_000.0;
/// Floor on a job's size: a job without GPUs still takes CPUs that GPU jobs need.
const MIN_GPUS: f64 = 0.125;

/// Input features of the order network. docs/design/learned.md defines each one.
pub const NAMES: [&str; 10] = [
    "mean",
    "per_end",
    "size",
    "waited",
    "worked",
    "runs",
    "resumes",
    "queue",
    "queue_mean",
    "queue_size",
];
pub const COUNT: usize = NAMES.len();
const TIME_UNIT_S: f64 = 3_600.0;

/// A job's urgency on a log scale. Higher goes first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobUrgency {
    /// The urgency by the rules alone.
    pub(crate) base: f64,
    /// The network's correction.
    pub(crate) score: f64,
    /// The network's input, in the order of [`NAMES`].
    pub(crate) row: [f32; COUNT],
}

/// The inputs to urgency that all jobs share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UrgencyParams {
    pub(super) weights: [f32; COUNT],
    /// Pending GPU demand divided by the cluster's GPUs.
    pub(super) pending_ratio: f64,
}

impl JobUrgency {
    pub(super) fn new(
        job: &Job,
        remaining: RemainingRuntime,
        waited_s: f64,
        params: &UrgencyParams,
        now_ms: u64,
    ) -> Self {
        let log_gpus = duration::requested_gpus(job).max(MIN_GPUS).ln();
        // Trained weights depend on these offsets and scales.
        let time_feature = |log_s: f64| (log_s - TIME_UNIT_S.ln()) / 2.0;
        let mean = time_feature(remaining.log_mean);
        let size = log_gpus - 1.0;
        let queue = params.pending_ratio.ln_1p();
        let worked_s = duration::worked_ms(job, now_ms) as f64 / 1000.0;
        let is_running = job.attempt.is_some();
        let resumes = !is_running && !job.past.is_empty();

        let row = [
            mean,
            time_feature(remaining.log_per_completion),
            size,
            (waited_s / TIME_UNIT_S).ln_1p(),
            (worked_s / TIME_UNIT_S).ln_1p(),
            f64::from(is_running),
            f64::from(resumes),
            queue,
            queue * mean,
            queue * size,
        ]
        .map(clamp_feature);
        Self {
            base: waited_s / AGEING_S - effective_log_runtime(remaining) - SIZE_EXPONENT * log_gpus,
            score: clamped_score(&params.weights, &row),
            row,
        }
    }

    pub(super) fn total(&self) -> f64 {
        self.base + self.score
    }
}

/// Blends the mean and the inverse Gittins index, in log seconds.
pub(super) fn effective_log_runtime(remaining: RemainingRuntime) -> f64 {
    MEAN_WEIGHT * remaining.log_mean + (1.0 - MEAN_WEIGHT) * remaining.log_per_completion
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_feature_is_documented() {
        let page = include_str!("../../../docs/design/learned.md");
        for name in super::NAMES {
            assert!(page.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
