//! Estimates a replica's capacity: its highest throughput that still meets the latency target.
//!
//! Requests are bucketed by the concurrency that they met at the replica. With `k` requests in flight that take `d`
//! each, a replica serves `k / d` (Little, 1961). A batching server shows its capacity only under load, so some
//! headroom is assumed until a bucket is overloaded.
//!
//! That estimate is too high where prompt processing is the bottleneck. The throughput measured while requests were
//! queueing holds for any bottleneck, and replaces the estimate once there are enough samples. A server with few slots
//! is detected without a lasting queue, and is capped at the throughput of those slots.
//!
//! All of this holds for one request mix. Measurement restarts when requests become much more or less expensive.

use serde::{Deserialize, Serialize};

use crate::slots::SlotEstimator;

/// Effective number of recent requests per bucket.
const REQUEST_WINDOW: f64 = 400.0;
/// Weight, in requests, of the prior that a bucket's throughput equals that of the previous one.
const PRIOR_REQUESTS: f64 = 5.0;
/// With this many requests, a bucket outweighs the prior.
const RELIABLE_REQUESTS: f64 = 4.0 * PRIOR_REQUESTS;
/// A replica has headroom while its throughput grows faster than this power of its concurrency.
const MIN_SCALING_EXPONENT: f64 = 0.3;
/// A bucket is overloaded if its late requests exceed the base rate by this share, and by `OVERLOAD_MIN_LATE`.
const OVERLOAD_LATE_SHARE: f64 = 0.05;
const OVERLOAD_MIN_LATE: f64 = 2.0;
/// A few long prompts can be late in any bucket, so an overload must also show across this many consecutive buckets.
const OVERLOAD_SPAN: usize = 3;
/// Keeps the throughput finite if requests took no measurable time.
const MIN_REQUEST_S: f64 = 1e-6;
/// Factors on the observed capacity. Unmonitored GPUs count as idle.
const IDLE_HEADROOM: f64 = 1.5;
const BUSY_HEADROOM: f64 = 1.15;
/// GPUs count as busy above this utilisation.
const BUSY_UTILISATION: f64 = 0.6;
/// Decay never empties a bucket below this many requests.
const MIN_BUCKET_REQUESTS: f64 = 1e-3;
/// The request mix has changed if this many requests were slower or faster than expected by `DRIFT_FACTOR`.
const DRIFT_REQUESTS: f64 = 200.0;
const DRIFT_FACTOR: f64 = 3.0;
/// The request mix has changed if this many in a row were slower by `JUMP_FACTOR`, as when real work follows polling.
const JUMP_REQUESTS: f64 = 3.0;
const JUMP_FACTOR: f64 = 20.0;
/// A bucket with this many requests caps lower buckets at `RATE_CAP_FACTOR` times its throughput. Anything faster came
/// from cheaper requests.
const RATE_CAP_REQUESTS: f64 = 10.0;
const RATE_CAP_FACTOR: f64 = 1.5;
/// An estimate from saturated replicas needs this many served requests.
const MIN_SATURATED_REQUESTS: f64 = 30.0;
const SATURATED_WINDOW_REQUESTS: f64 = 4_000.0;
/// Requests that must have shared a replica before it counts as serving them in parallel.
const MIN_SHARED: f64 = 40.0;
/// Saturated time decays faster than the request count, by this exponent, so that an underestimated capacity is probed
/// again.
const TIME_DECAY_EXPONENT: f64 = 1.2;
/// A burst's short requests end first and its long ones last, so every window spans this multiple of the peak in-flight
/// count.
const TURNOVERS: f64 = 5.0;
/// The last requests of a burst, as a share of its peak, may all be far slower than the mean.
const BURST_TAIL: f64 = 0.05;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct ConcurrencyBucket {
    /// The concurrency that these requests met.
    size: u32,
    requests: f64,
    late: f64,
    /// Their total duration.
    seconds: f64,
}

impl ConcurrencyBucket {
    fn scale(&mut self, factor: f64) {
        self.requests *= factor;
        self.late *= factor;
        self.seconds *= factor;
    }

    /// Limits a throughput to what this bucket's measurements make plausible.
    fn cap_rate(&self, rate: f64) -> f64 {
        if self.requests < RATE_CAP_REQUESTS {
            return rate;
        }
        rate.min(RATE_CAP_FACTOR * f64::from(self.size) * self.requests / self.seconds)
    }
}

fn total_requests(buckets: &[ConcurrencyBucket]) -> f64 {
    buckets.iter().map(|bucket| bucket.requests).sum()
}

fn is_overloaded(buckets: &[ConcurrencyBucket], base_late: f64) -> bool {
    let late: f64 = buckets.iter().map(|bucket| bucket.late).sum();
    let requests = total_requests(buckets);
    late - base_late * requests >= OVERLOAD_MIN_LATE.max(OVERLOAD_LATE_SHARE * requests)
}

/// Measures the capacity of one service's replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CapacityEstimator {
    /// Sorted by ascending concurrency.
    #[serde(rename = "crowds")]
    buckets: Vec<ConcurrencyBucket>,
    /// Requests that saturated replicas have delivered, and the replica-seconds that this took.
    #[serde(default)]
    saturated: (f64, f64),
    #[serde(default)]
    pub(crate) slots: SlotEstimator,
    #[serde(skip)]
    drift: DriftDetector,
    /// The recent peak of in-flight requests at all replicas together.
    #[serde(skip)]
    peak_in_flight: f64,
}

/// Detects a change of the request mix by comparing recent requests' total duration with that expected from their
/// buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct DriftDetector {
    requests: f64,
    seconds: f64,
    /// The value of `seconds` that the buckets predict.
    expected: f64,
    /// Consecutive requests that took far longer than expected.
    slow_streak: f64,
}

impl DriftDetector {
    /// Adds requests, and returns whether the mix has changed.
    fn add(&mut self, requests: f64, seconds: f64, expected: f64, peak_in_flight: f64) -> bool {
        self.requests += requests;
        self.seconds += seconds;
        self.expected += expected;
        self.slow_streak = if seconds > JUMP_FACTOR * expected {
            self.slow_streak + requests
        } else {
            0.0
        };
        let ratio = (self.seconds / self.expected).max(self.expected / self.seconds);
        let is_full = self.requests >= DRIFT_REQUESTS.max(TURNOVERS * peak_in_flight);
        let has_changed = self.slow_streak >= JUMP_REQUESTS.max(BURST_TAIL * peak_in_flight)
            || (is_full && ratio > DRIFT_FACTOR);
        if has_changed || is_full {
            *self = Self::default();
        }
        has_changed
    }
}

/// The result of walking up the buckets until one is overloaded.
struct ThroughputScan {
    /// The highest throughput, in requests per second.
    best_rate: f64,
    /// The highest concurrency reached.
    concurrency: f64,
    /// True if no bucket was overloaded, and throughput was still growing.
    has_headroom: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReplicaCapacity {
    /// Requests per minute.
    pub rpm: f64,
    /// The measured part of `rpm`, without the headroom assumed for an unsaturated replica.
    pub observed_rpm: f64,
    /// In-flight requests that a replica was seen, or is assumed, to serve within the target.
    pub concurrency: f64,
    /// Share of the requests that is late even at the lowest concurrency. More replicas do not help these.
    pub base_late_share: f64,
}

impl CapacityEstimator {
    /// Records `requests` that met `concurrency` (themselves included) and took `seconds` in total.
    pub fn record(&mut self, concurrency: u32, requests: u32, late: u32, seconds: f64) {
        if requests == 0 {
            return;
        }
        self.reset_on_drift(concurrency, f64::from(requests), seconds);
        self.slots.record(concurrency, f64::from(requests), seconds);
        let index = self
            .buckets
            .partition_point(|bucket| bucket.size < concurrency);
        if self
            .buckets
            .get(index)
            .is_none_or(|bucket| bucket.size != concurrency)
        {
            let empty = ConcurrencyBucket {
                size: concurrency,
                ..ConcurrencyBucket::default()
            };
            self.buckets.insert(index, empty);
        }
        let bucket = &mut self.buckets[index];
        bucket.requests += f64::from(requests);
        bucket.late += f64::from(late.min(requests));
        bucket.seconds += seconds;
        let window = REQUEST_WINDOW.max(TURNOVERS * self.peak_in_flight);
        bucket.scale((window / bucket.requests).min(1.0));
    }

    /// Discards all measurements if these requests show that the mix has changed.
    fn reset_on_drift(&mut self, concurrency: u32, requests: f64, seconds: f64) {
        let is_comparable = |bucket: &&ConcurrencyBucket| {
            bucket.size <= concurrency && bucket.requests >= RELIABLE_REQUESTS
        };
        let Some(nearest) = self.buckets.iter().rfind(is_comparable) else {
            return;
        };
        // At a higher concurrency, a request takes at least as long, and at most proportionally longer.
        let min_s = nearest.seconds / nearest.requests * requests;
        let growth = f64::from(concurrency) / f64::from(nearest.size);
        let expected = seconds.clamp(min_s, (min_s * growth).max(min_s));
        let has_changed = self
            .drift
            .add(requests, seconds, expected, self.peak_in_flight);
        if has_changed {
            self.buckets.clear();
            self.saturated = (0.0, 0.0);
            self.slots = SlotEstimator::default();
        }
    }

    /// Records the total number of requests in flight at all replicas.
    pub fn record_in_flight(&mut self, in_flight: u32) {
        self.peak_in_flight = self.peak_in_flight.max(f64::from(in_flight));
    }

    /// Records that saturated replicas served `requests` in `seconds` of replica time.
    pub fn record_saturated(&mut self, requests: f64, seconds: f64) {
        let (past_requests, past_seconds) = self.saturated;
        let requests = past_requests + requests;
        let seconds = past_seconds + seconds;
        let factor =
            (SATURATED_WINDOW_REQUESTS.max(TURNOVERS * self.peak_in_flight) / requests).min(1.0);
        self.saturated = (factor * requests, factor * seconds);
    }

    /// True once the estimate rests on many requests of the current mix.
    pub fn is_settled(&self) -> bool {
        total_requests(&self.buckets) > REQUEST_WINDOW
    }

    /// Returns `None` before the first request.
    pub fn mean_duration_s(&self) -> Option<f64> {
        let seconds: f64 = self.buckets.iter().map(|bucket| bucket.seconds).sum();
        (!self.buckets.is_empty()).then(|| seconds / total_requests(&self.buckets))
    }

    /// True once enough requests have shared a replica to tell whether it serves them in parallel.
    pub(crate) fn has_seen_concurrency(&self) -> bool {
        let shared = self.buckets.iter().filter(|bucket| bucket.size > 1);
        shared.map(|bucket| bucket.requests).sum::<f64>() >= MIN_SHARED
    }

    /// Returns the share that is late at any concurrency: the minimum over all prefixes of the buckets.
    fn base_late_share(&self) -> f64 {
        let mut late = 0.0;
        // One imaginary punctual request keeps a nearly empty bucket from giving a high share.
        let mut requests = 1.0;
        let mut min_share: f64 = 1.0;
        for bucket in &self.buckets {
            late += bucket.late;
            requests += bucket.requests;
            min_share = min_share.min(late / requests);
        }
        min_share
    }

    /// Scales all samples by `factor`, so that a once overloaded concurrency is tried again.
    pub fn decay(&mut self, factor: f64) {
        self.peak_in_flight *= factor;
        self.slots.update(factor);
        let (requests, seconds) = self.saturated;
        let time_factor = if requests * factor < MIN_SATURATED_REQUESTS {
            factor
        } else {
            factor.powf(TIME_DECAY_EXPONENT)
        };
        self.saturated = (requests * factor, seconds * time_factor);
        for bucket in &mut self.buckets {
            bucket.scale(factor.max(MIN_BUCKET_REQUESTS / bucket.requests).min(1.0));
        }
    }

    /// Returns `None` before the first response. `gpu_busy` is the GPU utilisation from 0 to 1.
    pub fn estimate(&self, gpu_busy: Option<f64>) -> Option<ReplicaCapacity> {
        self.estimate_with_limit(None, gpu_busy)
    }

    /// Finds the best throughput below the first overloaded bucket. Returns `None` if there are no buckets.
    fn scan_buckets(&self, base_late: f64) -> Option<ThroughputScan> {
        let (first, others) = self.buckets.split_first()?;
        let mut size = f64::from(first.size);
        let mut rate = size * first.requests / first.seconds.max(MIN_REQUEST_S * first.requests);
        let mut best = rate;
        let mut has_headroom = true;
        for (index, bucket) in others.iter().enumerate() {
            best = bucket.cap_rate(best);
            let span = &others[index..others.len().min(index + OVERLOAD_SPAN)];
            if is_overloaded(&span[..1], base_late) && is_overloaded(span, base_late) {
                has_headroom = false;
                break;
            }
            let previous = rate;
            let growth = f64::from(bucket.size) / size;
            size = f64::from(bucket.size);
            let smoothed_rate = size * (bucket.requests + PRIOR_REQUESTS)
                / (bucket.seconds + PRIOR_REQUESTS * size / previous);
            rate = bucket.cap_rate(smoothed_rate);
            best = best.max(rate);
            if bucket.requests >= RELIABLE_REQUESTS {
                has_headroom = rate / previous > growth.powf(MIN_SCALING_EXPONENT);
            }
        }
        Some(ThroughputScan {
            best_rate: best,
            concurrency: size,
            has_headroom,
        })
    }

    /// Estimates the capacity of a replica that gets at most `limit` requests at once.
    pub fn estimate_with_limit(
        &self,
        limit: Option<u32>,
        gpu_busy: Option<f64>,
    ) -> Option<ReplicaCapacity> {
        let base_late = self.base_late_share();
        let scan = self.scan_buckets(base_late)?;
        let slot_rate = self.slots.throughput();
        let mut headroom = if !scan.has_headroom || slot_rate.is_some() {
            1.0
        } else if gpu_busy.is_some_and(|busy| busy > BUSY_UTILISATION) {
            BUSY_HEADROOM
        } else {
            IDLE_HEADROOM
        };
        if let Some(limit) = limit {
            headroom = (f64::from(limit) / scan.concurrency).clamp(1.0, headroom);
        }

        let (delivered, seconds) = self.saturated;
        let (rate, rate_headroom) = if delivered >= MIN_SATURATED_REQUESTS {
            (delivered / seconds, 1.0)
        } else {
            let best = scan.best_rate;
            (slot_rate.map_or(best, |max| best.min(max)), headroom)
        };
        let observed_rpm = 60.0 * rate;
        let estimate = ReplicaCapacity {
            rpm: observed_rpm * rate_headroom,
            observed_rpm,
            concurrency: scan.concurrency * headroom,
            base_late_share: base_late,
        };
        (estimate.rpm.is_finite() && estimate.rpm > 0.0).then_some(estimate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a server with `slots` slots and one-second requests, which may wait 1.5 s for a slot.
    fn estimate_for(slots: u32, max_in_flight: u32, gpu_busy: Option<f64>) -> ReplicaCapacity {
        let mut capacity = CapacityEstimator::default();
        for in_flight in 1..=max_in_flight {
            let seconds = (f64::from(in_flight) / f64::from(slots)).max(1.0);
            let late = if seconds > 2.5 { 300 } else { 0 };
            capacity.record(in_flight, 300, late, 300.0 * seconds);
        }
        capacity.estimate(gpu_busy).unwrap()
    }

    #[test]
    fn cheap_requests_do_not_inflate_capacity() {
        let rpm = |capacity: &CapacityEstimator| capacity.estimate(None).unwrap().rpm;
        // Polls of 1 ms, then requests of 6 s. Four of those at once make 40 a minute, times `IDLE_HEADROOM`.
        let mut after_polls = CapacityEstimator::default();
        after_polls.record(1, 400, 0, 0.4);
        assert!(rpm(&after_polls) > 10_000.0);
        for in_flight in 1..=4 {
            after_polls.record(in_flight, 2, 0, 12.0);
        }
        assert!(rpm(&after_polls) <= 60.0, "{}", rpm(&after_polls));

        // If cheap and expensive requests alternate, the bound is higher by `RATE_CAP_FACTOR`.
        let mut mixed = CapacityEstimator::default();
        for _ in 0..30 {
            mixed.record(1, 20, 0, 6.0);
            mixed.record(4, 1, 0, 6.0);
        }
        assert!(rpm(&mixed) <= 90.0, "{}", rpm(&mixed));
    }

    #[test]
    fn there_is_no_estimate_before_first_response() {
        assert_eq!(CapacityEstimator::default().estimate(None), None);
    }

    #[test]
    fn saturated_server_is_measured_at_rate_of_its_slots() {
        for (slots, max_in_flight) in [(1, 2), (1, 9), (8, 12), (8, 40)] {
            let ratio = estimate_for(slots, max_in_flight, None).rpm / f64::from(60 * slots);
            assert!(
                (0.97..1.01).contains(&ratio),
                "{slots} {max_in_flight}: {ratio}"
            );
        }
        // 8 slots serve 20 requests within the target of 2.5 s.
        assert_eq!(estimate_for(8, 40, None).concurrency, 20.0);
    }

    #[test]
    fn unsaturated_server_gets_more_headroom_if_its_gpus_are_idle() {
        // 4 requests in flight show 240 a minute, and the 8 slots could serve 480.
        let [idle, busy] = [0.2, 0.9].map(|busy| estimate_for(8, 4, Some(busy)).rpm);
        assert!(240.0 < busy && busy < idle && idle < 480.0, "{busy} {idle}");
    }
}
