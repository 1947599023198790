//! Uneven ranks and batches, hiccups, pauses, busy hosts, and trouble that comes and goes. Ranks know what moving their own
//! data takes, and wait for others outside of it.

use berth_replica::stragglers::Cause;
use berth_types::{HostLoad, StepTimes};

use super::{Training, Trouble};
use crate::math::{exponential, normal, unit};
use crate::rng::Dice;

/// Ranks on one node.
const PER_NODE: usize = 8;
/// Steps between two pauses, in which rank 0 saves.
const SAVE_EVERY: u64 = 250;

/// The gang.
#[derive(Clone, Debug)]
pub struct Ragged {
    dice: Dice,
    trouble: Option<Trouble>,
    step: u64,
    /// Time per token, and the mean number of them in a rank's part of a batch.
    token_us: f64,
    tokens: f64,
    input_us: f64,
    network_us: f64,
    /// How much parts of a batch differ, as a share of their mean.
    spread: f64,
    /// Chips differ for good.
    chips: Vec<f64>,
    /// What else runs on each node, as a share of the time: wanders.
    nodes: Vec<f64>,
    /// The trouble shows in so many of 1000 steps.
    shows: u32,
    hit: bool,
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl Ragged {
    /// A gang of so many ranks; the seed draws what it is like.
    pub fn new(seed: u64, ranks: usize, trouble: Option<Trouble>) -> Self {
        let mut dice = Dice::new(seed, 2);
        let chips = (0..ranks).map(|_| 1.0 + 0.03 * unit(&mut dice)).collect();
        let step_us = 50_000.0 * (1.0 + 4.0 * exponential(&mut dice));
        Self {
            trouble,
            step: 0,
            token_us: step_us / 4096.0,
            tokens: 4096.0,
            input_us: step_us * 0.1 * unit(&mut dice),
            network_us: step_us * 0.4 * unit(&mut dice),
            spread: 0.06 * unit(&mut dice),
            chips,
            nodes: vec![0.0; ranks.div_ceil(PER_NODE)],
            shows: 850 + 150 * u32::from(dice.chance(500)),
            hit: false,
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            dice,
        }
    }

    /// What a rank needs for this step: to compute, to read, to send; and its tokens.
    fn need(&mut self, rank: usize, longer: f64, trouble: Option<Trouble>) -> [f64; 4] {
        let share = self.shares[rank];
        let part = (1.0 + self.spread * (2.0 * unit(&mut self.dice) - 1.0)).max(0.1);
        let mut tokens = self.tokens * longer * part * share;
        let mut compute = tokens * self.token_us * self.chips[rank];
        compute *= 1.0 + self.nodes[rank / PER_NODE];
        let mut input = self.input_us * share * exponential(&mut self.dice).min(4.0);
        let mut network = self.network_us * (1.0 + 0.1 * unit(&mut self.dice));
        if self.dice.chance(2) {
            // A collection of garbage, a page fault, an interrupt storm.
            compute += self.token_us * self.tokens * exponential(&mut self.dice);
        }
        if let Some(trouble) = trouble {
            let more = self.token_us * self.tokens * (trouble.factor - 1.0) * longer;
            match trouble.cause {
                Cause::Compute | Cause::Host => compute += more * share,
                Cause::Input => input += more * share,
                Cause::Network => network += more,
                Cause::Data => {
                    tokens += self.tokens * (trouble.factor - 1.0) * longer * share;
                    compute += more * share;
                }
            }
        }
        [compute, input, network, tokens]
    }
}

impl Training for Ragged {
    fn step(&mut self) -> u64 {
        // Sequences of like length are batched together, so steps differ for all ranks alike.
        let longer = 0.8 + 0.4 * unit(&mut self.dice);
        for busy in &mut self.nodes {
            *busy = (0.9 * *busy + 0.004 * normal(&mut self.dice)).clamp(0.0, 0.1);
        }
        let trouble = self.trouble.filter(|trouble| trouble.is_on(self.step));
        self.hit = trouble.is_some() && self.dice.chance(self.shows);
        let needs: Vec<[f64; 4]> = (0..self.times.len())
            .map(|rank| {
                let of = |t: &Trouble| self.hit && t.rank.is_none_or(|of| of == rank);
                self.need(rank, longer, trouble.filter(of))
            })
            .collect();
        let slowest = needs.iter().map(|[c, i, n, _]| c + i + n);
        let mut took = slowest.fold(0.0, f64::max);
        if self.step % SAVE_EVERY == SAVE_EVERY - 1 {
            took += 20.0 * self.token_us * self.tokens;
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
        let trouble = self.trouble.filter(|_| self.hit);
        let hit = trouble.is_some_and(|t| t.cause == Cause::Host && t.rank == Some(rank));
        let busy = (self.nodes[rank / PER_NODE] * 1000.0) as u16;
        HostLoad {
            steal: 0,
            cpu: busy,
            // Swapping shows as waiting for memory, and for the disk behind it.
            memory: if hit { 150 + busy } else { busy / 2 },
            io: if hit { 200 } else { 20 },
        }
    }

    fn share(&mut self, shares: &[f64]) {
        self.shares = shares.to_vec();
    }

    fn relocate(&mut self) {
        self.trouble = self.trouble.filter(|t| t.cause == Cause::Data);
    }
}
