//! Policy gradients with parameter-based exploration (Sehnke et al., 2010). A stretch of the load is played twice, with opposite noise
//! on the weights, so that its own chance cancels out. Noise on single decisions misleads here: replicas follow every outlier of a band.
//!
//! The reward is replica time, starts, and misses at the price that the budget puts on them.

use std::ops::Range;

use super::compare::{learned, with_margin};
use super::load::Load;
use super::{Learned, Outcome, run};
use crate::forecast::LEAST_MINUTES;
use crate::network::{Network, WEIGHTS};
use crate::random::Random;
use crate::scaler::{Margin, Scaler};
use crate::{DAY, MINUTE, TICK_S};

/// A start costs so many seconds of a replica beside its loading, and so many more while no job wants the GPU.
const START_S: (f64, f64) = (360.0, 360.0);
/// Standard deviation of the noise on each weight.
pub const NOISE: f32 = 0.025;
/// To both sides of the margin, for the price of a miss.
const STEP: f64 = 0.4;
/// Ticks of an episode, and those before it that do not count.
const EPISODE: usize = DAY / 6 * MINUTE;
const SETTLING: usize = 30 * MINUTE;
/// Of a service's own learning: steps, episodes in each, and their size.
const OWN: (usize, usize, f32) = (100, 48, 0.004);
/// Own weights must save at least this share.
const LEAST_GAIN: f64 = 0.005;

/// Hours that an outcome has cost, with its starts.
pub fn cost(load: &Load, outcome: &Outcome) -> f64 {
    outcome.replica_hours + outcome.starts as f64 * start_s(load) / 3_600.0
}

fn start_s(load: &Load) -> f64 {
    START_S.0 + (1.0 - load.worth) * START_S.1
}

/// Ticks of a load to learn from, with what the budget means for the present weights.
#[derive(Clone, Debug)]
pub struct Lesson<'l> {
    load: &'l Load,
    ticks: Range<usize>,
    margin: f64,
    /// Replicas in a mean tick, with their starts.
    usual: f64,
    /// Ticks of a replica that a missed request costs.
    price: f64,
}

/// Two episodes.
#[derive(Clone, Debug)]
pub struct Pair {
    /// What was added to the weights in the one, and taken from them in the other.
    pub noise: Vec<f32>,
    /// By how much the first was cheaper, as a share of what is usual.
    pub advantage: f32,
}

/// Of the reward, by the weights.
pub fn gradient(pairs: &[Pair]) -> Vec<f32> {
    let mut sums = vec![0.0; WEIGHTS];
    for Pair { noise, advantage } in pairs {
        let times = advantage / (2.0 * NOISE * NOISE * pairs.len() as f32);
        (sums.iter_mut().zip(noise)).for_each(|(sum, noise)| *sum += times * noise);
    }
    sums
}

impl<'l> Lesson<'l> {
    /// `None` if there is no forecast in these ticks.
    pub fn new(load: &'l Load, network: &Network, ticks: Range<usize>) -> Option<Self> {
        let ticks = ticks.start.max((LEAST_MINUTES + 1) * MINUTE)..ticks.end;
        let mut lesson = (ticks.len() >= DAY * MINUTE).then_some(Self {
            load,
            ticks,
            margin: 0.0,
            usual: 0.0,
            price: 0.0,
        })?;
        lesson.margin = learned(load, network, &lesson.ticks).0;
        lesson.review(network);
        Some(lesson)
    }

    /// Corrects margin and price for other weights. Answers with what they cost within the budget.
    pub fn review(&mut self, network: &Network) -> f64 {
        let (load, ticks, budget) = (self.load, &self.ticks, self.load.terms.budget);
        let [less, more] =
            [-STEP, STEP].map(|step| with_margin(load, network, self.margin + step, ticks));
        let [high, low] = [less, more].map(|outcome| (outcome.missed / budget).max(0.01).ln());
        // How far from the one to the other the budget lies.
        let share = (high / (high - low).max(0.05)).clamp(-1.0, 2.0);
        let [less, more] = [less, more].map(|outcome| cost(load, &outcome));
        let (hours, in_ticks) = (less + share * (more - less), 3_600.0 / TICK_S as f64);
        let requests: f32 = load.requests[ticks.clone()].iter().sum();
        let spared = (high - low).max(0.05) * budget * f64::from(requests);
        self.margin += STEP * (2.0 * share - 1.0);
        self.price = in_ticks * (more - less).max(0.0) / spared.max(f64::MIN_POSITIVE);
        self.usual = (in_ticks * hours / ticks.len() as f64).max(0.01);
        hours
    }

    /// Plays one pair of episodes.
    pub fn play(&self, network: &Network, random: &mut Random) -> Pair {
        let load = self.load;
        let from = self.ticks.start + random.index(self.ticks.len() - EPISODE - SETTLING);
        let judged = from + SETTLING..from + SETTLING + EPISODE;
        let requests: f32 = load.requests[judged.clone()].iter().sum();
        let noise = Vec::from_iter((0..WEIGHTS).map(|_| NOISE * random.normal() as f32));
        let [more, less] = [1.0, -1.0].map(|sign| {
            let mut tried = network.clone();
            (tried.0.iter_mut().zip(&noise)).for_each(|(weight, noise)| *weight += sign * noise);
            let mut scaler = Scaler::default();
            (scaler.margin, scaler.is_fixed) = (Margin(self.margin), true);
            let outcome = run(
                load,
                &mut Learned(Some(&tried), scaler),
                from,
                judged.clone(),
            );
            let misses = self.price * outcome.missed * f64::from(requests);
            cost(load, &outcome) * 3_600.0 / TICK_S as f64 + misses
        });
        Pair {
            noise,
            advantage: ((less - more) / self.usual / EPISODE as f64) as f32,
        }
    }
}

/// Adam (Kingma and Ba, 2015), upwards.
#[derive(Clone, Debug, Default)]
pub struct Adam {
    moments: Vec<(f32, f32)>,
    steps: i32,
}

impl Adam {
    /// One step of this size.
    pub fn step(&mut self, network: &mut Network, gradient: &[f32], size: f32) {
        self.moments.resize(gradient.len(), (0.0, 0.0));
        self.steps += 1;
        let unbiased = |moment: f32, kept: f32| moment / (1.0 - kept.powi(self.steps));
        for ((weight, moments), pull) in network.0.iter_mut().zip(&mut self.moments).zip(gradient) {
            *moments = (
                0.9 * moments.0 + 0.1 * pull,
                0.99 * moments.1 + 0.01 * pull * pull,
            );
            *weight += size * unbiased(moments.0, 0.9) / (unbiased(moments.1, 0.99).sqrt() + 1e-9);
        }
    }
}

/// Weights of one service, and their test.
#[derive(Clone, Debug)]
pub struct Own {
    /// The weights.
    pub network: Network,
    /// What they cost on the newest quarter, over what the present ones do at the same misses.
    pub ratio: f64,
}

impl Own {
    /// True if they are to replace the present ones.
    pub fn wins(&self) -> bool {
        self.ratio <= 1.0 - LEAST_GAIN
    }
}

fn trained(load: &Load, present: &Network, ticks: Range<usize>, seed: u64) -> Option<Network> {
    let mut lesson = Lesson::new(load, present, ticks)?;
    let (mut network, mut adam) = (present.clone(), Adam::default());
    let (mut random, (steps, episodes, size)) = (Random::new(seed, 3), OWN);
    for step in 1..=steps {
        let pairs = Vec::from_iter((0..episodes).map(|_| lesson.play(&network, &mut random)));
        let gradient = gradient(&pairs);
        adam.step(
            &mut network,
            &gradient,
            size * (1.1 - step as f32 / steps as f32),
        );
        if step.is_multiple_of(10) {
            lesson.review(&network);
        }
    }
    Some(network)
}

/// Trains on the older three quarters of a service's past, and tests on the newest. `None` if that is too short.
///
/// A service without weights of its own goes by the forecast alone, so that is what the new weights have to beat. They start from
/// `shipped` then.
pub fn own(
    load: &Load,
    (present, shipped): (Option<&Network>, &Network),
    past: Range<usize>,
    seed: u64,
) -> Option<Own> {
    let tested = past.start + past.len() * 3 / 4..past.end;
    let network = trained(
        load,
        present.unwrap_or(shipped),
        past.start..tested.start,
        seed,
    )?;
    let present = present.cloned().unwrap_or_else(Network::zeros);
    let [before, after] = [&present, &network].map(|one| learned(load, one, &tested).1);
    let ratio = match after.missed > before.missed.max(load.terms.budget) {
        true => f64::INFINITY,
        false => cost(load, &after) / cost(load, &before).max(f64::MIN_POSITIVE),
    };
    Some(Own { network, ratio })
}
