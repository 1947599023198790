//! Finds stragglers by comparing an attempt's ranks with each other, and job-wide slowdowns by comparing the attempt
//! with its own past.
//!
//! An observation is one such comparison, over the steps that were reported since the previous one.

use berth_types::{HostLoad, StepTimes};

use super::baseline::{RecentValues, StepBaseline, deviation, lower_third, median};
use super::cause::host_contention;
use super::cusum::SlowdownThresholds;
use super::evidence::{CostSample, DetectedSlowdown, SlowdownChange, SlowdownEvidence};
use super::mitigation::{MitigationOption, choose_mitigation};
use super::step_cost::{StepCost, StepReport, StepSpan, subtract_waiting};

/// Observations before the job is compared with its own baseline, since the first steps are unrepresentative.
const WARM_UP_OBSERVATIONS: usize = 16;
/// A job-wide slowdown that lasts for this many observations becomes the new baseline.
const REBASELINE_OBSERVATIONS: u32 = 500;
/// Up to one rank in this many may be a straggler from the start. An excess that more ranks share is due to the job's
/// partitioning.
const RANKS_PER_STRAGGLER: usize = 8;
/// The smoothing factor for a rank's baseline.
const SMOOTHING: f64 = 0.05;
/// The smallest batch share, as a fraction of an equal one.
const MIN_SHARE: f64 = 0.1;
/// Relative changes in a share below this are ignored.
const SHARE_TOLERANCE: f64 = 0.05;

/// Detects slowdowns among the ranks of one attempt.
#[derive(Clone, Debug)]
pub struct StragglerDetector {
    thresholds: SlowdownThresholds,
    ranks: Vec<RankState>,
    reporting_ranks: usize,
    /// Ranks with new steps since the last observation.
    fresh_ranks: usize,
    /// Recent standard deviations of a rank's observations, relative to the baseline.
    noise: RecentValues,
    baseline: StepBaseline,
    job_evidence: SlowdownEvidence,
    /// The time lost to slowdowns since the last mitigation.
    lost_us: f64,
    /// The time lost to slowdowns since the last `take_lost_ms`.
    unreported_us: f64,
}

#[derive(Clone, Debug)]
struct RankState {
    newest: Option<StepReport>,
    /// The value of `newest` at the last observation.
    observed: Option<StepReport>,
    /// The fraction by which the rank was slower than the fast ranks, at the last observation.
    excess: f64,
    /// The smoothed `excess`, updated only while the rank is not suspect.
    baseline_excess: Option<f64>,
    /// The rank's share of each batch, as a multiple of an equal one.
    share: f64,
    evidence: SlowdownEvidence,
}

impl StragglerDetector {
    pub fn new(ranks: usize, thresholds: SlowdownThresholds) -> Self {
        let rank = RankState {
            newest: None,
            observed: None,
            excess: 0.0,
            baseline_excess: None,
            share: 1.0,
            evidence: SlowdownEvidence::default(),
        };
        Self {
            thresholds,
            ranks: vec![rank; ranks],
            reporting_ranks: 0,
            fresh_ranks: 0,
            noise: RecentValues::default(),
            baseline: StepBaseline::default(),
            job_evidence: SlowdownEvidence::default(),
            lost_us: 0.0,
            unreported_us: 0.0,
        }
    }

    pub fn ranks(&self) -> usize {
        self.ranks.len()
    }

    /// Whether any rank reports step times.
    pub fn is_reporting(&self) -> bool {
        self.reporting_ranks > 0
    }

    /// Records a rank's step count and cumulative times. Ignores ranks that are out of range.
    pub fn report(&mut self, rank: usize, step: u64, times: StepTimes) {
        let Some(rank) = self.ranks.get_mut(rank) else {
            return;
        };
        if rank.is_fresh() {
            self.fresh_ranks -= 1;
        }
        if rank.newest.is_none() {
            self.reporting_ranks += 1;
        }
        rank.newest = Some(StepReport { step, times });
        // Totals that decrease come from a new process, so measuring starts again at this report.
        let continues = |before: StepReport| {
            before.step <= step
                && before.times.total_us <= times.total_us
                && before.times.samples <= times.samples
        };
        if !rank.observed.is_some_and(continues) {
            rank.observed = rank.newest;
        }
        if rank.is_fresh() {
            self.fresh_ranks += 1;
        }
    }

    /// Compares the ranks, once three quarters of the reporting ones have new steps. `host` gives the load on a rank's
    /// host.
    pub fn observe(&mut self, host: impl Fn(usize) -> Option<HostLoad>) -> Vec<SlowdownChange> {
        if self.fresh_ranks == 0 || self.fresh_ranks * 4 < self.reporting_ranks * 3 {
            return Vec::new();
        }
        self.fresh_ranks = 0;
        let spans = self.take_spans();
        let baseline = StepCost::baseline(spans.iter().map(|span| span.cost));
        let fast_us = lower_third(spans.iter().map(|span| span.cost.total()).collect());
        let steps = median(spans.iter().map(|span| span.steps).collect());
        if fast_us <= 0.0 {
            return Vec::new();
        }

        let load = |rank: usize| host(rank).map_or(0.0, |host| f64::from(host_contention(&host)));
        let loads: Vec<f64> = spans.iter().map(|span| load(span.rank)).collect();
        let baseline_load = lower_third(loads.clone());
        let noise = self.noise.median();
        let excess: Vec<f64> = spans
            .iter()
            .map(|span| span.cost.total() / fast_us - 1.0)
            .collect();
        // Noise alone puts the median less than one deviation above the lower third, so excuse no more than that.
        let median_excess = median(excess.clone()).min(noise);
        let imbalance = self.structural_imbalance(&spans, &excess);

        // Test each rank's excess, less the part that noise or partitioning explains.
        let mut changes = Vec::new();
        let mut differences = Vec::with_capacity(spans.len());
        for ((span, load), excess) in spans.iter().zip(loads).zip(excess) {
            let rank = &mut self.ranks[span.rank];
            differences.push((excess - rank.excess).abs());
            rank.excess = excess;
            let sample = CostSample {
                cost: span.cost,
                baseline,
                contention: load - baseline_load,
            };
            let baseline_excess = rank.baseline_excess.get_or_insert(excess);
            // Chips differ by a few percent, so only a larger excess counts as structural.
            let shared = baseline_excess.min(imbalance);
            let is_structural = shared > self.thresholds.tolerance / 2.0;
            let structural = if is_structural { shared } else { 0.0 };
            let rise = excess - structural.max(median_excess);
            let change =
                rank.evidence
                    .update(Some(span.rank), sample, rise, noise, &self.thresholds);
            if let Some(change) = change {
                changes.push(change);
            }
            if !rank.evidence.is_suspect() {
                // The clamp keeps a single outlier from shifting the baseline.
                *baseline_excess += SMOOTHING * (excess - *baseline_excess).clamp(-noise, noise);
            }
        }
        self.noise.push(deviation(differences));
        if let Some(change) = self.observe_job(baseline, steps) {
            changes.push(change);
        }
        changes
    }

    /// The excess that is due to the job's partitioning, such as a pipeline's last stage: one that more ranks share
    /// than could be stragglers.
    fn structural_imbalance(&self, spans: &[StepSpan], excess: &[f64]) -> f64 {
        let mut baselines: Vec<f64> = spans
            .iter()
            .zip(excess)
            .map(|(span, current)| self.ranks[span.rank].baseline_excess.unwrap_or(*current))
            .collect();
        baselines.sort_by(|a, b| b.total_cmp(a));
        let max_stragglers = (baselines.len() / RANKS_PER_STRAGGLER).max(1);
        baselines.get(max_stragglers).copied().unwrap_or(0.0)
    }

    /// The current slowdowns: ranks in order, then the whole job.
    pub fn slowdowns(&self) -> impl Iterator<Item = &DetectedSlowdown> {
        let ranks = self.ranks.iter().map(|rank| &rank.evidence);
        let all = ranks.chain(std::iter::once(&self.job_evidence));
        all.filter_map(SlowdownEvidence::slowdown)
    }

    /// The time lost to slowdowns since the last mitigation.
    pub fn lost_ms(&self) -> u64 {
        (self.lost_us / 1000.0) as u64
    }

    /// The time lost to slowdowns since the last call.
    pub fn take_lost_ms(&mut self) -> u64 {
        std::mem::take(&mut self.unreported_us) as u64 / 1000
    }

    fn add_loss(&mut self, us: f64) {
        self.lost_us += us;
        self.unreported_us += us;
    }

    /// Returns the mitigation to apply, if one is due, and then resets the lost time.
    pub fn due_mitigation(&mut self, options: &[MitigationOption]) -> Option<MitigationOption> {
        let lost_ms = self.lost_ms();
        let advice = |slow: &DetectedSlowdown| choose_mitigation(slow, lost_ms, options);
        let option = self.slowdowns().find_map(advice)?;
        self.lost_us = 0.0;
        Some(option)
    }

    /// Batch shares by measured speed, as multiples of an equal one, so that a straggler finishes with the others.
    /// Returns `None` if the current shares are as good.
    pub fn better_shares(&self) -> Option<Vec<f64>> {
        let speed = |rank: &RankState| match rank.evidence.slowdown() {
            Some(slow) if slow.cost.local() > 0.0 => {
                (slow.baseline.local() / slow.cost.local()).clamp(MIN_SHARE, 1.0)
            }
            _ => 1.0,
        };
        let speeds: Vec<f64> = self.ranks.iter().map(speed).collect();
        let mean = speeds.iter().sum::<f64>() / speeds.len().max(1) as f64;
        let shares: Vec<f64> = speeds.into_iter().map(|speed| speed / mean).collect();
        let mut pairs = self.ranks.iter().zip(&shares);
        let differs = pairs.any(|(rank, share)| (share / rank.share - 1.0).abs() > SHARE_TOLERANCE);
        differs.then_some(shares)
    }

    /// Sets the batch shares in effect. Ranks are still compared by the time that an equal share would take.
    pub fn set_shares(&mut self, shares: &[f64]) {
        for (rank, share) in self.ranks.iter_mut().zip(shares) {
            rank.share = share.max(MIN_SHARE);
        }
    }

    /// Takes each rank's new steps, normalised to equal shares, and accounts for the time that they lost.
    fn take_spans(&mut self) -> Vec<StepSpan> {
        let ranks = self.ranks.iter_mut().enumerate();
        let mut spans: Vec<StepSpan> = ranks
            .filter_map(|(index, rank)| {
                let observed = std::mem::replace(&mut rank.observed, rank.newest);
                StepSpan::between(index, observed?, rank.newest?)
            })
            .collect();
        subtract_waiting(&mut spans);
        let fast_us = lower_third(spans.iter().map(|span| span.cost.total()).collect());
        // All ranks wait for the slowest, so only the largest loss counts.
        let lost_us = spans
            .iter()
            .filter(|span| self.ranks[span.rank].evidence.slowdown().is_some())
            .map(|span| (span.cost.total() - fast_us) * span.steps)
            .fold(0.0, f64::max);
        self.add_loss(lost_us);
        for span in &mut spans {
            span.cost = span.cost.scaled(1.0 / self.ranks[span.rank].share);
        }
        spans
    }

    /// Compares the job's step cost with its own baseline.
    fn observe_job(&mut self, cost: StepCost, steps: f64) -> Option<SlowdownChange> {
        let observations = self.baseline.observations();
        let baseline = match observations {
            0 => cost,
            _ => self.baseline.cost_for(cost.samples),
        };
        let rise = cost.total() / baseline.total() - 1.0;
        if observations < WARM_UP_OBSERVATIONS {
            self.baseline.push(&cost, rise);
            return None;
        }
        let sample = CostSample {
            cost,
            baseline,
            contention: 0.0,
        };
        let noise = self.baseline.noise();
        let change = self
            .job_evidence
            .update(None, sample, rise, noise, &self.thresholds);
        if self.job_evidence.slowdown().is_some() {
            self.add_loss((cost.total() - baseline.total()).max(0.0) * steps);
        }
        if self.job_evidence.observations() >= REBASELINE_OBSERVATIONS {
            self.job_evidence = SlowdownEvidence::default();
            self.baseline = StepBaseline::default();
        } else if !self.job_evidence.is_suspect() {
            self.baseline.push(&cost, rise);
        }
        change
    }
}

impl RankState {
    fn is_fresh(&self) -> bool {
        match (self.newest, self.observed) {
            (Some(newest), Some(observed)) => newest.step > observed.step,
            _ => self.newest.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stragglers::{Mitigation, SlowdownCause};

    /// Feeds a detector with synthetic step times. Waiting counts as network time, as it does when a collective is
    /// opaque.
    struct SimulatedGang {
        detector: StragglerDetector,
        step: u64,
        samples: Vec<u64>,
        times: Vec<StepTimes>,
    }

    impl SimulatedGang {
        fn new(ranks: usize) -> Self {
            Self {
                detector: StragglerDetector::new(ranks, SlowdownThresholds::default()),
                step: 0,
                samples: vec![700; ranks],
                times: vec![StepTimes::default(); ranks],
            }
        }

        /// Makes one step, given each rank's compute time and the common network time, in microseconds.
        fn step(&mut self, compute: &[u64], network: u64) -> Vec<SlowdownChange> {
            let slowest = compute.iter().max().copied().unwrap_or(0);
            self.step += 1;
            for (rank, (times, compute)) in self.times.iter_mut().zip(compute).enumerate() {
                times.total_us += slowest + network;
                times.compute_us += compute;
                times.network_us += slowest - compute + network;
                times.samples += self.samples[rank];
                self.detector.report(rank, self.step, *times);
            }
            self.detector.observe(|_| None)
        }

        fn steps(&mut self, count: usize, compute: &[u64], network: u64) -> Vec<SlowdownChange> {
            let steps = (0..count).flat_map(|_| self.step(compute, network));
            steps.collect()
        }
    }

    #[test]
    fn straggler_is_distinguished_from_ranks_that_wait_for_it() {
        let mut gang = SimulatedGang::new(4);
        assert_eq!(gang.steps(30, &[100, 101, 99, 100], 20), []);
        let changes = gang.steps(10, &[100, 101, 160, 100], 20);
        let [SlowdownChange::Began(slow)] = changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!((slow.rank, slow.cause), (Some(2), SlowdownCause::Compute));
        assert_eq!(gang.detector.slowdowns().count(), 1);
        let changes = gang.steps(60, &[100, 101, 99, 100], 20);
        assert!(
            matches!(changes[..], [SlowdownChange::Ended(_)]),
            "{changes:?}"
        );
        assert_eq!(gang.detector.slowdowns().count(), 0);
    }

    #[test]
    fn job_wide_slowdown_blames_no_rank() {
        let mut gang = SimulatedGang::new(4);
        assert_eq!(gang.steps(30, &[100, 101, 99, 100], 20), []);
        let changes = gang.steps(10, &[100, 101, 99, 100], 90);
        let [SlowdownChange::Began(slow)] = changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!((slow.rank, slow.cause), (None, SlowdownCause::Network));
    }

    #[test]
    fn rebalancing_stops_the_loss_but_keeps_the_straggler_flagged() {
        let mut gang = SimulatedGang::new(4);
        let with_equal_shares = [100_000, 100_000, 200_000, 100_000];
        gang.steps(20, &with_equal_shares, 0);
        // The first step only starts the measurement, and the next five raise the alarm. That leaves 14.
        assert_eq!(
            gang.detector.lost_ms(),
            1_400,
            "0.1 s in each step since the alarm"
        );
        let rebalance = MitigationOption {
            mitigation: Mitigation::Rebalance,
            cost_ms: 1_000,
        };
        assert_eq!(gang.detector.due_mitigation(&[rebalance]), Some(rebalance));

        let shares = gang.detector.better_shares().expect("one rank is slow");
        let sum: f64 = shares.iter().sum();
        assert!((sum - 4.0).abs() < 1e-9);
        assert!((shares[0] / shares[2] - 2.0).abs() < 1e-9);
        gang.detector.set_shares(&shares);
        assert_eq!(gang.detector.better_shares(), None);
        let split = |totals: &[u64]| -> Vec<u64> {
            let parts = totals.iter().zip(&shares);
            parts
                .map(|(total, part)| (*total as f64 * part) as u64)
                .collect()
        };
        gang.samples = split(&gang.samples);
        let balanced = split(&with_equal_shares);
        assert_eq!(gang.steps(60, &balanced, 0), []);
        assert_eq!(gang.detector.lost_ms(), 0);
        assert_eq!(gang.detector.slowdowns().count(), 1);
    }

    #[test]
    fn nonsensical_reports_do_not_panic() {
        let mut detector = StragglerDetector::new(2, SlowdownThresholds::default());
        let max = StepTimes {
            total_us: u64::MAX,
            compute_us: u64::MAX,
            input_us: u64::MAX,
            network_us: u64::MAX,
            samples: u64::MAX,
        };
        for (rank, step, times) in [
            (7, 1, max),
            (0, u64::MAX, max),
            (0, 0, StepTimes::default()),
            (0, 1, max),
            (1, 1, StepTimes::default()),
            (1, u64::MAX, max),
        ] {
            detector.report(rank, step, times);
            detector.observe(|_| None);
        }
    }
}
