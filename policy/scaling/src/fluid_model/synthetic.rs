//! Synthetic loads: random mixtures of daily and weekly cycles, drift, periodic and random bursts, and noise.

use std::f64::consts::TAU;

use crate::MINUTES_PER_DAY;
use crate::random::ScalingRng;

/// Keeps these draws independent of other uses of the same seed.
const RNG_STREAM: u64 = 4;
/// The share of burst patterns that follow a timer.
const PERIODIC_SHARE: f64 = 0.4;
/// Standard deviation of the logarithm of an irregular burst's height and duration.
const IRREGULAR_SPREAD: f64 = 0.7;
/// The variation between the minutes of one burst, relative to that between bursts.
const MINUTE_SPREAD_RATIO: f64 = 0.3;
/// Amplitude of the twelve-hour harmonic, relative to the daily cycle.
const HARMONIC_RATIO: f64 = 0.3;
const MAX_BURST_PATTERNS: usize = 2;
/// Timer periods. Hourly and daily ones are twice as likely as the others.
const PERIODS_MINUTES: [f64; 10] = [
    5.0, 10.0, 15.0, 30.0, 60.0, 60.0, 120.0, 360.0, 1_440.0, 1_440.0,
];

/// Recurring bursts on top of the base load.
struct BurstPattern {
    /// A burst's height, as a multiple of the base load.
    height: f64,
    duration_minutes: f64,
    gap_minutes: f64,
    is_periodic: bool,
}

impl BurstPattern {
    fn sample(rng: &mut ScalingRng) -> Self {
        let is_periodic = rng.uniform() < PERIODIC_SHARE;
        let gap_minutes = if is_periodic {
            PERIODS_MINUTES[rng.index(PERIODS_MINUTES.len())]
        } else {
            rng.log_uniform(20.0, 1_500.0)
        };
        Self {
            height: rng.log_uniform(0.2, 30.0),
            duration_minutes: rng.log_uniform(1.0, (gap_minutes / 4.0).min(90.0)),
            gap_minutes,
            is_periodic,
        }
    }

    /// Adds the bursts, with log-normal variation in their heights, durations and irregular gaps.
    fn add_to(&self, load: &mut [f64], rng: &mut ScalingRng) {
        let spread = if self.is_periodic {
            rng.log_uniform(0.03, 0.5)
        } else {
            IRREGULAR_SPREAD
        };
        let mut start_minute = self.gap_minutes * rng.uniform();
        while (start_minute as usize) < load.len() {
            let height = self.height * (spread * rng.normal()).exp();
            let minutes = (self.duration_minutes * (spread * rng.normal()).exp()).ceil() as usize;
            for value in load.iter_mut().skip(start_minute as usize).take(minutes) {
                *value += height * (MINUTE_SPREAD_RATIO * spread * rng.normal()).exp();
            }
            start_minute += if self.is_periodic {
                self.gap_minutes
            } else {
                // A log-normal factor whose mean is about 1, since 0.8 is about 1.3² / 2.
                self.gap_minutes * (1.3 * rng.normal() - 0.8).exp()
            };
        }
    }
}

/// Returns the relative load per minute without bursts.
fn base_load(days: usize, rng: &mut ScalingRng) -> Vec<f64> {
    let amplitude = rng.log_uniform(0.05, 1.5);
    let phase = rng.uniform();
    let weekend = rng.log_uniform(0.4, 1.0);
    let drift = rng.log_uniform(0.02, 0.5);
    let noise = rng.log_uniform(0.005, 0.5);
    let drift_minutes = rng.log_uniform(3.0, 300.0);
    let persistence = 1.0 - 1.0 / drift_minutes;

    let mut level = 0.0;
    let mut load = Vec::with_capacity(days * MINUTES_PER_DAY);
    for minute in 0..days * MINUTES_PER_DAY {
        let angle = TAU * (minute as f64 / MINUTES_PER_DAY as f64 + phase);
        let daily_cycle = amplitude * (angle.sin() + HARMONIC_RATIO * (2.0 * angle).cos());
        // An AR(1) process whose standard deviation is `drift`.
        level =
            persistence * level + drift * (1.0 - persistence * persistence).sqrt() * rng.normal();
        let is_weekend = minute / MINUTES_PER_DAY % 7 >= 5;
        let day_factor = if is_weekend { weekend } else { 1.0 };
        load.push(day_factor * (daily_cycle + level + noise * rng.normal()).exp());
    }
    load
}

/// Generates the request counts of a random service.
pub fn requests_per_minute(days: usize, seed: u64) -> Vec<f64> {
    let mut rng = ScalingRng::new(seed, RNG_STREAM);
    let mut load = base_load(days, &mut rng);
    for _ in 0..rng.index(MAX_BURST_PATTERNS + 1) {
        BurstPattern::sample(&mut rng).add_to(&mut load, &mut rng);
    }
    let mean_rpm = rng.log_uniform(30.0, 100_000.0);
    let scale = mean_rpm * load.len() as f64 / load.iter().sum::<f64>();
    // The normal approximation of Poisson arrivals.
    let sample_count = |mean: f64| (mean + mean.sqrt() * rng.normal()).round().max(0.0);
    load.into_iter()
        .map(|value| value * scale)
        .map(sample_count)
        .collect()
}
