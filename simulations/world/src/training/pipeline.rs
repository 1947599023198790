//! A pipeline-parallel training model with replicated stages and uneven sequence lengths. Ranks collect garbage at
//! different times, and link and host congestion is bursty.
//!
//! These effects were observed in production: uneven stages and sequence lengths, and GC pauses (Lin et al.,
//! "Understanding stragglers in large model training using what-if analysis", OSDI 2025); contended hosts, degraded
//! GPUs and congested links that vary over time (Wu et al., "Falcon", arXiv 2410.12588). The magnitudes are
//! assumptions.

use berth_replica::stragglers::SlowdownCause;
use berth_types::{HostLoad, StepTimes};

use super::{InjectedSlowdown, RankCost, TrainingModel, record_step};
use crate::math::{exp, normal, uniform};
use crate::rng::SimRng;

const RNG_STREAM: u64 = 4;
/// Ranks that hold copies of the same stage.
const REPLICAS: usize = 16;
/// Sequences that a replica works on in one step.
const SEQUENCES: u32 = 32;
/// Standard deviation of the logarithm of a sequence's length.
const LENGTH_SIGMA: f64 = 0.4;
/// The mean squared length divided by the mean length, for that distribution: `exp(1.5 * LENGTH_SIGMA^2)`.
const MEAN_SQUARE: f64 = 1.271;
/// A rank's tokens per step, at an equal share of the batch.
const TOKENS_PER_STEP: f64 = 1e5;
const GC_PAUSE_US: f64 = 150_000.0;
/// The load on an uncontended host, in thousandths of wall time.
const BASELINE_LOAD: u16 = 15;

#[derive(Clone, Debug)]
pub struct PipelineGang {
    rng: SimRng,
    slowdown: Option<InjectedSlowdown>,
    step: u64,
    /// Compute time per step of an evenly sized stage.
    step_us: f64,
    /// The fraction of `step_us` that is quadratic in sequence length.
    attention: f64,
    /// Each stage's multiplier on compute time, since a model cannot be split evenly.
    stage_factors: Vec<f64>,
    input_us: f64,
    network_us: f64,
    /// Steps between a rank's garbage collections.
    gc_interval: u64,
    next_gc_step: Vec<u64>,
    /// The slowdown's current strength, where 1.0 is nominal.
    intensity: f64,
    /// Each rank's share of the batch, where 1.0 is an equal share.
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl PipelineGang {
    /// Creates a gang whose characteristics are drawn from `seed`.
    pub fn new(seed: u64, ranks: usize, slowdown: Option<InjectedSlowdown>) -> Self {
        let mut rng = SimRng::new(seed, RNG_STREAM);
        let step_us = 1_000_000.0 * exp(0.7 * normal(&mut rng));
        let gc_interval = rng.between(200, 1_000);
        let last = ranks.div_ceil(REPLICAS) - 1;
        Self {
            slowdown,
            step: 0,
            step_us,
            attention: 0.1 + 0.2 * uniform(&mut rng),
            // The last stage also has the vocabulary layer.
            stage_factors: (0..=last)
                .map(|stage| 1.0 + 0.02 * normal(&mut rng) + if stage == last { 0.08 } else { 0.0 })
                .collect(),
            input_us: step_us * 0.03 * uniform(&mut rng),
            network_us: step_us * (0.05 + 0.2 * uniform(&mut rng)),
            gc_interval,
            next_gc_step: (0..ranks).map(|_| rng.between(0, gc_interval)).collect(),
            intensity: 1.0,
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            rng,
        }
    }

    /// Draws a replica's attention cost relative to the mean. The cost is quadratic in sequence length, whereas
    /// sequences are packed to a fixed token count.
    fn attention_factor(&mut self) -> f64 {
        let mut tokens = 0.0;
        let mut squares = 0.0;
        for _ in 0..SEQUENCES {
            let length = exp(LENGTH_SIGMA * normal(&mut self.rng));
            tokens += length;
            squares += length * length;
        }
        squares / tokens / MEAN_SQUARE
    }

    /// The time that the slowdown adds to a step.
    fn extra_us(&self, slowdown: &InjectedSlowdown) -> f64 {
        let base_us = self.step_us + self.input_us + self.network_us;
        base_us * (slowdown.factor - 1.0) * self.intensity
    }
}

impl TrainingModel for PipelineGang {
    fn step(&mut self) -> u64 {
        let slowdown = self.slowdown.filter(|slowdown| slowdown.affects(self.step));
        // The intensity is a random walk that reverts to 1.
        self.intensity =
            (self.intensity + 0.3 * (1.0 - self.intensity) + 0.1 * normal(&mut self.rng))
                .clamp(0.6, 1.6);
        // All stages of a replica process the same sequences, so they share one draw.
        let factors: Vec<f64> = (0..REPLICAS).map(|_| self.attention_factor()).collect();

        let mut rank_costs = Vec::with_capacity(self.times.len());
        for rank in 0..self.times.len() {
            let mut token_factor = 1.0;
            let share = self.shares[rank];
            let work = 1.0 - self.attention + self.attention * factors[rank % REPLICAS];
            let noise = exp(0.01 * normal(&mut self.rng));
            let mut compute = self.step_us * self.stage_factors[rank / REPLICAS] * work * noise;
            let mut input = self.input_us * (0.5 + uniform(&mut self.rng));
            let mut network = self.network_us * exp(0.1 * normal(&mut self.rng));
            if let Some(slowdown) = slowdown
                && slowdown.affects_rank(rank)
            {
                let extra_us = self.extra_us(&slowdown);
                match slowdown.cause {
                    SlowdownCause::Compute | SlowdownCause::Host => compute += extra_us,
                    SlowdownCause::Input => input += extra_us,
                    SlowdownCause::Network => network += extra_us,
                    SlowdownCause::Data => {
                        token_factor += extra_us / self.step_us;
                        compute += extra_us;
                    }
                }
            }
            compute *= share;
            if self.next_gc_step[rank] == self.step {
                self.next_gc_step[rank] += self.gc_interval;
                compute += GC_PAUSE_US;
            }
            rank_costs.push(RankCost {
                compute_us: compute,
                input_us: input * share,
                network_us: network,
                tokens: token_factor * share * TOKENS_PER_STEP,
            });
        }
        self.step += 1;
        let pause_us = 0.0;
        record_step(&mut self.times, &rank_costs, pause_us)
    }

    fn times(&self) -> &[StepTimes] {
        &self.times
    }

    fn host_load(&self, rank: usize) -> HostLoad {
        let last_step = self.step.saturating_sub(1);
        let slowdown = self.slowdown.filter(|slowdown| slowdown.affects(last_step));
        let mut cpu = BASELINE_LOAD;
        if slowdown.is_some_and(|slowdown| slowdown.loads_host_of(rank)) {
            // Other processes on the host compete for its CPUs.
            cpu += (250.0 * self.intensity) as u16;
        }
        HostLoad {
            cpu,
            io: BASELINE_LOAD,
            ..HostLoad::default()
        }
    }

    fn set_shares(&mut self, shares: &[f64]) {
        self.shares = shares.to_vec();
    }

    fn relocate(&mut self) {
        // Skewed data follows a rank to its new node. Every other cause stays behind.
        self.slowdown = self.slowdown.filter(|s| s.cause == SlowdownCause::Data);
    }
}
