//! Stages of a pipeline, each with several replicas, on sequences of uneven length. The ranks' runtimes collect their garbage
//! each at its own moment, and what congests a link or a host comes in gusts.
//!
//! What is uneven here was found to be so in production: stages and sequence lengths, and pauses for garbage (Lin et al.,
//! "Understanding stragglers in large model training using what-if analysis", OSDI 2025); contended hosts, degraded GPUs and
//! congested links that change as they last (Wu et al., "Falcon", arXiv 2410.12588). How much of each is this file's choice.

use berth_replica::stragglers::Cause;
use berth_types::{HostLoad, StepTimes};

use super::{Training, Trouble};
use crate::math::{exp, normal, unit};
use crate::rng::Dice;

/// Ranks that hold copies of the same stage.
const REPLICAS: usize = 16;
/// Sequences that a replica works on in one step.
const SEQUENCES: u32 = 32;
/// Deviation of the logarithm of a sequence's length, and what the mean square of the lengths is over their mean then.
const LENGTHS: f64 = 0.4;
const MEAN_SQUARE: f64 = 1.271;
/// How long a collection of garbage takes.
const GARBAGE_US: f64 = 150_000.0;
/// Host load that tells of nothing.
const QUIET: u16 = 15;

/// The gang.
#[derive(Clone, Debug)]
pub struct Staged {
    dice: Dice,
    trouble: Option<Trouble>,
    step: u64,
    /// What a step of an even stage takes, and what of it grows with the square of the sequences' lengths.
    step_us: f64,
    attention: f64,
    /// Stages cannot be cut evenly.
    stages: Vec<f64>,
    input_us: f64,
    network_us: f64,
    /// Steps between two collections of a rank, and when each has its next one.
    garbage_every: u64,
    garbage_at: Vec<u64>,
    /// How strong the trouble is now, as a share of itself.
    gust: f64,
    shares: Vec<f64>,
    times: Vec<StepTimes>,
}

impl Staged {
    /// A gang of so many ranks; the seed draws what it is like.
    pub fn new(seed: u64, ranks: usize, trouble: Option<Trouble>) -> Self {
        let mut dice = Dice::new(seed, 4);
        let step_us = 1_000_000.0 * exp(0.7 * normal(&mut dice));
        let garbage_every = dice.between(200, 1_000);
        let last = ranks.div_ceil(REPLICAS) - 1;
        Self {
            trouble,
            step: 0,
            step_us,
            attention: 0.1 + 0.2 * unit(&mut dice),
            // The last one has the vocabulary as well.
            stages: (0..=last)
                .map(|stage| {
                    1.0 + 0.02 * normal(&mut dice) + if stage == last { 0.08 } else { 0.0 }
                })
                .collect(),
            input_us: step_us * 0.03 * unit(&mut dice),
            network_us: step_us * (0.05 + 0.2 * unit(&mut dice)),
            garbage_every,
            garbage_at: (0..ranks).map(|_| dice.between(0, garbage_every)).collect(),
            gust: 1.0,
            shares: vec![1.0; ranks],
            times: vec![StepTimes::default(); ranks],
            dice,
        }
    }

    /// What attention takes a replica, as a share of the usual: it grows with the squares of the lengths, while sequences are
    /// packed until each replica has its number of tokens.
    fn squares(&mut self) -> f64 {
        let (mut tokens, mut squares) = (0.0, 0.0);
        for _ in 0..SEQUENCES {
            let length = exp(LENGTHS * normal(&mut self.dice));
            tokens += length;
            squares += length * length;
        }
        squares / tokens / MEAN_SQUARE
    }

    /// What the trouble adds to a step, in microseconds.
    fn extra_us(&self, trouble: &Trouble) -> f64 {
        let whole = self.step_us + self.input_us + self.network_us;
        whole * (trouble.factor - 1.0) * self.gust
    }
}

impl Training for Staged {
    fn step(&mut self) -> u64 {
        let trouble = self.trouble.filter(|trouble| trouble.is_on(self.step));
        self.gust =
            (self.gust + 0.3 * (1.0 - self.gust) + 0.1 * normal(&mut self.dice)).clamp(0.6, 1.6);
        let squares: Vec<f64> = (0..REPLICAS).map(|_| self.squares()).collect();
        let mut took = 0.0_f64;
        let mut own = Vec::with_capacity(self.times.len());
        for rank in 0..self.times.len() {
            let (mut tokens, share) = (1.0, self.shares[rank]);
            let work = 1.0 - self.attention + self.attention * squares[rank % REPLICAS];
            let noise = exp(0.01 * normal(&mut self.dice));
            let mut compute = self.step_us * self.stages[rank / REPLICAS] * work * noise;
            let mut input = self.input_us * (0.5 + unit(&mut self.dice));
            let mut network = self.network_us * exp(0.1 * normal(&mut self.dice));
            if let Some(trouble) = trouble.filter(|t| t.rank.is_none_or(|of| of == rank)) {
                let more = self.extra_us(&trouble);
                match trouble.cause {
                    Cause::Compute | Cause::Host => compute += more,
                    Cause::Input => input += more,
                    Cause::Network => network += more,
                    Cause::Data => {
                        tokens += more / self.step_us;
                        compute += more;
                    }
                }
            }
            (compute, input, tokens) = (compute * share, input * share, tokens * share);
            if self.garbage_at[rank] == self.step {
                self.garbage_at[rank] += self.garbage_every;
                compute += GARBAGE_US;
            }
            took = took.max(compute + input + network);
            own.push([compute, input, network, tokens * 1e5]);
        }
        for (times, [compute, input, network, tokens]) in self.times.iter_mut().zip(own) {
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
            // Others compute there, and its tasks wait for a CPU.
            cpu: QUIET + if hit { (250.0 * self.gust) as u16 } else { 0 },
            io: QUIET,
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
