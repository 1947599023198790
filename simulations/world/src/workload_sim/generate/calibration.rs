//! Statistics of published traces, and distributions calibrated to match them.

use crate::math::{exp, ln, normal_cdf, sqrt, uniform};
use crate::rng::SimRng;
use crate::workload_sim::RecordedEnd;

/// More than enough to exhaust an `f64`'s precision.
const BISECTION_STEPS: u32 = 80;
/// Share of jobs of the median size, which is the smallest or second-smallest there is.
const MEDIAN_SIZE_SHARE: f64 = 0.55;
/// The outcomes, in the order of `count_shares` and `time_shares`.
const ENDS: [RecordedEnd; 3] = [
    RecordedEnd::Completed,
    RecordedEnd::Cancelled,
    RecordedEnd::Failed,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishedTrace {
    /// SenseTime Helios, four clusters (SC 2021).
    Helios,
    /// Microsoft Philly (ATC 2019).
    Philly,
    /// Alibaba PAI, gpu-v2020 (NSDI 2022): fractional GPUs.
    Pai,
    /// Shanghai AI Lab Acme, cluster Seren (NSDI 2024): language models.
    Seren,
    /// Acme, cluster Kalos: larger language models.
    Kalos,
}

/// Summary statistics of a trace's GPU jobs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PublishedStats {
    pub mean_run_s: f64,
    pub median_run_s: f64,
    /// Mean GPUs per job.
    pub mean_gpus: f64,
    /// Median GPUs per job.
    pub median_gpus: f64,
    /// Shares of completed, cancelled and failed jobs by number.
    pub count_shares: [f64; 3],
    /// Shares of completed, cancelled and failed jobs by GPU time.
    pub time_shares: [f64; 3],
}

impl PublishedTrace {
    pub const ALL: [Self; 5] = [
        Self::Helios,
        Self::Philly,
        Self::Pai,
        Self::Seren,
        Self::Kalos,
    ];

    /// The trace's row in Acme's `cluster_summary.csv`. PAI's outcome shares are not published, so Helios' are used.
    pub fn stats(self) -> PublishedStats {
        let row = |mean_run_s, median_run_s, mean_gpus, median_gpus, count_shares, time_shares| {
            PublishedStats {
                mean_run_s,
                median_run_s,
                mean_gpus,
                median_gpus,
                count_shares,
                time_shares,
            }
        };
        let helios = ([0.624, 0.221, 0.155], [0.513, 0.394, 0.093]);
        match self {
            Self::Helios => row(6_651.7, 206.0, 3.716, 1.0, helios.0, helios.1),
            Self::Philly => row(
                18_006.1,
                874.0,
                1.928,
                1.0,
                [0.604, 0.090, 0.306],
                [0.321, 0.294, 0.385],
            ),
            Self::Pai => row(4_787.1, 480.7, 0.683, 0.5, helios.0, helios.1),
            Self::Seren => row(
                1_414.3,
                122.0,
                5.68,
                1.0,
                [0.497, 0.075, 0.428],
                [0.212, 0.664, 0.124],
            ),
            Self::Kalos => row(
                1_259.7,
                124.0,
                26.77,
                1.0,
                [0.541, 0.062, 0.397],
                [0.313, 0.607, 0.080],
            ),
        }
    }
}

/// Distributions of duration, size and outcome that match a trace's statistics.
#[derive(Clone, Debug)]
pub(super) struct CalibratedDistributions {
    stats: PublishedStats,
    /// Mean of the logarithm of a duration in milliseconds, before the outcome's factor.
    location: f64,
    /// Standard deviation of the logarithm of a duration.
    deviation: f64,
    /// Each outcome's mean duration, relative to the overall mean.
    factors: [f64; 3],
    /// Job sizes in thousandths of GPUs, with their cumulative probabilities.
    sizes: Vec<(u32, f64)>,
}

impl CalibratedDistributions {
    pub(super) fn fit(stats: PublishedStats, max_milligpu: u32) -> Self {
        let mut factors = stats.time_shares;
        for (factor, count) in factors.iter_mut().zip(stats.count_shares) {
            *factor /= count;
        }
        let deviation = fit_deviation(&stats, &factors);
        Self {
            location: log_mean(&stats, deviation) + ln(1_000.0),
            deviation,
            factors,
            sizes: fit_sizes(&stats, max_milligpu),
            stats,
        }
    }

    pub(super) fn draw_end(&self, rng: &mut SimRng) -> RecordedEnd {
        let mut remaining = uniform(rng) * self.stats.count_shares.iter().sum::<f64>();
        for (end, share) in ENDS.into_iter().zip(self.stats.count_shares) {
            remaining -= share;
            if remaining < 0.0 {
                return end;
            }
        }
        RecordedEnd::Completed
    }

    /// The duration that lies `deviations` standard deviations from the typical one.
    pub(super) fn run_ms(&self, end: RecordedEnd, deviations: f64) -> f64 {
        let index = ENDS.iter().position(|other| *other == end).unwrap_or(0);
        self.factors[index] * exp(self.location + self.deviation * deviations)
    }

    pub(super) fn draw_size(&self, rng: &mut SimRng) -> u32 {
        let quantile = uniform(rng);
        let found = self
            .sizes
            .iter()
            .find(|(_, cumulative)| quantile < *cumulative);
        found.or(self.sizes.last()).map_or(1_000, |(size, _)| *size)
    }
}

/// The log-normal's location parameter that gives the published mean.
fn log_mean(stats: &PublishedStats, deviation: f64) -> f64 {
    ln(stats.mean_run_s) - 0.5 * deviation * deviation
}

/// Finds the log-normal's standard deviation that gives the mixture the published median. For a fixed mean, a wider
/// distribution has a smaller median.
fn fit_deviation(stats: &PublishedStats, factors: &[f64; 3]) -> f64 {
    let below_median = |deviation: f64| {
        let location = log_mean(stats, deviation);
        let shares = stats.count_shares.iter().zip(factors);
        let below = shares.map(|(share, factor)| {
            let x = ln(stats.median_run_s / factor) - location;
            share * normal_cdf(x / deviation)
        });
        below.sum::<f64>()
    };
    bisect(0.1, 6.0, |deviation| below_median(deviation) < 0.5)
}

/// Fits a distribution over powers of two. The median size has a fixed share, and the rest fall off geometrically to
/// match the published mean.
fn fit_sizes(stats: &PublishedStats, max_milligpu: u32) -> Vec<(u32, f64)> {
    let median = (stats.median_gpus * 1_000.0).round() as u32;
    let smallest = if median < 1_000 { 250 } else { 1_000 };
    let doubled = |size: &u32| size.checked_mul(2).filter(|size| *size <= max_milligpu);
    let sizes: Vec<u32> = std::iter::successors(Some(smallest), doubled).collect();
    let weights = |ratio: f64| {
        let mut weight = 1.0;
        let mut others = 0.0;
        let mut weights = Vec::new();
        for size in &sizes {
            if *size == median {
                weights.push(0.0);
                continue;
            }
            weights.push(weight);
            others += weight;
            weight *= ratio;
        }
        let scale = if others > 0.0 {
            (1.0 - MEDIAN_SIZE_SHARE) / others
        } else {
            0.0
        };
        let shares = sizes.iter().zip(weights).map(|(size, weight)| {
            if *size == median {
                MEDIAN_SIZE_SHARE
            } else {
                weight * scale
            }
        });
        shares.collect::<Vec<f64>>()
    };
    let mean = |ratio: f64| {
        let shares = weights(ratio);
        let gpus = sizes
            .iter()
            .zip(shares)
            .map(|(size, share)| f64::from(*size) / 1_000.0 * share);
        gpus.sum::<f64>()
    };
    let ratio = bisect(0.001, 8.0, |ratio| mean(ratio) < stats.mean_gpus);
    let mut cumulative = 0.0;
    let shares = sizes.iter().zip(weights(ratio)).map(|(size, share)| {
        cumulative += share;
        (*size, cumulative)
    });
    shares.collect()
}

/// Finds the point where `is_low` changes from true to false.
fn bisect(low: f64, high: f64, is_low: impl Fn(f64) -> bool) -> f64 {
    let mut low = low;
    let mut high = high;
    for _ in 0..BISECTION_STEPS {
        let middle = 0.5 * (low + high);
        if is_low(middle) {
            low = middle;
        } else {
            high = middle;
        }
    }
    sqrt(low * high)
}
