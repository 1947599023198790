//! Chooses the batch size that maximises a job's goodput.
//!
//! Source: Qiao et al., OSDI 2021, section 3.3 (goodput is throughput times efficiency, maximised over the batch), with
//! the grid and the gradient accumulation rules of the Sia artifact (SOSP 2023).

use super::noise::GradientNoise;
use super::throughput::{LocalBatch, ThroughputModel};

/// Number of batch sizes tried, spaced geometrically.
const GRID_POINTS: u32 = 50;
/// Tolerance that keeps an exact quotient from being rounded up.
const CEIL_EPSILON: f64 = 1e-8;

/// The batch sizes that a job allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BatchLimits {
    /// The initial global batch size, to which statistical efficiency is relative.
    #[serde(rename = "first")]
    pub initial: u32,
    /// Largest batch of all workers together.
    #[serde(rename = "most")]
    pub max_global: u32,
    /// Smallest micro-batch of a worker.
    #[serde(rename = "local_least")]
    pub min_local: u32,
    /// Largest micro-batch of a worker, as its memory allows.
    #[serde(rename = "local_most")]
    pub max_local: u32,
    /// True if the global batch size is always `max_global`.
    pub fixed: bool,
}

/// A batch configuration and its goodput.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BatchChoice {
    /// Samples per second, weighted by statistical efficiency. 0 if no batch is within the limits.
    pub goodput: f64,
    pub batch: LocalBatch,
}

/// Splits a global batch into per-worker micro-batches that are as large as memory allows.
pub fn split_batch(global: f64, workers: u32, initial: u32, max_local: u32) -> LocalBatch {
    let local = global / f64::from(workers.max(1));
    let mut accumulated = (local / f64::from(max_local.max(1)) - CEIL_EPSILON).ceil() - 1.0;
    // Estimating the gradient noise takes two gradients, so a single worker that scales up needs two micro-batches.
    if workers == 1 && local > f64::from(initial) + CEIL_EPSILON {
        accumulated = accumulated.max(1.0);
    }
    let accumulated = accumulated.max(0.0);
    let samples = (local / (accumulated + 1.0) - CEIL_EPSILON).ceil();
    LocalBatch {
        samples: samples as u32,
        accumulated: accumulated as u32,
    }
}

/// Returns the distinct batches on the grid, each with its effective samples per update.
fn candidate_batches(
    noise: GradientNoise,
    limits: &BatchLimits,
    workers: u32,
) -> Vec<(LocalBatch, f64)> {
    let max_global = f64::from(limits.max_global);
    let min_global = if limits.fixed {
        max_global
    } else {
        f64::from(limits.initial.max(limits.min_local.saturating_mul(workers)))
    };
    let ratio = ((max_global / min_global).ln() / f64::from(GRID_POINTS - 1)).exp();
    let mut candidates: Vec<(LocalBatch, f64)> = Vec::with_capacity(GRID_POINTS as usize);
    let mut global = min_global;
    for point in 0..GRID_POINTS {
        // End exactly on the maximum, despite accumulated rounding errors.
        if point == GRID_POINTS - 1 {
            global = max_global;
        }
        let batch = split_batch(global, workers, limits.initial, limits.max_local);
        global *= ratio;
        if candidates.last().is_none_or(|(last, _)| *last != batch) {
            candidates.push((batch, effective_samples(noise, limits, workers, batch)));
        }
    }
    candidates
}

/// Returns the batch with the highest goodput for this many nodes and workers. Ties go to the first one tried.
pub fn best_batch(
    model: &ThroughputModel,
    noise: GradientNoise,
    limits: &BatchLimits,
    nodes: u32,
    workers: u32,
) -> BatchChoice {
    let candidates = candidate_batches(noise, limits, workers);
    let synchronise_s = model.synchronise_s(nodes, workers);
    // Exact step times are expensive to compute, so prune candidates with a cheap upper bound on goodput.
    let upper_bound = |(batch, samples): &(LocalBatch, f64)| {
        samples / model.min_iteration_s(synchronise_s, *batch)
    };
    let goodput_of =
        |(batch, samples): &(LocalBatch, f64)| samples / model.iteration_s(nodes, workers, *batch);
    let most_promising = candidates
        .iter()
        .max_by(|a, b| upper_bound(a).total_cmp(&upper_bound(b)));
    let lower_bound = most_promising.map_or(0.0, goodput_of);

    let mut best: Option<BatchChoice> = None;
    for candidate in &candidates {
        if upper_bound(candidate) >= lower_bound {
            let (batch, _) = *candidate;
            let goodput = goodput_of(candidate);
            if best.is_none_or(|best| goodput > best.goodput) {
                best = Some(BatchChoice { goodput, batch });
            }
        }
    }
    best.unwrap_or(BatchChoice {
        goodput: 0.0,
        batch: LocalBatch {
            samples: 1,
            accumulated: 0,
        },
    })
}

/// Returns the progress of one update in samples at the initial batch size, or 0 if the micro-batch is out of bounds.
fn effective_samples(
    noise: GradientNoise,
    limits: &BatchLimits,
    workers: u32,
    batch: LocalBatch,
) -> f64 {
    if !(limits.min_local..=limits.max_local).contains(&batch.samples) {
        return 0.0;
    }
    let initial = f64::from(limits.initial);
    initial * noise.gain(batch.global(workers) / initial)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: BatchLimits = BatchLimits {
        initial: 128,
        max_global: 4096,
        min_local: 32,
        max_local: 1024,
        fixed: false,
    };

    fn model(synchronise_s: f64) -> ThroughputModel {
        ThroughputModel {
            compute_fixed_s: 0.01,
            compute_per_sample_s: 0.001,
            across_fixed_s: synchronise_s,
            across_per_worker_s: 0.0,
            within_fixed_s: synchronise_s,
            within_per_worker_s: 0.0,
            overlap: 1.0,
        }
    }

    const NOISY: GradientNoise = GradientNoise {
        squared_norm: 1.0,
        variance: 100.0,
    };

    fn local(samples: u32, accumulated: u32) -> LocalBatch {
        LocalBatch {
            samples,
            accumulated,
        }
    }

    #[test]
    fn single_worker_accumulates_above_initial_batch() {
        assert_eq!(split_batch(128.0, 1, 128, 1024), local(128, 0));
        assert_eq!(split_batch(256.0, 1, 128, 1024), local(128, 1));
        assert_eq!(split_batch(4096.0, 1, 128, 1024), local(1024, 3));
        assert_eq!(split_batch(256.0, 2, 128, 1024), local(128, 0));
        // 2,048 samples per worker need three micro-batches of at most 1,000.
        assert_eq!(split_batch(4096.0, 2, 128, 1000), local(683, 2));
    }

    #[test]
    fn costly_synchronisation_favours_larger_batches() {
        let cheap = best_batch(&model(0.0), NOISY, &LIMITS, 2, 8);
        let costly = best_batch(&model(5.0), NOISY, &LIMITS, 2, 8);
        assert!(costly.batch.global(8) > cheap.batch.global(8));
        assert_eq!(costly.batch.global(8), 4096.0);
        assert!(costly.goodput < cheap.goodput);
    }

    #[test]
    fn best_batch_is_no_worse_than_range_ends() {
        for workers in [1, 2, 4, 16] {
            let best = best_batch(&model(0.05), NOISY, &LIMITS, 1, workers);
            let min_global = LIMITS.initial.max(LIMITS.min_local * workers);
            for global in [min_global, LIMITS.max_global] {
                let batch = split_batch(global.into(), workers, LIMITS.initial, LIMITS.max_local);
                let samples = effective_samples(NOISY, &LIMITS, workers, batch);
                assert!(best.goodput >= samples / model(0.05).iteration_s(1, workers, batch));
            }
        }
    }

    #[test]
    fn fixed_batch_is_kept() {
        let limits = BatchLimits {
            fixed: true,
            max_global: 1000,
            ..LIMITS
        };
        let best = best_batch(&model(0.05), NOISY, &limits, 1, 4);
        assert_eq!(best.batch, local(250, 0));
    }

    #[test]
    fn goodput_is_zero_if_fixed_batch_is_too_small_for_workers() {
        let limits = BatchLimits {
            max_global: 128,
            ..LIMITS
        };
        // Eight workers need at least 8 x 32 samples. Only an adaptive job may exceed its maximum for that.
        let first_only = best_batch(&model(0.05), NOISY, &limits, 2, 8);
        assert!(first_only.goodput > 0.0, "the first batch tried is 8 x 32");
        assert_eq!(first_only.batch, local(32, 0));
        let fixed = BatchLimits {
            fixed: true,
            ..limits
        };
        assert_eq!(best_batch(&model(0.05), NOISY, &fixed, 2, 8).goodput, 0.0);
    }
}
