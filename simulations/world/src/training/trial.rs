//! One gang watched, and cured, from start to end; and the score of many.

use std::ops::AddAssign;

use berth_replica::stragglers::{Cause, Change, Cure, Gang, Offer, Thresholds};

use super::lockstep::Lockstep;
use super::moe::Routed;
use super::pipeline::Staged;
use super::ragged::Ragged;
use super::{Training, Trouble};
use crate::math::{exponential, unit};
use crate::rng::Dice;

/// Ranks of each gang.
pub const RANKS: usize = 64;
/// An alarm that comes later than this after the trouble counts as missed.
pub const IN_TIME_STEPS: u64 = 10;
/// Steps of a gang that is watched for alarms; trouble begins in its middle third.
const STEPS: u64 = 450;
/// Steps between two checkpoints of a gang that may be cured.
const CHECKPOINT_STEPS: u64 = 500;
/// What a restart takes beside the steps that are done again.
const RESTART_US: u64 = 60_000_000;
/// What new shares cost: the steps until every rank has them are as slow as those before.
const REBALANCE_STEPS: u64 = 5;

/// Gangs of one kind, by seed.
#[derive(Clone, Copy, Debug)]
pub struct Trials {
    make: fn(u64, Option<Trouble>) -> Box<dyn Training>,
    /// Trouble of a rank, trouble of all.
    causes: (&'static [Cause], &'static [Cause]),
    /// Least factor, and the mean of what comes on top.
    factors: (f64, f64),
}

/// What came of many gangs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Score {
    /// Gangs with trouble.
    pub troubled: u32,
    /// Troubles found within [`IN_TIME_STEPS`].
    pub found: u32,
    /// Steps that those took, all together.
    pub steps: u64,
    /// Of them with the right cause.
    pub explained: u32,
    /// Alarms about what was in no trouble.
    pub false_alarms: u32,
    /// Alarms in all.
    pub alarms: u32,
}

/// What cures were worth, in seconds over many gangs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Worth {
    /// What trouble cost gangs that were left alone.
    pub lost_s: f64,
    /// What of that was won back, prices paid.
    pub won_s: f64,
}

impl AddAssign for Score {
    fn add_assign(&mut self, more: Self) {
        self.troubled += more.troubled;
        self.found += more.found;
        self.steps += more.steps;
        self.explained += more.explained;
        self.false_alarms += more.false_alarms;
        self.alarms += more.alarms;
    }
}

impl AddAssign for Worth {
    fn add_assign(&mut self, more: Self) {
        self.lost_s += more.lost_s;
        self.won_s += more.won_s;
    }
}

impl Trials {
    /// The gangs that thresholds were set on.
    pub fn fitting() -> Self {
        Self {
            make: |seed, trouble| Box::new(Lockstep::new(seed, RANKS, trouble)),
            causes: (
                &[Cause::Compute, Cause::Input, Cause::Host, Cause::Data],
                &[Cause::Network, Cause::Input],
            ),
            factors: (1.2, 0.5),
        }
    }

    /// The gangs that figures come from.
    pub fn scoring() -> Self {
        Self {
            make: |seed, trouble| Box::new(Ragged::new(seed, RANKS, trouble)),
            causes: (&Cause::ALL, &[Cause::Network, Cause::Input]),
            factors: (1.25, 0.6),
        }
    }

    /// Gangs with heavier stages, which thresholds were not made with; the rule for them was.
    pub fn staged() -> Self {
        Self {
            make: |seed, trouble| Box::new(Staged::new(seed, RANKS, trouble)),
            ..Self::scoring()
        }
    }

    /// Gangs that neither thresholds nor rules were made with.
    pub fn routed() -> Self {
        Self {
            make: |seed, trouble| Box::new(Routed::new(seed, RANKS, trouble)),
            ..Self::scoring()
        }
    }

    /// Trouble in one of three gangs out of four that is a rank's, in the fourth that is the whole job's.
    fn trouble(&self, dice: &mut Dice, from: u64, until: u64) -> Trouble {
        let of_rank = dice.chance(750);
        let causes = if of_rank {
            self.causes.0
        } else {
            self.causes.1
        };
        Trouble {
            rank: of_rank.then(|| dice.index(RANKS)),
            cause: causes[dice.index(causes.len())],
            from,
            until,
            factor: self.factors.0 + self.factors.1 * exponential(dice),
        }
    }

    /// Watches one gang for each seed.
    pub fn score(&self, seeds: std::ops::Range<u64>, thresholds: Thresholds) -> Score {
        let mut score = Score::default();
        for seed in seeds {
            let mut dice = Dice::new(seed, 0);
            let from = dice.between(STEPS / 3, STEPS * 2 / 3);
            let trouble = self.trouble(&mut dice, from, STEPS);
            let mut training = (self.make)(seed, Some(trouble));
            let mut gang = Gang::new(RANKS, thresholds);
            score.troubled += 1;
            let mut found = false;
            for step in 1..=STEPS {
                training.step();
                for change in watch(&mut gang, training.as_ref(), step) {
                    let Change::Slow(slow) = change else { continue };
                    score.alarms += 1;
                    let after = step.checked_sub(from).filter(|_| slow.rank == trouble.rank);
                    let Some(after) = after else {
                        score.false_alarms += 1;
                        continue;
                    };
                    if after <= IN_TIME_STEPS && !found {
                        found = true;
                        score.found += 1;
                        score.steps += after;
                        score.explained += u32::from(slow.cause == trouble.cause);
                    }
                }
            }
        }
        score
    }

    /// Alarms of gangs without trouble, in so many hours of each.
    pub fn clean(&self, seeds: std::ops::Range<u64>, hours: u64, thresholds: Thresholds) -> u32 {
        let mut alarms = 0;
        for seed in seeds {
            let mut training = (self.make)(seed, None);
            let mut gang = Gang::new(RANKS, thresholds);
            let (mut us, mut step) = (0, 0);
            while us < hours * 3_600_000_000 {
                us += training.step();
                step += 1;
                let changes = watch(&mut gang, training.as_ref(), step);
                let slow = |change: &&Change| matches!(change, Change::Slow(_));
                alarms += changes.iter().filter(slow).count() as u32;
            }
        }
        alarms
    }

    /// Trains gangs for `steps` steps each, with trouble from early on: for good in three of four, for a while in the
    /// fourth. Compares those that are left alone and those that are cured with those that have none.
    pub fn cure(&self, seeds: std::ops::Range<u64>, steps: u64, thresholds: Thresholds) -> Worth {
        let mut worth = Worth::default();
        for seed in seeds {
            let mut dice = Dice::new(seed, 3);
            let from = dice.between(100, steps / 4);
            let passes = dice.chance(250);
            let lasts = (steps as f64 * 0.1 * unit(&mut dice)) as u64;
            let until = if passes { from + lasts } else { steps };
            let trouble = self.trouble(&mut dice, from, until);
            let alone = |trouble| {
                let mut training = (self.make)(seed, trouble);
                (0..steps).map(|_| training.step()).sum::<u64>()
            };
            let (none, left) = (alone(None), alone(Some(trouble)));
            let cured = train_with_cures((self.make)(seed, Some(trouble)), steps, thresholds);
            let seconds = |us: u64, than: u64| (us as f64 - than as f64) / 1e6;
            worth.lost_s += seconds(left, none);
            worth.won_s += seconds(left, cured);
        }
        worth
    }
}

/// What the leader does once a look's reports are in.
fn watch(gang: &mut Gang, training: &dyn Training, step: u64) -> Vec<Change> {
    for (rank, times) in training.times().iter().enumerate() {
        gang.report(rank, step, *times);
    }
    gang.look(|rank| Some(training.host(rank)))
}

/// Time that the steps take, cures and their prices included.
fn train_with_cures(mut training: Box<dyn Training>, steps: u64, thresholds: Thresholds) -> u64 {
    let mut gang = Gang::new(RANKS, thresholds);
    let (mut total_us, mut since_checkpoint_us) = (0, 0);
    let mut coming: Option<(u64, Vec<f64>)> = None;
    for step in 1..=steps {
        let took_us = training.step();
        total_us += took_us;
        since_checkpoint_us += took_us;
        if step % CHECKPOINT_STEPS == 0 {
            since_checkpoint_us = 0;
        }
        if let Some((_, shares)) = coming.take_if(|(from, _)| *from <= step) {
            training.share(&shares);
            gang.set_shares(&shares);
        }
        watch(&mut gang, training.as_ref(), step);
        let restart_ms = (since_checkpoint_us + RESTART_US) / 1000;
        let rebalance = gang.better_shares().filter(|_| coming.is_none());
        let offers = [
            rebalance.is_some().then_some(Offer {
                cure: Cure::Rebalance,
                price_ms: took_us * REBALANCE_STEPS / 1000,
            }),
            Some(Offer {
                cure: Cure::Move,
                price_ms: restart_ms,
            }),
            Some(Offer {
                cure: Cure::Restart,
                price_ms: restart_ms,
            }),
        ];
        let offers: Vec<Offer> = offers.into_iter().flatten().collect();
        match gang.advise(&offers).map(|offer| offer.cure) {
            Some(Cure::Rebalance) => coming = rebalance.map(|s| (step + REBALANCE_STEPS, s)),
            Some(Cure::Move | Cure::Restart) => {
                // The steps since the checkpoint are done again, at the pace that they had.
                total_us += since_checkpoint_us + RESTART_US;
                training.relocate();
                gang = Gang::new(RANKS, thresholds);
                training.share(&vec![1.0; RANKS]);
                coming = None;
            }
            None => {}
        }
    }
    total_us
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Few gangs; `berth-sim stragglers` watches many.
    #[test]
    fn slow_ranks_are_found_in_time_and_explained() {
        for trials in [Trials::scoring(), Trials::staged()] {
            let score = trials.score(1_000..1_030, Thresholds::default());
            assert!(score.found * 10 >= score.troubled * 9, "{score:?}");
            assert!(score.explained * 10 >= score.found * 9, "{score:?}");
            assert!(score.false_alarms * 20 <= score.alarms, "{score:?}");
        }
    }
}
