//! A training model with identical ranks, identical noise and abrupt slowdowns. As with NCCL, ranks cannot distinguish
//! exchanging gradients from waiting for others.

use berth_replica::stragglers::SlowdownCause;
use berth_types::{HostLoad, StepTimes};

use super::{InjectedSlowdown, TrainingModel};
use crate::math::{exp, exponential, normal, uniform};
use crate::rng::SimRng;

/// Samples that each rank processes per step.
const SAMPLES_PER_STEP: f64 = 64.0;
/// Thousandths of CPU time that a contended host loses to other guests.
const CONTENDED_STEAL: u16 = 300;

#[derive(Clone, Debug)]
pub struct LockstepGang {
    rng: SimRng,
    slowdown: Option<InjectedSlowdown>,
    step: u64,
    compute_us: f64,
    input_us: f64,
    network_us: f64,
    /// Standard deviation of the logarithm of a step's compute time.
    noise: f64,
    /// Each rank's share of a batch, where 1.0 is an equal share.
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl LockstepGang {
    /// Creates a gang whose step times are drawn from `seed`: 0.2 to 1 s of compute with 1 to 5 % noise, plus up to
    /// 10 % for input and 5 to 30 % for the network.
    pub fn new(seed: u64, ranks: usize, slowdown: Option<InjectedSlowdown>) -> Self {
        let mut rng = SimRng::new(seed, 1);
        let compute_us = 200_000.0 + 800_000.0 * uniform(&mut rng);
        Self {
            slowdown,
            step: 0,
            compute_us,
            input_us: compute_us * 0.1 * uniform(&mut rng),
            network_us: compute_us * (0.05 + 0.25 * uniform(&mut rng)),
            noise: 0.01 + 0.04 * uniform(&mut rng),
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            rng,
        }
    }
}

impl TrainingModel for LockstepGang {
    fn step(&mut self) -> u64 {
        let slowdown = self.slowdown.filter(|slowdown| slowdown.affects(self.step));
        let base_us = self.compute_us + self.input_us + self.network_us;
        let mut network_us = self.network_us;
        let mut rank_costs = Vec::with_capacity(self.times.len());
        for (rank, share) in self.shares.iter().enumerate() {
            let noise = exp(self.noise * normal(&mut self.rng));
            let mut compute = self.compute_us * noise;
            // Reads queue up, so input time is exponential.
            let mut input = self.input_us * exponential(&mut self.rng);
            let mut samples = SAMPLES_PER_STEP;
            if let Some(slowdown) = slowdown
                && slowdown.affects_rank(rank)
            {
                let extra_us = base_us * (slowdown.factor - 1.0);
                match slowdown.cause {
                    SlowdownCause::Compute | SlowdownCause::Host => compute += extra_us,
                    SlowdownCause::Input => input += extra_us,
                    SlowdownCause::Network => network_us = self.network_us + extra_us,
                    SlowdownCause::Data => {
                        // The rank has more samples to process, at its usual speed.
                        samples *= 1.0 + extra_us / compute;
                        compute += extra_us;
                    }
                }
            }
            rank_costs.push((compute * share, input * share, samples * share));
        }

        // Every rank waits for the slowest, and counts that wait as network time.
        let busy_us = rank_costs.iter().map(|(compute, input, _)| compute + input);
        let duration_us = busy_us.fold(0.0, f64::max) + network_us;
        for (times, (compute, input, samples)) in self.times.iter_mut().zip(rank_costs) {
            times.total_us += duration_us as u64;
            times.compute_us += compute as u64;
            times.input_us += input as u64;
            times.network_us += (duration_us - compute - input) as u64;
            times.samples += samples as u64;
        }
        self.step += 1;
        duration_us as u64
    }

    fn times(&self) -> &[StepTimes] {
        &self.times
    }

    fn host_load(&self, rank: usize) -> HostLoad {
        let is_affected = self
            .slowdown
            .is_some_and(|slowdown| slowdown.affects(self.step) && slowdown.loads_host_of(rank));
        HostLoad {
            steal: if is_affected { CONTENDED_STEAL } else { 0 },
            ..HostLoad::default()
        }
    }

    fn set_shares(&mut self, shares: &[f64]) {
        self.shares = shares.to_vec();
    }

    fn relocate(&mut self) {
        // Uneven data moves with the rank.
        self.slowdown = self.slowdown.filter(|s| s.cause == SlowdownCause::Data);
    }
}
