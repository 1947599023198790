//! A mixture-of-experts training model. A router sends each token to the ranks that hold its experts, so load is uneven
//! and drifts. All-to-all exchanges take much of a step, link latency has a long tail, and batches grow during
//! training.
//!
//! That expert loads differ, persist across steps and are evened out by an auxiliary loss is from Fedus et al., "Switch
//! Transformers", JMLR 23, 2022, and He et al., "FasterMoE", PPoPP 2022. The magnitudes are assumptions.

use berth_replica::stragglers::SlowdownCause;
use berth_types::{HostLoad, StepTimes};

use super::{InjectedSlowdown, RankCost, TrainingModel, record_step};
use crate::math::{exp, exponential, normal, sqrt, uniform};
use crate::rng::SimRng;

const RNG_STREAM: u64 = 5;
/// A rank's tokens per step at an even load, before batches grow.
const TOKENS_PER_STEP: f64 = 1e5;
/// Standard deviation of the popularity of a rank's experts.
const POPULARITY_SIGMA: f64 = 0.02;
/// Correlation of popularity between consecutive steps.
const AUTOCORRELATION: f64 = 0.98;
/// Steps until batches have grown by 50 %.
const BATCH_GROWTH_STEPS: u64 = 5_000;
/// Probability that a rank's link stalls in a step.
const LINK_STALL_PER_MILLE: u32 = 1;

#[derive(Clone, Debug)]
pub struct MoeGang {
    rng: SimRng,
    slowdown: Option<InjectedSlowdown>,
    step: u64,
    /// Compute time per step that does not depend on routing.
    dense_us: f64,
    /// Compute time per step for an even share of the tokens.
    experts_us: f64,
    input_us: f64,
    network_us: f64,
    /// The logarithm of each rank's relative share of the tokens.
    popularity: Vec<f64>,
    /// Each rank's share of the batch, where 1.0 is an equal share.
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl MoeGang {
    /// Creates a gang whose characteristics are drawn from `seed`.
    pub fn new(seed: u64, ranks: usize, slowdown: Option<InjectedSlowdown>) -> Self {
        let mut rng = SimRng::new(seed, RNG_STREAM);
        let step_us = 200_000.0 * (1.0 + 9.0 * uniform(&mut rng));
        let expert_fraction = 0.2 + 0.3 * uniform(&mut rng);
        Self {
            slowdown,
            step: 0,
            dense_us: step_us * (1.0 - expert_fraction),
            experts_us: step_us * expert_fraction,
            input_us: step_us * 0.02,
            network_us: step_us * (0.2 + 0.3 * uniform(&mut rng)),
            popularity: vec![0.0; ranks],
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            rng,
        }
    }

    fn draw_cost(&mut self, rank: usize, batch_scale: f64) -> RankCost {
        // Popularity follows an AR(1) process. This scaling keeps its standard deviation at `POPULARITY_SIGMA`.
        let innovation = sqrt(1.0 - AUTOCORRELATION * AUTOCORRELATION)
            * POPULARITY_SIGMA
            * normal(&mut self.rng);
        self.popularity[rank] = AUTOCORRELATION * self.popularity[rank] + innovation;
        let share = self.shares[rank] * batch_scale;
        let load = exp(self.popularity[rank]);
        let noise = exp(0.005 * normal(&mut self.rng));
        let stall_us = if self.rng.chance(LINK_STALL_PER_MILLE) {
            self.network_us * exponential(&mut self.rng)
        } else {
            0.0
        };
        RankCost {
            compute_us: (self.dense_us + self.experts_us * load) * share * noise,
            network_us: self.network_us * load * exp(0.05 * normal(&mut self.rng)) + stall_us,
            input_us: self.input_us * exponential(&mut self.rng).min(5.0),
            tokens: TOKENS_PER_STEP * share * load,
        }
    }
}

impl TrainingModel for MoeGang {
    fn step(&mut self) -> u64 {
        let batch_scale = 1.0 + 0.5 * (self.step as f64 / BATCH_GROWTH_STEPS as f64).min(1.0);
        let slowdown = self.slowdown.filter(|slowdown| slowdown.affects(self.step));
        let compute_us = self.dense_us + self.experts_us;
        let base_us = compute_us + self.input_us + self.network_us;
        let mut rank_costs = Vec::with_capacity(self.times.len());
        for rank in 0..self.times.len() {
            let mut cost = self.draw_cost(rank, batch_scale);
            if let Some(slowdown) = slowdown
                && slowdown.affects_rank(rank)
            {
                let extra_us = base_us * batch_scale * (slowdown.factor - 1.0);
                match slowdown.cause {
                    SlowdownCause::Compute | SlowdownCause::Host => {
                        cost.compute_us += extra_us * self.shares[rank];
                    }
                    SlowdownCause::Input => cost.input_us += extra_us,
                    SlowdownCause::Network => cost.network_us += extra_us,
                    SlowdownCause::Data => {
                        // The rank is slow because it has more tokens, so they grow in step with its compute time.
                        cost.compute_us += extra_us * self.shares[rank];
                        cost.tokens *= 1.0 + extra_us / compute_us / batch_scale;
                    }
                }
            }
            rank_costs.push(cost);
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
        let is_affected = slowdown.is_some_and(|slowdown| slowdown.loads_host_of(rank));
        HostLoad {
            // Other virtual machines on the same hardware steal CPU time. Loads are in thousandths of wall time.
            steal: if is_affected { 200 } else { 3 },
            cpu: if is_affected { 60 } else { 10 },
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
