//! Trains the scaling network by policy gradients with parameter-based exploration (Sehnke et al., 2010).
//!
//! Each episode runs twice, with opposite noise on the weights, so that the load's own randomness cancels out. Noise on
//! single decisions would mislead, because the replica count follows every outlier among them.
//!
//! The cost is replica time, starts, and misses at the price that the miss budget implies.

use std::ops::Range;

use super::compare::{run_with_margin, tune_margin};
use super::load::LoadTrace;
use super::{BerthController, ScalingOutcome, simulate};
use crate::forecast::MIN_HISTORY_MINUTES;
use crate::network::{ScalerNetwork, WEIGHTS};
use crate::random::ScalingRng;
use crate::{MINUTES_PER_DAY, TICK_S, TICKS_PER_MINUTE};

/// The cost of a start in replica-seconds, beyond its loading time.
const START_COST_S: f64 = 360.0;
/// The extra cost of a start while no job wants the GPU.
const IDLE_START_SURCHARGE_S: f64 = 360.0;
/// Standard deviation of the noise on each weight.
pub const NOISE_STD: f32 = 0.025;
/// The finite-difference step on the margin, for estimating the price of a miss.
const MARGIN_STEP: f64 = 0.4;
const EPISODE_TICKS: usize = MINUTES_PER_DAY / 6 * TICKS_PER_MINUTE;
/// Unscored ticks before each episode.
const SETTLING_TICKS: usize = 30 * TICKS_PER_MINUTE;
/// The schedule for fine-tuning on one service.
const GRADIENT_STEPS: usize = 100;
const PAIRS_PER_STEP: usize = 48;
const LEARNING_RATE: f32 = 0.004;
const STEPS_PER_CALIBRATION: usize = 10;
/// Keeps these draws independent of other uses of the same seed.
const RNG_STREAM: u64 = 3;
/// The share of the cost that fine-tuned weights must save.
const MIN_GAIN: f64 = 0.005;

/// An outcome's cost in replica-hours, including its starts.
pub fn cost(load: &LoadTrace, outcome: &ScalingOutcome) -> f64 {
    outcome.replica_hours + outcome.starts as f64 * start_cost_s(load) / 3_600.0
}

fn start_cost_s(load: &LoadTrace) -> f64 {
    START_COST_S + (1.0 - load.gpu_price) * IDLE_START_SURCHARGE_S
}

/// A training environment: part of a load trace, with the margin and miss price that meet the budget under the current
/// weights.
#[derive(Clone, Debug)]
pub struct ScalingEnv<'l> {
    load: &'l LoadTrace,
    ticks: Range<usize>,
    margin: f64,
    /// The mean cost of a tick in replicas, including starts.
    mean_tick_cost: f64,
    /// The cost of a missed request, in replica-ticks.
    miss_price: f64,
}

/// Two runs of one episode, with opposite noise on the weights.
#[derive(Clone, Debug)]
pub struct AntitheticPair {
    /// The noise added to the weights in the first run, and subtracted in the second.
    pub noise: Vec<f32>,
    /// How much cheaper the first run was, as a share of the mean cost.
    pub advantage: f32,
}

/// Estimates the gradient of the reward with respect to the weights.
pub fn gradient(pairs: &[AntitheticPair]) -> Vec<f32> {
    let mut sums = vec![0.0; WEIGHTS];
    for AntitheticPair { noise, advantage } in pairs {
        let scale = advantage / (2.0 * NOISE_STD * NOISE_STD * pairs.len() as f32);
        for (sum, noise) in sums.iter_mut().zip(noise) {
            *sum += scale * noise;
        }
    }
    sums
}

impl<'l> ScalingEnv<'l> {
    /// Returns `None` unless at least a day of `ticks` has a forecast.
    pub fn new(load: &'l LoadTrace, network: &ScalerNetwork, ticks: Range<usize>) -> Option<Self> {
        let first_forecast = (MIN_HISTORY_MINUTES + 1) * TICKS_PER_MINUTE;
        let ticks = ticks.start.max(first_forecast)..ticks.end;
        if ticks.len() < MINUTES_PER_DAY * TICKS_PER_MINUTE {
            return None;
        }
        let (margin, _) = tune_margin(load, network, &ticks);
        let mut env = Self {
            load,
            ticks,
            margin,
            mean_tick_cost: 0.0,
            miss_price: 0.0,
        };
        env.recalibrate(network);
        Some(env)
    }

    /// Adjusts the margin and miss price to new weights. Returns their cost at the miss budget.
    pub fn recalibrate(&mut self, network: &ScalerNetwork) -> f64 {
        let load = self.load;
        let ticks = &self.ticks;
        let budget = self.load.params.miss_budget;
        let narrow = run_with_margin(load, network, self.margin - MARGIN_STEP, ticks);
        let wide = run_with_margin(load, network, self.margin + MARGIN_STEP, ticks);

        // Interpolate to the margin at which the misses equal the budget. The floors keep the result finite if a run
        // has no misses, or if both have the same.
        let log_misses = |outcome: &ScalingOutcome| (outcome.miss_rate / budget).max(0.01).ln();
        let log_drop = (log_misses(&narrow) - log_misses(&wide)).max(0.05);
        // 0 is the narrow margin and 1 the wide one. Extrapolate by at most their distance.
        let position = (log_misses(&narrow) / log_drop).clamp(-1.0, 2.0);
        let extra_hours = cost(load, &wide) - cost(load, &narrow);
        let hours = cost(load, &narrow) + position * extra_hours;

        let ticks_per_hour = 3_600.0 / TICK_S as f64;
        let requests: f32 = load.requests[ticks.clone()].iter().sum();
        let misses_avoided = log_drop * budget * f64::from(requests);
        self.margin += MARGIN_STEP * (2.0 * position - 1.0);
        // A miss is worth what it costs to avoid one by widening the margin.
        self.miss_price =
            ticks_per_hour * extra_hours.max(0.0) / misses_avoided.max(f64::MIN_POSITIVE);
        self.mean_tick_cost = (ticks_per_hour * hours / ticks.len() as f64).max(0.01);
        hours
    }

    /// Runs a random episode twice, with opposite noise.
    pub fn run_pair(&self, network: &ScalerNetwork, rng: &mut ScalingRng) -> AntitheticPair {
        let load = self.load;
        let from = self.ticks.start + rng.index(self.ticks.len() - EPISODE_TICKS - SETTLING_TICKS);
        let evaluated = from + SETTLING_TICKS..from + SETTLING_TICKS + EPISODE_TICKS;
        let requests: f32 = load.requests[evaluated.clone()].iter().sum();
        let noise: Vec<_> = (0..WEIGHTS)
            .map(|_| NOISE_STD * rng.normal() as f32)
            .collect();
        let cost_with_noise = |sign: f32| {
            let mut perturbed = network.clone();
            for (weight, noise) in perturbed.0.iter_mut().zip(&noise) {
                *weight += sign * noise;
            }
            let mut controller = BerthController::with_fixed_margin(&perturbed, self.margin);
            let outcome = simulate(load, &mut controller, from, evaluated.clone());
            let miss_cost = self.miss_price * outcome.miss_rate * f64::from(requests);
            cost(load, &outcome) * 3_600.0 / TICK_S as f64 + miss_cost
        };
        let saving = cost_with_noise(-1.0) - cost_with_noise(1.0);
        let advantage = (saving / self.mean_tick_cost / EPISODE_TICKS as f64) as f32;
        AntitheticPair { noise, advantage }
    }
}

/// Adam (Kingma and Ba, 2015) for gradient ascent, with β₁ = 0.9, β₂ = 0.99 and ε = 1e-9.
#[derive(Clone, Debug, Default)]
pub struct AdamAscent {
    /// Moving averages of each weight's gradient and of its square.
    moments: Vec<(f32, f32)>,
    steps: i32,
}

impl AdamAscent {
    pub fn step(&mut self, network: &mut ScalerNetwork, gradient: &[f32], learning_rate: f32) {
        self.moments.resize(gradient.len(), (0.0, 0.0));
        self.steps += 1;
        let unbiased = |moment: f32, beta: f32| moment / (1.0 - beta.powi(self.steps));
        for ((weight, moments), grad) in network.0.iter_mut().zip(&mut self.moments).zip(gradient) {
            let (mean, square) = moments;
            *mean = 0.9 * *mean + 0.1 * grad;
            *square = 0.99 * *square + 0.01 * grad * grad;
            *weight +=
                learning_rate * unbiased(*mean, 0.9) / (unbiased(*square, 0.99).sqrt() + 1e-9);
        }
    }
}

/// Weights trained on one service, and their validation result.
#[derive(Clone, Debug)]
pub struct FineTunedNetwork {
    pub network: ScalerNetwork,
    /// The new weights' cost on the newest quarter, divided by that of the current weights at the same miss rate.
    pub cost_ratio: f64,
}

impl FineTunedNetwork {
    /// Whether the new weights should replace the current ones.
    pub fn is_improvement(&self) -> bool {
        self.cost_ratio <= 1.0 - MIN_GAIN
    }
}

fn train(
    load: &LoadTrace,
    current: &ScalerNetwork,
    ticks: Range<usize>,
    seed: u64,
) -> Option<ScalerNetwork> {
    let mut env = ScalingEnv::new(load, current, ticks)?;
    let mut network = current.clone();
    let mut adam = AdamAscent::default();
    let mut rng = ScalingRng::new(seed, RNG_STREAM);
    for step in 1..=GRADIENT_STEPS {
        let pairs: Vec<_> = (0..PAIRS_PER_STEP)
            .map(|_| env.run_pair(&network, &mut rng))
            .collect();
        // The rate decays linearly to a tenth.
        let learning_rate = LEARNING_RATE * (1.1 - step as f32 / GRADIENT_STEPS as f32);
        adam.step(&mut network, &gradient(&pairs), learning_rate);
        if step.is_multiple_of(STEPS_PER_CALIBRATION) {
            env.recalibrate(&network);
        }
    }
    Some(network)
}

/// Trains on the older three quarters of a service's history, and validates on the newest. Returns `None` if the
/// history is too short.
///
/// A service without weights of its own uses the forecast alone. Training then starts from `shipped`, and has to beat
/// the forecast.
pub fn fine_tune(
    load: &LoadTrace,
    (current, shipped): (Option<&ScalerNetwork>, &ScalerNetwork),
    past: Range<usize>,
    seed: u64,
) -> Option<FineTunedNetwork> {
    let validation = past.start + past.len() * 3 / 4..past.end;
    let training = past.start..validation.start;
    let network = train(load, current.unwrap_or(shipped), training, seed)?;
    let current = current.cloned().unwrap_or_else(ScalerNetwork::zeros);
    let (_, before) = tune_margin(load, &current, &validation);
    let (_, after) = tune_margin(load, &network, &validation);
    // Weights that miss more than both the budget and the current weights are rejected, however cheap they are.
    let cost_ratio = if after.miss_rate > before.miss_rate.max(load.params.miss_budget) {
        f64::INFINITY
    } else {
        cost(load, &after) / cost(load, &before).max(f64::MIN_POSITIVE)
    };
    Some(FineTunedNetwork {
        network,
        cost_ratio,
    })
}
