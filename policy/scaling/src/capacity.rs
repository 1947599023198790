//! What one replica can serve within its target, from how requests have fared by the crowd that they met at it.
//!
//! With `k` requests open that take `d` each, a replica serves `k / d` (Little, 1961). Its capacity is the most of that among the crowds
//! that are in time. A server that batches shows it only under load, so while no crowd has been too much, a little more is assumed.

use serde::{Deserialize, Serialize};

/// The newest so many requests of a crowd count.
const MOST_REQUESTS: f64 = 400.0;
/// A crowd is taken to serve no more than the one before, as if by so many requests.
const DOUBT: f64 = 5.0;
/// A crowd is too much if this share more is late than of requests that are alone, and at least so many requests.
const TOO_LATE: (f64, f64) = (0.05, 2.0);
/// Times the capacity that was seen: while GPUs were mostly idle or not read, and otherwise.
const HOPE: (f64, f64) = (1.5, 1.15);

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
}

/// What one replica can do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measure {
    /// Requests a minute.
    pub each: f64,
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
        crowd.keep((MOST_REQUESTS / crowd.requests).min(1.0));
    }

    /// Keeps this share of what was seen, so that a crowd that was once too much is tried again.
    pub fn fade(&mut self, share: f64) {
        self.crowds
            .iter_mut()
            .for_each(|crowd| crowd.keep(share.max(1e-3 / crowd.requests).min(1.0)));
    }

    /// `None` before the first answer. `gpu_busy` is from 0 to 1.
    pub fn measure(&self, gpu_busy: Option<f64>) -> Option<Measure> {
        let (first, others) = self.crowds.split_first()?;
        let late_alone = first.late / (first.requests + 1.0);
        let mut size = f64::from(first.size);
        let mut rate = size * first.requests / first.seconds.max(1e-6 * first.requests);
        let (mut best, mut has_more) = (rate, true);
        for crowd in others {
            let beyond = crowd.late - late_alone * crowd.requests;
            if beyond >= TOO_LATE.1.max(TOO_LATE.0 * crowd.requests) {
                has_more = false;
                break;
            }
            let (before, growth) = (rate, f64::from(crowd.size) / size);
            size = f64::from(crowd.size);
            rate = size * (crowd.requests + DOUBT) / (crowd.seconds + DOUBT * size / before);
            best = best.max(rate);
            if crowd.requests >= 4.0 * DOUBT {
                has_more = rate / before > growth.powf(0.3);
            }
        }
        let hope = match gpu_busy {
            _ if !has_more => 1.0,
            Some(busy) if busy > 0.6 => HOPE.1,
            _ => HOPE.0,
        };
        let measure = Measure {
            each: 60.0 * best * hope,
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
