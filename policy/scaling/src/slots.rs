//! Detects a server that works on only a few requests at a time, and queues the others.
//!
//! Concurrency at arrival over duration overestimates such a server, because the requests in service are already partly done. But with
//! `c` slots, all the time that requests spend beyond a concurrency of `c` is waiting, and shows as the delay of those that found the slots
//! taken. If these two agree, the capacity is `c` times the completions per busy slot-second.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Gateways count concurrencies exactly up to this one. With more slots, a partly done request matters little.
const MAX_SLOTS: usize = 4;
/// The number of newest requests that count.
const WINDOW: f64 = 2_000.0;
/// Requests that must have found a free slot, and as many that have not.
const MIN_REQUESTS: f64 = 8.0;
/// Standard errors by which the latter must be slower.
const CONFIDENCE: f64 = 2.5;
/// The share of requests, for each slot, that must have found one free. In deep queues, any server can fit by chance.
const MIN_DIRECT_SHARE: f64 = 0.06;
/// The measured delay, as a multiple of the waiting time that the slots imply.
const DELAY_RATIO: Range<f64> = 0.6..1.7;
/// The slot time per request, as a multiple of the duration of a request that has not waited.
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
    fn plus(self, weight: f64, other: &Self) -> Self {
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
            .fold(Self::default(), |sum, level| sum.plus(1.0, level))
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

/// The evidence on the slots of one service's replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SlotEstimator {
    /// By the concurrency at arrival, from 1. The last has all beyond [`MAX_SLOTS`].
    durations: [DurationSums; MAX_SLOTS + 1],
    /// How often a replica was seen with a first request, a second, and so on. The last counts all further requests.
    occupancy: [f64; MAX_SLOTS + 1],
    slots: Option<u32>,
}

impl SlotEstimator {
    /// Takes requests that arrived at this concurrency, and their total duration.
    pub(crate) fn record(&mut self, concurrency: u32, requests: f64, seconds: f64) {
        let report = DurationSums {
            reports: 1.0,
            requests,
            seconds,
            squares: seconds * seconds / requests,
        };
        let level = &mut self.durations[(concurrency as usize).clamp(1, MAX_SLOTS + 1) - 1];
        *level = level.plus(1.0, &report);
    }

    /// Takes the requests in flight at one replica.
    pub(crate) fn sample(&mut self, open: u32) {
        let counted = (open as usize).min(MAX_SLOTS);
        self.occupancy[..counted]
            .iter_mut()
            .for_each(|seen| *seen += 1.0);
        self.occupancy[MAX_SLOTS] += f64::from(open) - counted as f64;
    }

    /// Judges the evidence, and then keeps at most this share of it.
    pub(crate) fn review(&mut self, share: f64) {
        // A load that queues nowhere says nothing against an earlier finding.
        let stands =
            |slots: &u32| self.split(*slots).1.requests < MIN_REQUESTS || self.fits(*slots, 0.0);
        let found = || (1..=MAX_SLOTS as u32).find(|slots| self.fits(*slots, CONFIDENCE));
        self.slots = self.slots.filter(stands).or_else(found);
        let share = share.min(WINDOW / DurationSums::total(&self.durations).requests);
        self.durations = self
            .durations
            .map(|level| DurationSums::default().plus(share, &level));
        self.occupancy = self.occupancy.map(|seen| share * seen);
    }

    /// The requests that found one of so many slots free, and the others.
    fn split(&self, slots: u32) -> (DurationSums, DurationSums) {
        let (direct, queued) = self.durations.split_at((slots as usize).min(MAX_SLOTS));
        (DurationSums::total(direct), DurationSums::total(queued))
    }

    fn fits(&self, slots: u32, confidence: f64) -> bool {
        let (direct, queued) = self.split(slots);
        let all = direct.plus(1.0, &queued);
        let beyond: f64 = self.occupancy.iter().skip(slots as usize).sum();
        let waiting_s = all.seconds * beyond / self.occupancy.iter().sum::<f64>();
        let delay_s = queued.mean() - direct.mean();
        direct.requests.min(queued.requests) >= MIN_REQUESTS
            && direct.requests >= MIN_DIRECT_SHARE * f64::from(slots) * all.requests
            && delay_s > confidence * (direct.variance_of_mean() + queued.variance_of_mean()).sqrt()
            && DELAY_RATIO.contains(&(delay_s * queued.requests / waiting_s))
            && SERVICE_RATIO.contains(&((all.seconds - waiting_s) / all.requests / direct.mean()))
    }

    /// The requests that a busy replica completes in a second, if its slots are known.
    pub(crate) fn throughput(&self) -> Option<f64> {
        let slots = self.slots?;
        Some(f64::from(slots) / self.split(slots).0.mean()).filter(|rate| rate.is_finite())
    }

    /// How much of this duration a request that arrived at this concurrency has probably waited inside the replica.
    pub(crate) fn queueing_s(&self, concurrency: u32, duration_s: f64) -> f64 {
        self.slots.map_or(0.0, |slots| {
            let share = f64::from(concurrency.saturating_sub(slots)) / f64::from(concurrency);
            (share * duration_s).min(duration_s - self.split(slots).0.mean())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// Random arrivals, `load` a second, at one server whose requests take a second on average.
    fn observed(slots: usize, load: f64) -> SlotEstimator {
        let (mut estimator, mut random) = (SlotEstimator::default(), Random::new(1, 0));
        let (mut now, mut ends) = (0.0, Vec::<f64>::new());
        for request in 1..=1_000 {
            now -= (1.0 - random.share()).ln() / load;
            ends.retain(|end| *end > now);
            estimator.sample(ends.len() as u32);
            let start = ends.len().checked_sub(slots).map_or(now, |at| ends[at]);
            let end = start + 0.5 + random.share();
            ends.push(end);
            ends.sort_by(f64::total_cmp);
            estimator.record(ends.len() as u32, 1.0, end - now);
            if request % 50 == 0 {
                estimator.review(1.0);
            }
        }
        estimator
    }

    #[test]
    fn few_slots_are_counted_and_many_are_not() {
        for slots in 1..=MAX_SLOTS {
            for utilisation in [0.5, 0.65, 0.8] {
                let estimator = observed(slots, utilisation * slots as f64);
                let ratio = estimator.throughput().unwrap_or(0.0) / slots as f64;
                assert!(
                    (0.93..1.07).contains(&ratio),
                    "{slots} {utilisation}: {ratio}"
                );
                assert!(estimator.queueing_s(slots as u32, 5.0) <= 0.0);
                assert!((estimator.queueing_s(3 * slots as u32, 3.0) - 2.0).abs() < 0.1);
            }
        }
        for (slots, load) in [(8, 0.5), (8, 4.0), (8, 7.5), (64, 30.0)] {
            assert_eq!(observed(slots, load).slots, None, "{slots} {load}");
        }
    }
}
