//! Who goes first within a priority: who has little GPU time before it, and who has waited long.
//!
//! Sources: among jobs of unknown length, the Gittins index minimises the mean time to completion if they can be stopped (Gittins, 1979),
//! and the mean of what is left does if they cannot (Smith, 1956). A job is known to be of the first sort only once it has saved.

use berth_planner::Job;
use berth_types::MILLI;

use super::durations::Left;
use super::network::{MOST, dot};
use crate::duration;

/// How much the mean of what is left counts, beside the Gittins index.
const MEAN: f64 = 0.3;
/// Power to which GPUs count. More than 1, since a large job also leaves GPUs idle while they are gathered.
const SIZE: f64 = 1.2;
/// Waiting for so many seconds makes a job e times as urgent. Sooner, and long jobs take turns.
pub(super) const AGING_S: f64 = 200_000.0;
/// What a job counts for at least: one without GPUs takes CPUs that they would need.
const LEAST_GPUS: f64 = 0.125;

/// What the network sees of a job. docs/design/learned.md says what each one is.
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
/// Numbers in a row.
pub const COUNT: usize = NAMES.len();
/// Unit of times.
const LONG_S: f64 = 3_600.0;

/// Logarithms; the higher goes first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Urgency {
    /// By the rules alone.
    pub(crate) plain: f64,
    /// What the network adds.
    pub(crate) score: f64,
    pub(crate) row: [f32; COUNT],
}

/// What urgencies depend on beside the job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scales {
    /// What each feature counts.
    pub(super) weights: [f32; COUNT],
    /// GPUs that jobs wait for, over those that there are.
    pub(super) queue: f64,
}

impl Urgency {
    pub(super) fn of(
        job: &Job,
        (left, waited_s): (Left, f64),
        scales: &Scales,
        now_ms: u64,
    ) -> Self {
        let gpus = duration::asked_milligpu(job) as f64 / f64::from(MILLI);
        let [mean, per_end] = [left.mean, left.per_end].map(|left| (left - LONG_S.ln()) / 2.0);
        let (size, queue) = (gpus.max(LEAST_GPUS).ln() - 1.0, scales.queue.ln_1p());
        let worked_s = duration::worked_ms(job, now_ms) as f64 / 1000.0;
        let runs = job.attempt.is_some();
        let row = [
            mean,
            per_end,
            size,
            (waited_s / LONG_S).ln_1p(),
            (worked_s / LONG_S).ln_1p(),
            f64::from(u8::from(runs)),
            f64::from(u8::from(!runs && !job.past.is_empty())),
            queue,
            queue * mean,
            queue * size,
        ];
        let row = row.map(|value| value.clamp(-4.0, 4.0) as f32);
        let score = Some(dot(&scales.weights, &row)).filter(|score| score.is_finite());
        Self {
            plain: by_rules(job, left, waited_s),
            score: f64::from(score.unwrap_or(0.0).clamp(-MOST, MOST)),
            row,
        }
    }

    pub(super) fn sum(&self) -> f64 {
        self.plain + self.score
    }
}

/// The logarithm of the seconds that a job counts for.
pub(super) fn time(left: Left) -> f64 {
    MEAN * left.mean + (1.0 - MEAN) * left.per_end
}

fn by_rules(job: &Job, left: Left, waited_s: f64) -> f64 {
    let gpus = duration::asked_milligpu(job) as f64 / f64::from(MILLI);
    waited_s / AGING_S - time(left) - SIZE * gpus.max(LEAST_GPUS).ln()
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
