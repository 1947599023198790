//! Statistics of published traces, and distributions calibrated to match them.

use crate::math::{exp, ln, normal_cdf, sqrt, uniform};
use crate::rng::SimRng;
use crate::workload_sim::RecordedEnd;

/// More than enough to exhaust an `f64`'s precision.
const BISECTION_STEPS: u32 = 80;
/// Share of jobs that have the median size. Being over half, it makes that size the median whatever the other shares.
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
        match self {
            Self::Helios => PublishedStats {
                mean_run_s: 6_651.7,
                median_run_s: 206.0,
                mean_gpus: 3.716,
                median_gpus: 1.0,
                count_shares: [0.624, 0.221, 0.155],
                time_shares: [0.513, 0.394, 0.093],
            },
            Self::Philly => PublishedStats {
                mean_run_s: 18_006.1,
                median_run_s: 874.0,
                mean_gpus: 1.928,
                median_gpus: 1.0,
                count_shares: [0.604, 0.090, 0.306],
                time_shares: [0.321, 0.294, 0.385],
            },
            Self::Pai => PublishedStats {
                mean_run_s: 4_787.1,
                median_run_s: 480.7,
                mean_gpus: 0.683,
                median_gpus: 0.5,
                ..Self::Helios.stats()
            },
            Self::Seren => PublishedStats {
                mean_run_s: 1_414.3,
                median_run_s: 122.0,
                mean_gpus: 5.68,
                median_gpus: 1.0,
                count_shares: [0.497, 0.075, 0.428],
                time_shares: [0.212, 0.664, 0.124],
            },
            Self::Kalos => PublishedStats {
                mean_run_s: 1_259.7,
                median_run_s: 124.0,
                mean_gpus: 26.77,
                median_gpus: 1.0,
                count_shares: [0.541, 0.062, 0.397],
                time_shares: [0.313, 0.607, 0.080],
            },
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
            // The second term converts seconds to milliseconds.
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
    // Only a trace with a fractional median gets fractional sizes, from a quarter of a GPU.
    let smallest = if median < 1_000 { 250 } else { 1_000 };
    let doubled = |size: &u32| size.checked_mul(2).filter(|size| *size <= max_milligpu);
    let sizes: Vec<u32> = std::iter::successors(Some(smallest), doubled).collect();

    let mean_gpus = |ratio: f64| -> f64 {
        size_shares(&sizes, median, ratio)
            .into_iter()
            .map(|(size, share)| f64::from(size) / 1_000.0 * share)
            .sum()
    };
    let ratio = bisect(0.001, 8.0, |ratio| mean_gpus(ratio) < stats.mean_gpus);

    let mut distribution = Vec::new();
    let mut cumulative = 0.0;
    for (size, share) in size_shares(&sizes, median, ratio) {
        cumulative += share;
        distribution.push((size, cumulative));
    }
    distribution
}

/// Pairs each size with its probability. Apart from the median, each is `ratio` times as likely as the one before.
fn size_shares(sizes: &[u32], median: u32, ratio: f64) -> Vec<(u32, f64)> {
    let mut shares = Vec::new();
    let mut weight = 1.0;
    let mut total_weight = 0.0;
    for &size in sizes {
        if size == median {
            shares.push((size, MEDIAN_SIZE_SHARE));
        } else {
            shares.push((size, weight));
            total_weight += weight;
            weight *= ratio;
        }
    }
    for (size, share) in &mut shares {
        if *size != median {
            *share *= (1.0 - MEDIAN_SIZE_SHARE) / total_weight;
        }
    }
    shares
}

/// Finds the point where `is_low` changes from true to false.
fn bisect(mut low: f64, mut high: f64, is_low: impl Fn(f64) -> bool) -> f64 {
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
