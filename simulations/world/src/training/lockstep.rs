//! Even ranks with even noise, slowed down from one step to the next. Ranks cannot tell the exchange of gradients from
//! waiting for others, as with NCCL.

use berth_replica::stragglers::Cause;
use berth_types::{HostLoad, StepTimes};

use super::{Training, Trouble};
use crate::math::{exp, exponential, normal, unit};
use crate::rng::Dice;

/// Samples of a rank in each step.
const SAMPLES: f64 = 64.0;

/// The gang.
#[derive(Clone, Debug)]
pub struct Lockstep {
    dice: Dice,
    trouble: Option<Trouble>,
    step: u64,
    compute_us: f64,
    input_us: f64,
    network_us: f64,
    /// Deviation of the logarithm of a step's compute time.
    noise: f64,
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl Lockstep {
    /// A gang of so many ranks; the seed draws its pace.
    pub fn new(seed: u64, ranks: usize, trouble: Option<Trouble>) -> Self {
        let mut dice = Dice::new(seed, 1);
        let compute_us = 200_000.0 + 800_000.0 * unit(&mut dice);
        Self {
            trouble,
            step: 0,
            compute_us,
            input_us: compute_us * 0.1 * unit(&mut dice),
            network_us: compute_us * (0.05 + 0.25 * unit(&mut dice)),
            noise: 0.01 + 0.04 * unit(&mut dice),
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            dice,
        }
    }
}

impl Training for Lockstep {
    fn step(&mut self) -> u64 {
        let trouble = self.trouble.filter(|trouble| trouble.is_on(self.step));
        let whole = self.compute_us + self.input_us + self.network_us;
        let mut network_us = self.network_us;
        let mut own = Vec::with_capacity(self.times.len());
        for (rank, share) in self.shares.iter().enumerate() {
            let noise = exp(self.noise * normal(&mut self.dice));
            let mut compute = self.compute_us * noise;
            // Reads wait in line.
            let mut input = self.input_us * exponential(&mut self.dice);
            let mut samples = SAMPLES;
            if let Some(trouble) = trouble.filter(|t| t.rank.is_none_or(|of| of == rank)) {
                let more = whole * (trouble.factor - 1.0);
                match trouble.cause {
                    Cause::Compute | Cause::Host => compute += more,
                    Cause::Input => input += more,
                    Cause::Network => network_us = self.network_us + more,
                    Cause::Data => {
                        samples *= 1.0 + more / compute;
                        compute += more;
                    }
                }
            }
            own.push((compute * share, input * share, samples * share));
        }
        let last = own.iter().map(|(compute, input, _)| compute + input);
        let took = last.fold(0.0, f64::max) + network_us;
        for (times, (compute, input, samples)) in self.times.iter_mut().zip(own) {
            times.total_us += took as u64;
            times.compute_us += compute as u64;
            times.input_us += input as u64;
            times.network_us += (took - compute - input) as u64;
            times.samples += samples as u64;
        }
        self.step += 1;
        took as u64
    }

    fn times(&self) -> &[StepTimes] {
        &self.times
    }

    fn host(&self, rank: usize) -> HostLoad {
        let trouble = self.trouble.filter(|t| t.is_on(self.step));
        let hit = trouble.is_some_and(|t| t.cause == Cause::Host && t.rank == Some(rank));
        HostLoad {
            steal: if hit { 300 } else { 0 },
            ..HostLoad::default()
        }
    }

    fn share(&mut self, shares: &[f64]) {
        self.shares = shares.to_vec();
    }

    fn relocate(&mut self) {
        self.trouble = self.trouble.filter(|t| t.cause == Cause::Data);
    }
}
