//! Detects a server that works on only a few requests at a time, and queues the others.
//!
//! Dividing the concurrency at arrival by the duration overestimates such a server's throughput, because the requests
//! in service are already partly done.
//!
//! If the server has `c` slots, the waiting time can be measured in two ways: as the time that requests spend beyond a
//! concurrency of `c`, and as the extra duration of those that found all slots taken. If the two agree, the capacity is
//! `c` divided by the mean duration of a request that did not wait.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Gateways count concurrencies exactly up to this one. With more slots, a partly done request matters little.
const MAX_SLOTS: usize = 4;
/// The number of recent requests that the estimate covers.
const WINDOW: f64 = 2_000.0;
/// The minimum number of both direct requests (which found a free slot) and queued requests.
const MIN_REQUESTS: f64 = 8.0;
/// Standard errors by which queued requests must be slower than direct ones.
const CONFIDENCE: f64 = 2.5;
/// The minimum share of direct requests, per slot. With deep queues, any server can fit the model by chance.
const MIN_DIRECT_SHARE: f64 = 0.06;
/// The accepted range of the measured delay, as a multiple of the waiting time that the slots imply.
const DELAY_RATIO: Range<f64> = 0.6..1.7;
/// The accepted range of the slot time per request, as a multiple of the duration of a request that has not waited.
const SERVICE_RATIO: Range<f64> = 0.85..1.25;

/// Sums over gateways' reports, each of which has only the mean duration of its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct DurationSums {
    reports: f64,
    requests: f64,
    seconds: f64,
    /// Squared means, weighted by their requests.
    squares: f64,
}

impl DurationSums {
    fn add_weighted(self, weight: f64, other: &Self) -> Self {
        Self {
            reports: self.reports + weight * other.reports,
            requests: self.requests + weight * other.requests,
            seconds: self.seconds + weight * other.seconds,
            squares: self.squares + weight * other.squares,
        }
    }

    fn total(levels: &[Self]) -> Self {
        levels
            .iter()
            .fold(Self::default(), |sum, level| sum.add_weighted(1.0, level))
    }

    fn mean(&self) -> f64 {
        self.seconds / self.requests
    }

    fn variance_of_mean(&self) -> f64 {
        (self.squares - self.seconds * self.mean()).max(0.0)
            / (self.reports - 1.0).max(1.0)
            / self.requests
    }
}

/// Estimates how many requests each replica of a service processes at once.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SlotEstimator {
    /// Indexed by the concurrency at arrival, minus 1. The last entry covers everything beyond [`MAX_SLOTS`].
    durations: [DurationSums; MAX_SLOTS + 1],
    /// How often a replica was seen with a first request, a second, and so on. The last counts all further requests.
    occupancy: [f64; MAX_SLOTS + 1],
    /// `None` if no slot count up to [`MAX_SLOTS`] explains the samples.
    slots: Option<u32>,
}

impl SlotEstimator {
    /// Records requests that arrived at this concurrency, and their total duration.
    pub(crate) fn record(&mut self, concurrency: u32, requests: f64, seconds: f64) {
        let report = DurationSums {
            reports: 1.0,
            requests,
            seconds,
            squares: seconds * seconds / requests,
        };
        let level = &mut self.durations[(concurrency as usize).clamp(1, MAX_SLOTS + 1) - 1];
        *level = level.add_weighted(1.0, &report);
    }

    /// Records the number of requests in flight at one replica.
    pub(crate) fn sample(&mut self, in_flight: u32) {
        let counted = (in_flight as usize).min(MAX_SLOTS);
        for count in &mut self.occupancy[..counted] {
            *count += 1.0;
        }
        self.occupancy[MAX_SLOTS] += f64::from(in_flight) - counted as f64;
    }

    /// Updates the slot count, then scales the samples by `decay`, or further down to [`WINDOW`] requests.
    pub(crate) fn update(&mut self, decay: f64) {
        // An earlier estimate is kept without a confidence margin, and a load without queueing does not refute it.
        let still_fits = self.slots.is_some_and(|slots| {
            let (_, queued) = self.split(slots);
            queued.requests < MIN_REQUESTS || self.fits(slots, 0.0)
        });
        if !still_fits {
            self.slots = (1..=MAX_SLOTS as u32).find(|slots| self.fits(*slots, CONFIDENCE));
        }

        let decay = decay.min(WINDOW / DurationSums::total(&self.durations).requests);
        self.durations = self
            .durations
            .map(|level| DurationSums::default().add_weighted(decay, &level));
        self.occupancy = self.occupancy.map(|count| decay * count);
    }

    /// Splits the requests into direct and queued ones, assuming `slots` slots.
    fn split(&self, slots: u32) -> (DurationSums, DurationSums) {
        let (direct, queued) = self.durations.split_at((slots as usize).min(MAX_SLOTS));
        (DurationSums::total(direct), DurationSums::total(queued))
    }

    /// True if `slots` slots explain the samples, and queued requests are slower by `confidence` standard errors.
    fn fits(&self, slots: u32, confidence: f64) -> bool {
        let (direct, queued) = self.split(slots);
        let all = direct.add_weighted(1.0, &queued);
        let excess: f64 = self.occupancy.iter().skip(slots as usize).sum();
        let waiting_s = all.seconds * excess / self.occupancy.iter().sum::<f64>();
        let delay_s = queued.mean() - direct.mean();
        let std_error_s = (direct.variance_of_mean() + queued.variance_of_mean()).sqrt();
        let has_enough_samples = direct.requests.min(queued.requests) >= MIN_REQUESTS
            && direct.requests >= MIN_DIRECT_SHARE * f64::from(slots) * all.requests;
        has_enough_samples
            && delay_s > confidence * std_error_s
            && DELAY_RATIO.contains(&(delay_s * queued.requests / waiting_s))
            && SERVICE_RATIO.contains(&((all.seconds - waiting_s) / all.requests / direct.mean()))
    }

    /// The requests that a busy replica completes in a second, if its slots are known.
    pub(crate) fn throughput(&self) -> Option<f64> {
        let slots = self.slots?;
        let (direct, _) = self.split(slots);
        let rate = f64::from(slots) / direct.mean();
        rate.is_finite().then_some(rate)
    }

    /// Estimates how much of `duration_s` a request spent queued inside the replica, given the concurrency at its
    /// arrival. The result can be negative for a request that did not wait.
    pub(crate) fn queueing_s(&self, concurrency: u32, duration_s: f64) -> f64 {
        let Some(slots) = self.slots else { return 0.0 };
        let (direct, _) = self.split(slots);
        let share = f64::from(concurrency.saturating_sub(slots)) / f64::from(concurrency);
        (share * duration_s).min(duration_s - direct.mean())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::ScalingRng;

    /// Simulates `load` random arrivals per second at one server whose requests take a second on average.
    fn simulate(slots: usize, load: f64) -> SlotEstimator {
        let mut estimator = SlotEstimator::default();
        let mut rng = ScalingRng::new(1, 0);
        let mut now = 0.0;
        let mut ends = Vec::<f64>::new();
        for request in 1..=1_000 {
            // Poisson arrivals have exponentially distributed gaps.
            now -= (1.0 - rng.uniform()).ln() / load;
            ends.retain(|end| *end > now);
            estimator.sample(ends.len() as u32);
            let start = ends
                .len()
                .checked_sub(slots)
                .map_or(now, |index| ends[index]);
            let end = start + 0.5 + rng.uniform();
            ends.push(end);
            ends.sort_by(f64::total_cmp);
            estimator.record(ends.len() as u32, 1.0, end - now);
            if request % 50 == 0 {
                estimator.update(1.0);
            }
        }
        estimator
    }

    #[test]
    fn small_slot_counts_are_detected() {
        for slots in 1..=MAX_SLOTS {
            for utilisation in [0.5, 0.65, 0.8] {
                let estimator = simulate(slots, utilisation * slots as f64);
                let ratio = estimator.throughput().unwrap_or(0.0) / slots as f64;
                assert!(
                    (0.93..1.07).contains(&ratio),
                    "{slots} slots at utilisation {utilisation}: {ratio} of the true throughput"
                );
                assert!(estimator.queueing_s(slots as u32, 5.0) <= 0.0);
                // Two thirds of the requests in flight are queued, so this one waited for 2 of its 3 seconds.
                assert!((estimator.queueing_s(3 * slots as u32, 3.0) - 2.0).abs() < 0.1);
            }
        }
    }

    #[test]
    fn large_slot_counts_are_not_detected() {
        for (slots, load) in [(8, 0.5), (8, 4.0), (8, 7.5), (64, 30.0)] {
            assert_eq!(simulate(slots, load).slots, None, "{slots} {load}");
        }
    }
}
