//! Load traces for the simulated service.

use std::ops::Range;

use crate::observer::{LoadObservation, LoadObserver};
use crate::random::ScalingRng;
use crate::scaler::ScalingParams;
use crate::{TICK_S, TICKS_PER_MINUTE};

/// From this many trials, a binomial draw uses the normal approximation.
const NORMAL_MIN_TRIALS: f64 = 50.0;
/// Keeps these draws independent of other uses of the same seed.
const RNG_STREAM: u64 = 2;

/// Request counts, with the load statistics and forecasts precomputed for each tick.
#[derive(Clone, Debug)]
pub struct LoadTrace {
    /// The number of requests in each tick.
    pub requests: Vec<f32>,
    /// The observer's output after each tick.
    pub observations: Vec<LoadObservation>,
    pub params: ScalingParams,
    /// The value of a GPU to batch jobs, from 0 to 1.
    pub gpu_price: f64,
}

impl LoadTrace {
    pub fn new(requests: Vec<f32>, params: ScalingParams) -> Self {
        let mut observer = LoadObserver::default();
        let ticks = (0..).zip(&requests);
        let observations =
            ticks.map(|(tick, count)| observer.record_tick(tick, *count, params.startup_s));
        Self {
            observations: observations.collect(),
            requests,
            params,
            gpu_price: 1.0,
        }
    }

    /// Sets the replica capacity so that the trace keeps `replicas` replicas busy on average.
    pub fn for_replicas(requests: Vec<f32>, replicas: f64, startup_s: f64, budget: f64) -> Self {
        let total: f64 = requests.iter().copied().map(f64::from).sum();
        let per_minute = total * TICKS_PER_MINUTE as f64 / requests.len().max(1) as f64;
        let params = ScalingParams {
            min_replicas: 0,
            max_replicas: 100_000,
            miss_budget: budget,
            replica_rpm: (per_minute / replicas).max(f64::MIN_POSITIVE),
            startup_s,
        };
        Self::new(requests, params)
    }

    /// The tick ranges for history and for evaluation.
    pub fn halves(&self) -> [Range<usize>; 2] {
        let len = self.requests.len();
        [0..len / 2, len / 2..len]
    }
}

/// Distributes request counts, each covering `step_s`, over ticks, assuming independent arrivals.
pub fn spread_over_ticks(counts: &[f64], step_s: f64, seed: u64) -> Vec<f32> {
    let mut rng = ScalingRng::new(seed, RNG_STREAM);
    let tick_s = TICK_S as f64;
    let mut ticks = vec![0.0; (counts.len() as f64 * step_s / tick_s).ceil() as usize];
    for (row, count) in counts.iter().enumerate() {
        let mut at_s = row as f64 * step_s;
        let end_s = (row + 1) as f64 * step_s;
        let mut remaining = *count;
        while at_s < end_s {
            let tick = (at_s / tick_s) as usize;
            let until_s = end_s.min((tick + 1) as f64 * tick_s);
            let part = binomial(remaining, (until_s - at_s) / (end_s - at_s), &mut rng);
            if let Some(sum) = ticks.get_mut(tick) {
                *sum += part as f32;
            }
            at_s = until_s;
            remaining -= part;
        }
    }
    ticks
}

/// Draws the number of successes in `count` trials. A fractional `count` gives the expected value.
fn binomial(count: f64, probability: f64, rng: &mut ScalingRng) -> f64 {
    if probability >= 1.0 || count.fract() != 0.0 {
        count * probability.min(1.0)
    } else if count < NORMAL_MIN_TRIALS {
        (0..count as u32)
            .filter(|_| rng.uniform() < probability)
            .count() as f64
    } else {
        let deviation = (count * probability * (1.0 - probability)).sqrt();
        (count * probability + deviation * rng.normal())
            .round()
            .clamp(0.0, count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreading_preserves_each_rows_count() {
        let ticks = spread_over_ticks(&[7.0, 0.0, 12_345.0, 2.5], 60.0, 1);
        let minutes: Vec<_> = ticks
            .chunks(TICKS_PER_MINUTE)
            .map(|ticks| ticks.iter().sum::<f32>())
            .collect();
        assert_eq!(minutes[..3], [7.0, 0.0, 12_345.0]);
        assert!((minutes[3] - 2.5).abs() < 1e-5);
        // Rows of one second are summed into ticks of ten.
        assert_eq!(spread_over_ticks(&[1.0; 25], 1.0, 1), [10.0, 10.0, 5.0]);
    }
}
