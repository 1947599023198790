//! What one replica can serve within its target, from how requests have fared by the crowd that they met at it.
//!
//! With `k` requests open that take `d` each, a replica serves `k / d` (Little, 1961). Its capacity is the most of that among the crowds
//! that are in time. A server that batches shows it only under load, so while no crowd has been too much, a little more is assumed.
//!
//! That is only an estimate, which is too high where prompts are the bottleneck. What replicas have delivered while requests were
//! queueing is their capacity whatever the bottleneck, and replaces the estimate once there is enough of it.
//! A server with few slots is recognised without a lasting queue, and credited with no more than those complete.
//!
//! All that holds for one mix of requests. When requests become much dearer or cheaper, the measurement starts again.

use serde::{Deserialize, Serialize};

use crate::slots::SlotEstimator;

/// The newest so many requests of a crowd count.
const MOST_REQUESTS: f64 = 400.0;
/// A crowd is taken to serve no more than the one before, as if by so many requests.
const DOUBT: f64 = 5.0;
/// A crowd is too much if this share more is late than of requests that are alone, and at least so many requests.
const TOO_LATE: (f64, f64) = (0.05, 2.0);
/// Times the capacity that was seen: while GPUs were mostly idle or not read, and otherwise.
const HOPE: (f64, f64) = (1.5, 1.15);
/// The mix has changed if so many requests took so many times as long as their crowds did before, or as short.
const DRIFT: (f64, f64) = (200.0, 3.0);
/// It has also if so many in a row took so many times as long: work has come after a time of polls.
const JUMP: (f64, f64) = (3.0, 20.0);
/// A crowd of at least so many requests caps the throughput of smaller ones at so many times its own. What is faster than that was
/// made of cheaper requests.
const CAP: (f64, f64) = (10.0, 1.5);
/// Requests that saturated replicas must have delivered, and the number of newest ones that count.
const SATURATED: (f64, f64) = (30.0, 4_000.0);
/// Requests that must have shared a replica before it counts as serving them in parallel.
const MIN_SHARED: f64 = 40.0;
/// Their time fades faster than their number by this power, so that a capacity that was measured too low is tried again.
const OPTIMISM: f64 = 1.2;
/// The short requests of a burst end first, and the long ones last. So every sample spans so many times the peak of in-flight requests.
const TURNOVERS: f64 = 5.0;
/// The last requests of a burst, as a share of its peak, may all be far slower than the mean.
const TAIL: f64 = 0.05;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Crowd {
    size: u32,
    requests: f64,
    late: f64,
    seconds: f64,
}

impl Crowd {
    fn keep(&mut self, share: f64) {
        for sum in [&mut self.requests, &mut self.late, &mut self.seconds] {
            *sum *= share;
        }
    }
}

/// Of the replicas of one service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Capacity {
    /// The smallest first.
    crowds: Vec<Crowd>,
    /// Requests that saturated replicas have delivered, and the replica-seconds that this took.
    #[serde(default)]
    saturated: (f64, f64),
    #[serde(default)]
    pub(crate) slots: SlotEstimator,
    #[serde(skip)]
    drift: Drift,
    /// The recent peak of in-flight requests at all replicas together.
    #[serde(skip)]
    peak_open: f64,
}

/// The newest requests: how many, the seconds that they took, and the seconds that were expected of their crowds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Drift {
    requests: f64,
    seconds: f64,
    expected: f64,
    /// Requests in a row that took far longer.
    slow: f64,
}

impl Drift {
    /// True if the mix has changed.
    fn add(&mut self, requests: f64, seconds: f64, expected: f64, peak_open: f64) -> bool {
        self.requests += requests;
        self.seconds += seconds;
        self.expected += expected;
        self.slow = if seconds > JUMP.1 * expected {
            self.slow + requests
        } else {
            0.0
        };
        let ratio = (self.seconds / self.expected).max(self.expected / self.seconds);
        let is_full = self.requests >= DRIFT.0.max(TURNOVERS * peak_open);
        let has_changed = self.slow >= JUMP.0.max(TAIL * peak_open) || is_full && ratio > DRIFT.1;
        if has_changed || is_full {
            *self = Self::default();
        }
        has_changed
    }
}

/// What one replica can do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measure {
    /// Requests a minute.
    pub each: f64,
    /// The part of `each` that was measured, without what is assumed of an unsaturated replica.
    pub observed: f64,
    /// Open requests that it was seen to take in time, or is assumed to.
    pub at_once: f64,
    /// Share that is late in the smallest crowd: more replicas do not help these.
    pub late_alone: f64,
}

impl Capacity {
    /// Requests that have met a crowd of this size, themselves included, and the seconds that they took in all.
    pub fn take(&mut self, size: u32, requests: u32, late: u32, seconds: f64) {
        if requests == 0 {
            return;
        }
        let nearest = (self.crowds.iter().rev())
            .find(|crowd| crowd.size <= size && crowd.requests >= 4.0 * DOUBT)
            .map(|crowd| {
                (
                    crowd.seconds / crowd.requests,
                    f64::from(size) / f64::from(crowd.size),
                )
            });
        if let Some((each_s, growth)) = nearest {
            // In a larger crowd, a request takes between as long and proportionally longer.
            let least = each_s * f64::from(requests);
            let expected = seconds.clamp(least, (least * growth).max(least));
            if (self.drift).add(f64::from(requests), seconds, expected, self.peak_open) {
                (self.crowds, self.saturated, self.slots) = Default::default();
            }
        }
        self.slots.record(size, f64::from(requests), seconds);
        let at = self.crowds.partition_point(|crowd| crowd.size < size);
        if self.crowds.get(at).is_none_or(|crowd| crowd.size != size) {
            self.crowds.insert(
                at,
                Crowd {
                    size,
                    ..Crowd::default()
                },
            );
        }
        let crowd = &mut self.crowds[at];
        crowd.requests += f64::from(requests);
        crowd.late += f64::from(late.min(requests));
        crowd.seconds += seconds;
        crowd.keep((MOST_REQUESTS.max(TURNOVERS * self.peak_open) / crowd.requests).min(1.0));
    }

    /// So many requests are in flight at all replicas together.
    pub fn take_open(&mut self, open: u32) {
        self.peak_open = self.peak_open.max(f64::from(open));
    }

    /// Saturated replicas have delivered so many requests in so many replica-seconds.
    pub fn take_saturated(&mut self, requests: f64, seconds: f64) {
        let (requests, seconds) = (self.saturated.0 + requests, self.saturated.1 + seconds);
        let kept = (SATURATED.1.max(TURNOVERS * self.peak_open) / requests).min(1.0);
        self.saturated = (kept * requests, kept * seconds);
    }

    /// True once it rests on many requests of the present mix.
    pub fn is_settled(&self) -> bool {
        self.crowds.iter().map(|crowd| crowd.requests).sum::<f64>() > MOST_REQUESTS
    }

    /// The mean seconds of a request; `None` before the first.
    pub fn duration_s(&self) -> Option<f64> {
        let sum = |of: fn(&Crowd) -> f64| self.crowds.iter().map(of).sum::<f64>();
        (!self.crowds.is_empty()).then(|| sum(|crowd| crowd.seconds) / sum(|crowd| crowd.requests))
    }

    /// True once enough requests have shared a replica to tell whether it serves them in parallel.
    pub(crate) fn has_seen_concurrency(&self) -> bool {
        let shared = self.crowds.iter().filter(|crowd| crowd.size > 1);
        shared.map(|crowd| crowd.requests).sum::<f64>() >= MIN_SHARED
    }

    /// The share that is late whatever the crowd: the lowest among the smallest crowds taken together.
    fn late_alone(&self) -> f64 {
        let shares = self
            .crowds
            .iter()
            .scan((0.0, 1.0), |(late, requests), crowd| {
                (*late, *requests) = (*late + crowd.late, *requests + crowd.requests);
                Some(*late / *requests)
            });
        shares.fold(1.0, f64::min)
    }

    /// Keeps this share of what was seen, so that a crowd that was once too much is tried again.
    pub fn fade(&mut self, share: f64) {
        self.peak_open *= share;
        self.slots.review(share);
        let (requests, seconds) = self.saturated;
        self.saturated = match requests * share < SATURATED.0 {
            true => (requests * share, seconds * share),
            false => (requests * share, seconds * share.powf(OPTIMISM)),
        };
        self.crowds
            .iter_mut()
            .for_each(|crowd| crowd.keep(share.max(1e-3 / crowd.requests).min(1.0)));
    }

    /// `None` before the first answer. `gpu_busy` is from 0 to 1.
    pub fn measure(&self, gpu_busy: Option<f64>) -> Option<Measure> {
        self.measure_within(None, gpu_busy)
    }

    /// The measure of a replica that gets at most `limit` requests at once.
    pub fn measure_within(&self, limit: Option<u32>, gpu_busy: Option<f64>) -> Option<Measure> {
        let (first, others) = self.crowds.split_first()?;
        let late_alone = self.late_alone();
        let is_too_much = |crowds: &[Crowd]| {
            let sum = |of: fn(&Crowd) -> f64| crowds.iter().map(of).sum::<f64>();
            let (late, requests) = (sum(|crowd| crowd.late), sum(|crowd| crowd.requests));
            late - late_alone * requests >= TOO_LATE.1.max(TOO_LATE.0 * requests)
        };
        let mut size = f64::from(first.size);
        let mut rate = size * first.requests / first.seconds.max(1e-6 * first.requests);
        let (mut best, mut has_more) = (rate, true);
        for (at, crowd) in others.iter().enumerate() {
            if crowd.requests >= CAP.0 {
                best = best.min(CAP.1 * f64::from(crowd.size) * crowd.requests / crowd.seconds);
            }
            // A few long prompts can be late in any crowd, so the next larger ones must agree.
            if is_too_much(&others[at..=at]) && is_too_much(&others[at..others.len().min(at + 3)]) {
                has_more = false;
                break;
            }
            let (before, growth) = (rate, f64::from(crowd.size) / size);
            size = f64::from(crowd.size);
            rate = size * (crowd.requests + DOUBT) / (crowd.seconds + DOUBT * size / before);
            if crowd.requests >= CAP.0 {
                rate = rate.min(CAP.1 * size * crowd.requests / crowd.seconds);
            }
            best = best.max(rate);
            if crowd.requests >= 4.0 * DOUBT {
                has_more = rate / before > growth.powf(0.3);
            }
        }
        let slot_rate = self.slots.throughput();
        let hope = match gpu_busy {
            _ if !has_more || slot_rate.is_some() => 1.0,
            Some(busy) if busy > 0.6 => HOPE.1,
            _ => HOPE.0,
        };
        let hope = limit.map_or(hope, |limit| (f64::from(limit) / size).clamp(1.0, hope));
        let (delivered, seconds) = self.saturated;
        let (rate, assumed) = if delivered >= SATURATED.0 {
            (delivered / seconds, 1.0)
        } else {
            (slot_rate.map_or(best, |most| best.min(most)), hope)
        };
        let observed = 60.0 * rate;
        let measure = Measure {
            each: observed * assumed,
            observed,
            at_once: size * hope,
            late_alone,
        };
        (measure.each.is_finite() && measure.each > 0.0).then_some(measure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of a server with so many slots that take a second, under a target of 1.5 s until a request has its slot.
    fn measured(slots: u32, most_open: u32, gpu_busy: Option<f64>) -> Measure {
        let mut capacity = Capacity::default();
        for open in 1..=most_open {
            let seconds = (f64::from(open) / f64::from(slots)).max(1.0);
            capacity.take(
                open,
                300,
                if seconds > 2.5 { 300 } else { 0 },
                300.0 * seconds,
            );
        }
        capacity.measure(gpu_busy).unwrap()
    }

    #[test]
    fn cheap_requests_do_not_pass_for_the_capacity() {
        let each = |capacity: &Capacity| capacity.measure(None).unwrap().each;
        let mut after_polls = Capacity::default();
        after_polls.take(1, 400, 0, 0.4);
        assert!(each(&after_polls) > 10_000.0);
        (1..=4).for_each(|open| after_polls.take(open, 2, 0, 12.0));
        assert!(each(&after_polls) <= 60.0, "{}", each(&after_polls));

        let mut mixed = Capacity::default();
        for _ in 0..30 {
            mixed.take(1, 20, 0, 6.0);
            mixed.take(4, 1, 0, 6.0);
        }
        assert!(each(&mixed) <= 90.0, "{}", each(&mixed));
    }

    #[test]
    fn the_rate_of_a_full_server_is_found_and_one_with_room_is_trusted_with_more() {
        assert_eq!(Capacity::default().measure(None), None);
        for (slots, most_open) in [(1, 2), (1, 9), (8, 12), (8, 40)] {
            let each = measured(slots, most_open, None).each / f64::from(60 * slots);
            assert!((0.97..1.01).contains(&each), "{slots} {most_open}: {each}");
        }
        assert_eq!(measured(8, 40, None).at_once, 20.0);
        let [idle, busy] = [0.2, 0.9].map(|busy| measured(8, 4, Some(busy)).each);
        assert!(240.0 < busy && busy < idle && idle < 480.0, "{busy} {idle}");
    }
}
