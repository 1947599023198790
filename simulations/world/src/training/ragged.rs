//! A training model with uneven ranks and batches, hiccups, pauses, busy hosts and intermittent slowdowns. A rank's
//! network time covers only its own transfers, not waiting for others. The magnitudes are assumptions.

use berth_replica::stragglers::SlowdownCause;
use berth_types::{HostLoad, StepTimes};

use super::{InjectedSlowdown, RankCost, TrainingModel, record_step};
use crate::math::{exponential, normal, uniform};
use crate::rng::SimRng;

const RNG_STREAM: u64 = 2;
const RANKS_PER_NODE: usize = 8;
/// Steps between the pauses in which rank 0 writes a checkpoint.
const CHECKPOINT_STEPS: u64 = 250;
/// The length of a checkpoint's pause, in mean compute times of a step.
const CHECKPOINT_PAUSE: f64 = 20.0;
/// Probability per rank and step of a garbage collection, a page fault or an interrupt storm.
const HICCUP_PER_MILLE: u32 = 2;

#[derive(Clone, Debug)]
pub struct RaggedGang {
    rng: SimRng,
    slowdown: Option<InjectedSlowdown>,
    step: u64,
    /// Compute time per token.
    token_us: f64,
    /// Mean number of tokens per rank and step.
    tokens: f64,
    input_us: f64,
    network_us: f64,
    /// Variation of the ranks' batch sizes, relative to their mean.
    spread: f64,
    /// Each GPU's permanent multiplier on compute time.
    gpu_factors: Vec<f64>,
    /// Each node's background load, as a fraction of time. It drifts randomly.
    node_load: Vec<f64>,
    /// Probability that the slowdown affects a given step.
    active_per_mille: u32,
    /// Whether the slowdown affects the current step.
    is_slowed: bool,
    /// Each rank's share of the batch, where 1.0 is an equal share.
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl RaggedGang {
    /// Creates a gang whose characteristics are drawn from `seed`.
    pub fn new(seed: u64, ranks: usize, slowdown: Option<InjectedSlowdown>) -> Self {
        let mut rng = SimRng::new(seed, RNG_STREAM);
        let gpu_factors = (0..ranks).map(|_| 1.0 + 0.03 * uniform(&mut rng)).collect();
        let step_us = 50_000.0 * (1.0 + 4.0 * exponential(&mut rng));
        Self {
            slowdown,
            step: 0,
            token_us: step_us / 4096.0,
            tokens: 4096.0,
            input_us: step_us * 0.1 * uniform(&mut rng),
            network_us: step_us * 0.4 * uniform(&mut rng),
            spread: 0.06 * uniform(&mut rng),
            gpu_factors,
            node_load: vec![0.0; ranks.div_ceil(RANKS_PER_NODE)],
            // The slowdown is constant in half of the gangs, and intermittent in the rest.
            active_per_mille: if rng.chance(500) { 1_000 } else { 850 },
            is_slowed: false,
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            rng,
        }
    }

    fn draw_cost(&mut self, rank: usize, length_factor: f64) -> RankCost {
        let share = self.shares[rank];
        let imbalance = (1.0 + self.spread * (2.0 * uniform(&mut self.rng) - 1.0)).max(0.1);
        let mut tokens = self.tokens * length_factor * imbalance * share;
        let mut compute = tokens * self.token_us * self.gpu_factors[rank];
        compute *= 1.0 + self.node_load[rank / RANKS_PER_NODE];
        let mut input = self.input_us * share * exponential(&mut self.rng).min(4.0);
        let mut network = self.network_us * (1.0 + 0.1 * uniform(&mut self.rng));
        if self.rng.chance(HICCUP_PER_MILLE) {
            compute += self.token_us * self.tokens * exponential(&mut self.rng);
        }
        if self.is_slowed
            && let Some(slowdown) = self.slowdown
            && slowdown.affects_rank(rank)
        {
            let extra_us = self.token_us * self.tokens * (slowdown.factor - 1.0) * length_factor;
            match slowdown.cause {
                SlowdownCause::Compute | SlowdownCause::Host => compute += extra_us * share,
                SlowdownCause::Input => input += extra_us * share,
                SlowdownCause::Network => network += extra_us,
                SlowdownCause::Data => {
                    tokens += self.tokens * (slowdown.factor - 1.0) * length_factor * share;
                    compute += extra_us * share;
                }
            }
        }
        RankCost {
            compute_us: compute,
            input_us: input,
            network_us: network,
            tokens,
        }
    }
}

impl TrainingModel for RaggedGang {
    fn step(&mut self) -> u64 {
        // Sequences of similar length are batched together, so one factor applies to all ranks.
        let length_factor = 0.8 + 0.4 * uniform(&mut self.rng);
        for busy in &mut self.node_load {
            *busy = (0.9 * *busy + 0.004 * normal(&mut self.rng)).clamp(0.0, 0.1);
        }
        let slowdown = self.slowdown.filter(|slowdown| slowdown.affects(self.step));
        self.is_slowed = slowdown.is_some() && self.rng.chance(self.active_per_mille);
        let rank_costs: Vec<RankCost> = (0..self.times.len())
            .map(|rank| self.draw_cost(rank, length_factor))
            .collect();

        self.step += 1;
        let pause_us = if self.step.is_multiple_of(CHECKPOINT_STEPS) {
            CHECKPOINT_PAUSE * self.token_us * self.tokens
        } else {
            0.0
        };
        record_step(&mut self.times, &rank_costs, pause_us)
    }

    fn times(&self) -> &[StepTimes] {
        &self.times
    }

    fn host_load(&self, rank: usize) -> HostLoad {
        let is_affected = self.is_slowed && self.slowdown.is_some_and(|s| s.loads_host_of(rank));
        // Host loads are in thousandths of wall time.
        let busy = (self.node_load[rank / RANKS_PER_NODE] * 1000.0) as u16;
        HostLoad {
            steal: 0,
            cpu: busy,
            // Swapping shows as waiting for memory, and for the disk behind it.
            memory: if is_affected { 150 + busy } else { busy / 2 },
            io: if is_affected { 200 } else { 20 },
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
