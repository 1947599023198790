//! Mixtures of experts: a router sends each token to the ranks that hold its experts, so parts of a batch are uneven and what
//! is popular drifts; the all-to-all exchanges take much of a step, and links have long tails. Batches grow as training goes on.
//!
//! That experts' loads differ, stay like those of the steps before, and are evened out by an auxiliary loss, is from Fedus et
//! al., "Switch Transformers", JMLR 23, 2022, and He et al., "FasterMoE", PPoPP 2022. How much of each is this file's choice.

use berth_replica::stragglers::Cause;
use berth_types::{HostLoad, StepTimes};

use super::{Training, Trouble};
use crate::math::{exp, exponential, normal, sqrt, unit};
use crate::rng::Dice;

/// Deviation of how popular a rank's experts are.
const POPULAR: f64 = 0.02;
/// How much of that is still so a step later.
const STAYS: f64 = 0.98;
/// Steps until batches are half as large again.
const GROWS: u64 = 5_000;
/// A link is held up in so many of 1000 steps of a rank.
const HELD_UP: u32 = 1;

/// The gang.
#[derive(Clone, Debug)]
pub struct Routed {
    dice: Dice,
    trouble: Option<Trouble>,
    step: u64,
    /// What a rank computes in a step whatever is sent to it, what it computes for its part of the tokens, and what it sends.
    dense_us: f64,
    experts_us: f64,
    input_us: f64,
    network_us: f64,
    /// How popular each rank's experts are, as the logarithm of their part of the tokens.
    popular: Vec<f64>,
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl Routed {
    /// A gang of so many ranks; the seed draws what it is like.
    pub fn new(seed: u64, ranks: usize, trouble: Option<Trouble>) -> Self {
        let mut dice = Dice::new(seed, 5);
        let step_us = 200_000.0 * (1.0 + 9.0 * unit(&mut dice));
        let experts = 0.2 + 0.3 * unit(&mut dice);
        Self {
            trouble,
            step: 0,
            dense_us: step_us * (1.0 - experts),
            experts_us: step_us * experts,
            input_us: step_us * 0.02,
            network_us: step_us * (0.2 + 0.3 * unit(&mut dice)),
            popular: vec![0.0; ranks],
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            dice,
        }
    }

    /// What a rank needs for this step: to compute, to read, to send; and its tokens.
    fn need(&mut self, rank: usize, grown: f64) -> [f64; 4] {
        let new = sqrt(1.0 - STAYS * STAYS) * POPULAR * normal(&mut self.dice);
        self.popular[rank] = STAYS * self.popular[rank] + new;
        let (share, part) = (self.shares[rank] * grown, exp(self.popular[rank]));
        let noise = exp(0.005 * normal(&mut self.dice));
        let compute = (self.dense_us + self.experts_us * part) * share * noise;
        let held_up = match self.dice.chance(HELD_UP) {
            true => self.network_us * exponential(&mut self.dice),
            false => 0.0,
        };
        let network = self.network_us * part * exp(0.05 * normal(&mut self.dice)) + held_up;
        let input = self.input_us * exponential(&mut self.dice).min(5.0);
        [compute, input, network, 1e5 * share * part]
    }
}

impl Training for Routed {
    fn step(&mut self) -> u64 {
        let grown = 1.0 + 0.5 * (self.step as f64 / GROWS as f64).min(1.0);
        let trouble = self.trouble.filter(|trouble| trouble.is_on(self.step));
        let whole = self.dense_us + self.experts_us + self.input_us + self.network_us;
        let mut took = 0.0_f64;
        let mut needs = Vec::with_capacity(self.times.len());
        for rank in 0..self.times.len() {
            let mut need = self.need(rank, grown);
            if let Some(trouble) = trouble.filter(|t| t.rank.is_none_or(|of| of == rank)) {
                let more = whole * grown * (trouble.factor - 1.0);
                match trouble.cause {
                    Cause::Compute | Cause::Host => need[0] += more * self.shares[rank],
                    Cause::Input => need[1] += more,
                    Cause::Network => need[2] += more,
                    Cause::Data => {
                        need[0] += more * self.shares[rank];
                        need[3] *= 1.0 + more / (self.dense_us + self.experts_us) / grown;
                    }
                }
            }
            took = took.max(need[0] + need[1] + need[2]);
            needs.push(need);
        }
        for (times, [compute, input, network, tokens]) in self.times.iter_mut().zip(needs) {
            times.total_us += took as u64;
            times.compute_us += compute as u64;
            times.input_us += input as u64;
            times.network_us += network as u64;
            times.samples += tokens as u64;
        }
        self.step += 1;
        took as u64
    }

    fn times(&self) -> &[StepTimes] {
        &self.times
    }

    fn host(&self, rank: usize) -> HostLoad {
        let now = self.step.saturating_sub(1);
        let trouble = self.trouble.filter(|trouble| trouble.is_on(now));
        let hit = trouble.is_some_and(|t| t.cause == Cause::Host && t.rank == Some(rank));
        HostLoad {
            // Other machines on the same hardware take the CPUs away.
            steal: if hit { 200 } else { 3 },
            cpu: if hit { 60 } else { 10 },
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
