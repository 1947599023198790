//! One attempt's ranks, and the looks that compare them.

use berth_types::{HostLoad, StepTimes};

use super::baseline::{Recent, UsualPace, deviation, lower_third, median};
use super::cause::taken;
use super::cusum::Thresholds;
use super::evidence::{Change, Sight, Slow, Suspicion};
use super::mitigation::{Offer, choose};
use super::step_cost::{Need, Stride, without_waiting};

/// Looks before the whole job is compared with itself: what a step takes at first says little.
const USUAL_LOOKS: usize = 16;
/// A job that is slower for so many looks will not be as before: that is its usual pace now.
const NEW_USUAL_LOOKS: u32 = 500;
/// One rank in so many may be slow from the start on. What more of them have in common is how the job is cut.
const SLOW_RANKS: usize = 8;
/// How fast the usual of a rank follows what is seen of it.
const FOLLOWS: f64 = 0.05;
/// No rank gets less than this part of an equal share.
const LEAST_SHARE: f64 = 0.1;
/// Shares that differ by less than this part are as good.
const SAME_SHARE: f64 = 0.05;

/// The ranks of one attempt.
#[derive(Clone, Debug)]
pub struct Gang {
    thresholds: Thresholds,
    ranks: Vec<Rank>,
    /// Ranks that have reported.
    reporting: usize,
    /// Those of them with steps that no look has seen.
    fresh: usize,
    /// How much single looks at a rank differ: a standard deviation, as a part of what is usual.
    noise: Recent,
    usual: UsualPace,
    whole: Suspicion,
    /// Time that slowness has cost since a cure was last bought, in microseconds.
    lost_us: f64,
    /// The same since it was last taken.
    untold_us: f64,
}

#[derive(Clone, Debug)]
struct Rank {
    newest: Option<(u64, StepTimes)>,
    /// The same at the last look.
    seen: Option<(u64, StepTimes)>,
    /// How much more than usual it needed at the last look, as a part of that.
    excess: f64,
    /// The same as it usually is, while nothing speaks against the rank.
    usual_excess: Option<f64>,
    /// Its part of each batch, as a multiple of an equal one.
    share: f64,
    suspicion: Suspicion,
}

impl Gang {
    /// A gang of so many ranks of which nothing is known.
    pub fn new(ranks: usize, thresholds: Thresholds) -> Self {
        let rank = Rank {
            newest: None,
            seen: None,
            excess: 0.0,
            usual_excess: None,
            share: 1.0,
            suspicion: Suspicion::default(),
        };
        Self {
            thresholds,
            ranks: vec![rank; ranks],
            reporting: 0,
            fresh: 0,
            noise: Recent::default(),
            usual: UsualPace::default(),
            whole: Suspicion::default(),
            lost_us: 0.0,
            untold_us: 0.0,
        }
    }

    /// How many ranks there are.
    pub fn ranks(&self) -> usize {
        self.ranks.len()
    }

    /// True if any rank tells what its steps take.
    pub fn is_reporting(&self) -> bool {
        self.reporting > 0
    }

    /// A rank has done `step` steps, which took it `times` in all. Ranks that there are not are ignored.
    pub fn report(&mut self, rank: usize, step: u64, times: StepTimes) {
        let Some(rank) = self.ranks.get_mut(rank) else {
            return;
        };
        let was_fresh = rank.is_fresh();
        self.reporting += usize::from(rank.newest.is_none());
        rank.newest = Some((step, times));
        // Totals that fall are those of another process.
        let continues = |(seen, before): (u64, StepTimes)| {
            seen <= step && before.total_us <= times.total_us && before.samples <= times.samples
        };
        if !rank.seen.is_some_and(continues) {
            rank.seen = rank.newest;
        }
        self.fresh = self.fresh + usize::from(rank.is_fresh()) - usize::from(was_fresh);
    }

    /// Compares the ranks, once most of them have done steps that were not looked at yet. `host` is what is known of a
    /// rank's host.
    pub fn look(&mut self, host: impl Fn(usize) -> Option<HostLoad>) -> Vec<Change> {
        if self.fresh == 0 || self.fresh * 4 < self.reporting * 3 {
            return Vec::new();
        }
        self.fresh = 0;
        let strides = self.take_strides();
        let usual = Need::usual(strides.iter().map(|stride| stride.need));
        let least = lower_third(strides.iter().map(|s| s.need.total()).collect());
        let steps = median(strides.iter().map(|s| s.steps).collect());
        if least <= 0.0 {
            return Vec::new();
        }
        let load = |rank: usize| host(rank).map_or(0.0, |host| f64::from(taken(&host)));
        let loads: Vec<f64> = strides.iter().map(|stride| load(stride.rank)).collect();
        let usual_load = lower_third(loads.clone());
        let noise = self.noise.median();
        let excess: Vec<f64> = strides
            .iter()
            .map(|stride| stride.need.total() / least - 1.0)
            .collect();
        // Without slow ranks the middle is above the lower third by less than one deviation.
        let middle = median(excess.clone()).min(noise);
        let cut = self.cut(&strides, &excess);
        let mut changes = Vec::new();
        let mut differences = Vec::with_capacity(strides.len());
        for ((stride, load), excess) in strides.iter().zip(loads).zip(excess) {
            let rank = &mut self.ranks[stride.rank];
            differences.push((excess - rank.excess).abs());
            rank.excess = excess;
            let seen = Sight {
                need: stride.need,
                usual,
                load: load - usual_load,
            };
            let usual = rank.usual_excess.get_or_insert(excess);
            // Chips differ by a few percent; only more than that is how the job is cut.
            let cut = Some(usual.min(cut)).filter(|cut| *cut > self.thresholds.borne / 2.0);
            let (who, rise) = (Some(stride.rank), excess - cut.unwrap_or(0.0).max(middle));
            changes.extend((rank.suspicion).take(who, seen, (rise, noise), &self.thresholds));
            if !rank.suspicion.is_any() {
                *usual += FOLLOWS * (excess - *usual).clamp(-noise, noise);
            }
        }
        self.noise.push(deviation(differences));
        changes.extend(self.look_at_whole(usual, steps));
        changes
    }

    /// How much more than the least some ranks need because of how the job is cut, such as those with the last stage of a
    /// pipeline: what more of them have in common than can be slow.
    fn cut(&self, strides: &[Stride], excess: &[f64]) -> f64 {
        let usual = strides.iter().zip(excess);
        let usual = usual.map(|(stride, now)| self.ranks[stride.rank].usual_excess.unwrap_or(*now));
        let mut usual: Vec<f64> = usual.collect();
        usual.sort_by(|a, b| b.total_cmp(a));
        let slow = (usual.len() / SLOW_RANKS).max(1);
        usual.get(slow).copied().unwrap_or(0.0)
    }

    /// What is slow now: ranks in order, then the whole job.
    pub fn slow(&self) -> impl Iterator<Item = &Slow> {
        let ranks = self.ranks.iter().map(|rank| &rank.suspicion);
        let all = ranks.chain(std::iter::once(&self.whole));
        all.filter_map(Suspicion::slow)
    }

    /// Time that slowness has cost the gang since a cure was last bought, in milliseconds.
    pub fn lost_ms(&self) -> u64 {
        (self.lost_us / 1000.0) as u64
    }

    /// Time that slowness has cost the gang since this was last asked, in milliseconds.
    pub fn take_lost_ms(&mut self) -> u64 {
        std::mem::take(&mut self.untold_us) as u64 / 1000
    }

    fn lose(&mut self, us: f64) {
        self.lost_us += us;
        self.untold_us += us;
    }

    /// The cure to buy now, if it is time for one; losses count anew from then on.
    pub fn advise(&mut self, offers: &[Offer]) -> Option<Offer> {
        let lost_ms = self.lost_ms();
        let advice = |slow: &Slow| choose(slow, lost_ms, offers);
        let offer = self.slow().find_map(advice)?;
        self.lost_us = 0.0;
        Some(offer)
    }

    /// Parts of a batch by measured speed, as multiples of an equal one: a slow rank gets what it can do in the time of the
    /// others. `None` if the parts in force are as good.
    pub fn better_shares(&self) -> Option<Vec<f64>> {
        let speed = |rank: &Rank| match rank.suspicion.slow() {
            Some(slow) if slow.need.own() > 0.0 => {
                (slow.usual.own() / slow.need.own()).clamp(LEAST_SHARE, 1.0)
            }
            _ => 1.0,
        };
        let speeds: Vec<f64> = self.ranks.iter().map(speed).collect();
        let mean = speeds.iter().sum::<f64>() / speeds.len().max(1) as f64;
        let shares: Vec<f64> = speeds.into_iter().map(|speed| speed / mean).collect();
        let mut both = self.ranks.iter().zip(&shares);
        let differs = both.any(|(rank, share)| (share / rank.share - 1.0).abs() > SAME_SHARE);
        differs.then_some(shares)
    }

    /// The ranks work on these parts of each batch from now on. They are judged by what an equal one would take them.
    pub fn set_shares(&mut self, shares: &[f64]) {
        for (rank, share) in self.ranks.iter_mut().zip(shares) {
            rank.share = share.max(LEAST_SHARE);
        }
    }

    /// New steps of each rank that has any, as they would be with equal shares.
    fn take_strides(&mut self) -> Vec<Stride> {
        let ranks = self.ranks.iter_mut().enumerate();
        let mut strides: Vec<Stride> = ranks
            .filter_map(|(number, rank)| {
                let seen = std::mem::replace(&mut rank.seen, rank.newest);
                Stride::between(number, seen?, rank.newest?)
            })
            .collect();
        without_waiting(&mut strides);
        let least = lower_third(strides.iter().map(|s| s.need.total()).collect());
        let slow = strides
            .iter()
            .filter(|stride| self.ranks[stride.rank].suspicion.slow().is_some());
        let lost = slow.map(|stride| (stride.need.total() - least) * stride.steps);
        let lost = lost.fold(0.0, f64::max);
        self.lose(lost);
        for stride in &mut strides {
            stride.need = stride.need.scaled(1.0 / self.ranks[stride.rank].share);
        }
        strides
    }

    /// Compares what all ranks need with what they needed before.
    fn look_at_whole(&mut self, need: Need, steps: f64) -> Option<Change> {
        let known = self.usual.looks();
        let usual = match known {
            0 => need,
            _ => self.usual.need_for(need.samples),
        };
        let rise = need.total() / usual.total() - 1.0;
        if known < USUAL_LOOKS {
            self.usual.push(&need, rise);
            return None;
        }
        let load = 0.0;
        let seen = Sight { need, usual, load };
        let rise_and_noise = (rise, self.usual.noise());
        let change = self
            .whole
            .take(None, seen, rise_and_noise, &self.thresholds);
        if self.whole.slow().is_some() {
            self.lose((need.total() - usual.total()).max(0.0) * steps);
        }
        if self.whole.looks() >= NEW_USUAL_LOOKS {
            (self.whole, self.usual) = (Suspicion::default(), UsualPace::default());
        } else if !self.whole.is_any() {
            self.usual.push(&need, rise);
        }
        change
    }
}

impl Rank {
    fn is_fresh(&self) -> bool {
        let step = |report: Option<(u64, StepTimes)>| report.map(|(step, _)| step);
        step(self.newest) > step(self.seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stragglers::{Cause, Cure};

    /// A gang whose ranks take these compute times, step after step, with `network` for the exchange. Waiting counts as
    /// network time, as it does where a collective cannot be looked into.
    struct Drill {
        gang: Gang,
        step: u64,
        samples: Vec<u64>,
        times: Vec<StepTimes>,
    }

    impl Drill {
        fn new(ranks: usize) -> Self {
            Self {
                gang: Gang::new(ranks, Thresholds::default()),
                step: 0,
                samples: vec![700; ranks],
                times: vec![StepTimes::default(); ranks],
            }
        }

        fn step(&mut self, compute: &[u64], network: u64) -> Vec<Change> {
            let last = compute.iter().max().copied().unwrap_or(0);
            self.step += 1;
            for (rank, (times, compute)) in self.times.iter_mut().zip(compute).enumerate() {
                times.total_us += last + network;
                times.compute_us += compute;
                times.network_us += last - compute + network;
                times.samples += self.samples[rank];
                self.gang.report(rank, self.step, *times);
            }
            self.gang.look(|_| None)
        }

        fn steps(&mut self, count: usize, compute: &[u64], network: u64) -> Vec<Change> {
            let steps = (0..count).flat_map(|_| self.step(compute, network));
            steps.collect()
        }
    }

    #[test]
    fn a_slow_rank_is_told_from_those_that_wait_for_it() {
        let mut drill = Drill::new(4);
        assert_eq!(drill.steps(30, &[100, 101, 99, 100], 20), []);
        let changes = drill.steps(10, &[100, 101, 160, 100], 20);
        let [Change::Slow(slow)] = changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!((slow.rank, slow.cause), (Some(2), Cause::Compute));
        assert_eq!(drill.gang.slow().count(), 1);
        let changes = drill.steps(60, &[100, 101, 99, 100], 20);
        assert!(matches!(changes[..], [Change::Over(_)]), "{changes:?}");
        assert_eq!(drill.gang.slow().count(), 0);
    }

    #[test]
    fn a_job_that_is_slower_as_a_whole_accuses_no_rank() {
        let mut drill = Drill::new(4);
        assert_eq!(drill.steps(30, &[100, 101, 99, 100], 20), []);
        let changes = drill.steps(10, &[100, 101, 99, 100], 90);
        let [Change::Slow(slow)] = changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!((slow.rank, slow.cause), (None, Cause::Network));
    }

    #[test]
    fn shares_by_speed_end_the_loss_and_not_the_suspicion() {
        let mut drill = Drill::new(4);
        let even = [100_000, 100_000, 200_000, 100_000];
        drill.steps(20, &even, 0);
        assert_eq!(
            drill.gang.lost_ms(),
            1_400,
            "0.1 s in each step since the alarm"
        );
        let price_ms = 1_000;
        let cure = Cure::Rebalance;
        let advice = drill.gang.advise(&[Offer { cure, price_ms }]);
        assert_eq!(advice.map(|offer| offer.cure), Some(cure));
        let shares = drill.gang.better_shares().expect("one rank is slow");
        let sum: f64 = shares.iter().sum();
        assert!((sum - 4.0).abs() < 1e-9 && (shares[0] / shares[2] - 2.0).abs() < 1e-9);
        drill.gang.set_shares(&shares);
        assert_eq!(drill.gang.better_shares(), None);
        let split = |all: &[u64]| -> Vec<u64> {
            let parts = all.iter().zip(&shares);
            parts
                .map(|(all, part)| (*all as f64 * part) as u64)
                .collect()
        };
        drill.samples = split(&drill.samples);
        let balanced = split(&even);
        assert_eq!(drill.steps(60, &balanced, 0), []);
        assert_eq!((drill.gang.lost_ms(), drill.gang.slow().count()), (0, 1));
    }

    #[test]
    fn nonsense_in_reports_is_borne() {
        let mut gang = Gang::new(2, Thresholds::default());
        let most = StepTimes {
            total_us: u64::MAX,
            compute_us: u64::MAX,
            input_us: u64::MAX,
            network_us: u64::MAX,
            samples: u64::MAX,
        };
        for (rank, step, times) in [
            (7, 1, most),
            (0, u64::MAX, most),
            (0, 0, StepTimes::default()),
            (0, 1, most),
            (1, 1, StepTimes::default()),
            (1, u64::MAX, most),
        ] {
            gang.report(rank, step, times);
            gang.look(|_| None);
        }
    }
}
