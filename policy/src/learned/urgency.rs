//! Who goes first within a priority: who has little GPU time before it, and who has waited long.
//!
//! Sources: among jobs of unknown length, the Gittins index minimises the mean time to completion if they can be stopped (Gittins, 1979),
//! and the mean of what is left does if they cannot (Smith, 1956). A job is known to be of the first sort only once it has saved.

use berth_planner::Job;
use berth_types::MILLI;

use super::durations::Left;
use crate::duration;

/// How much the mean of what is left counts, beside the Gittins index.
const MEAN: f64 = 0.3;
/// Power to which GPUs count. More than 1, since a large job also leaves GPUs idle while they are gathered.
const SIZE: f64 = 1.2;
/// Waiting for so many seconds makes a job e times as urgent. Sooner, and long jobs take turns.
const AGING_S: f64 = 200_000.0;
/// What a job counts for at least: one without GPUs takes CPUs that they would need.
const LEAST_GPUS: f64 = 0.125;

/// A logarithm. The higher goes first.
pub(super) fn urgency(job: &Job, left: Left, waited_s: f64) -> f64 {
    let gpus = duration::asked_milligpu(job) as f64 / f64::from(MILLI);
    let time = MEAN * left.mean + (1.0 - MEAN) * left.per_end;
    waited_s / AGING_S - time - SIZE * gpus.max(LEAST_GPUS).ln()
}
