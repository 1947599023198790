//! From what gateways count of one service to its number of replicas. Leaders and the request-level simulator both run this.

use berth_types::gateway::{CROWDS, Counts};

use crate::capacity::{Capacity, Measure};
use crate::misses::MissFloor;
use crate::network::Network;
use crate::observer::{Observer, Sight};
use crate::scaler::{Basis, Decision, Scaler, Situation, Terms};
use crate::{MINUTE, TICK_S};

/// What stays of a measured capacity after a tick, which halves it in a day.
const KEPT: f64 = 0.999_92;
/// A settled capacity rises by at most this factor in a tick. A wrong rise would stop replicas that take long to start again.
const MOST_RISE: f64 = 1.02;
/// Replicas that are full miss the target for at least this share of the requests.
const LATE_SHARE: f64 = 0.1;
/// Multiples of the error budget beyond which sustained misses add replicas: under the reactive rule, and under the forecast, whose
/// margin spends the budget over a day.
const MISS_TOLERANCE: (f64, f64) = (1.5, 5.0);
/// A server that may handle only one request at a time is not scaled down beyond this utilisation.
const SERIAL_UTILISATION: f64 = 0.8;
/// Stands for a capacity that is not known yet.
const UNKNOWN: f64 = 1e12;

/// What is known of a service at the end of a tick, apart from its requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Fewest and most replicas.
    pub range: (u32, u32),
    /// Share of requests that may miss.
    pub budget: f64,
    /// The latency target.
    pub within_s: f64,
    /// From a start until a replica is ready.
    pub start_s: f64,
    /// Replicas that serve.
    pub ready: u32,
    /// Replicas that were asked for.
    pub wanted: u32,
    /// The owner's limit on the in-flight requests of a replica.
    pub max_concurrency: Option<u32>,
    /// Mean utilisation of the replicas' GPUs, from 0 to 1.
    pub gpu_utilisation: Option<f64>,
    /// Mean power draw of the replicas' GPUs, in watts.
    pub gpu_watts: Option<f64>,
    /// What a GPU is worth to jobs: 0 if none waits, up to 1.
    pub worth: f64,
}

/// A tick that is over.
#[derive(Clone, Copy, Debug)]
pub struct Review {
    /// What the scaler was told of the service.
    pub terms: Terms,
    /// What it was told of the tick.
    pub situation: Situation,
    /// What it was told of the past.
    pub sight: Sight,
    /// `None` before the first response.
    pub measure: Option<Measure>,
    /// All requests that came, and all that missed the target.
    pub requests: u64,
    /// See `requests`.
    pub missed: u64,
    /// Mean number of requests at the gateways and the replicas together.
    pub in_flight: f64,
    /// Requests that were late rather than failed, and that more replicas could have served in time.
    pub late: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    requests: u64,
    light: u64,
    answered: u64,
    /// Requests that probably waited too long inside a replica, which gateways cannot see without a stream.
    queued_late: u64,
    missed: u64,
    /// Looks at the gateways, with the sums of the requests at replicas and in queues.
    looks: u64,
    open: u64,
    held: u64,
    /// The shortest queue of all looks. A queue that empties is no backlog.
    least_held: Option<u32>,
    /// Requests at replicas, at the last look.
    last_open: u32,
    /// Requests at replicas when the tick began.
    first_open: u32,
}

impl Tally {
    /// The late ones among so many misses. Requests without an answer may have failed, which no further replica prevents.
    fn late(&self, missed: f64) -> f64 {
        let unanswered = (self.requests - self.light + u64::from(self.first_open))
            .saturating_sub(self.answered + u64::from(self.last_open));
        (missed - unanswered as f64).max(self.queued_late as f64)
    }
}

/// Of one service.
#[derive(Clone, Debug, Default)]
pub struct Autoscaler {
    /// Has the history and the forecast.
    pub observer: Observer,
    /// Decides.
    pub scaler: Scaler,
    /// What a replica can serve.
    pub capacity: Capacity,
    tally: Tally,
    miss_floor: MissFloor,
    /// The requests in flight over about a minute.
    mean_in_flight: f64,
    /// The latency target at the last tick.
    within_s: Option<f64>,
    idle_ticks: u32,
    peak_watts: f64,
    peak_utilisation: f64,
    /// The capacity of the last tick.
    each: Option<f64>,
    /// The replicas that were ready at the last tick, and for how many ticks in a row requests have queued.
    ready: u32,
    saturated_ticks: u32,
}

impl Autoscaler {
    /// Takes a gateway's report.
    pub fn count(&mut self, counts: &Counts) {
        self.tally.requests += u64::from(counts.requests);
        self.tally.light += u64::from(counts.light.min(counts.requests));
        self.tally.missed += u64::from(counts.missed);
        for (size, level) in CROWDS.into_iter().zip(&counts.answered) {
            self.tally.answered += u64::from(level.requests);
            let seconds = level.busy_us as f64 / 1e6;
            self.capacity
                .take(size, level.requests, level.late, seconds);
            let queueing_s = self
                .capacity
                .slots
                .queueing_s(size, seconds / f64::from(level.requests.max(1)));
            if self.within_s.is_some_and(|within_s| queueing_s > within_s) {
                self.tally.queued_late += u64::from(level.requests);
            }
        }
    }

    /// Takes the requests that are at each replica and in queues now, summed over all gateways. To be called several times in a tick.
    pub fn look(&mut self, replicas: impl Iterator<Item = u32>, held: u32) {
        let mut open = 0u32;
        for at_replica in replicas {
            self.capacity.slots.sample(at_replica);
            open = open.saturating_add(at_replica);
        }
        let tally = &mut self.tally;
        tally.looks += 1;
        tally.open += u64::from(open);
        tally.held += u64::from(held);
        tally.least_held = Some(tally.least_held.map_or(held, |least| least.min(held)));
        tally.last_open = open;
        self.capacity.take_open(open);
    }

    /// Throughput counts once the queue has lasted as long as a request does, since responses lag behind arrivals by that.
    fn measure_saturation(&mut self, tally: &Tally, ready: u32, has_queue: bool) {
        let has_changed = std::mem::replace(&mut self.ready, ready) != ready;
        let lasted_s = f64::from(self.saturated_ticks) * TICK_S as f64;
        if has_queue
            && !has_changed
            && (self.capacity.duration_s()).is_some_and(|lag_s| lasted_s >= lag_s)
        {
            (self.capacity).take_saturated(tally.answered as f64, f64::from(ready) * TICK_S as f64);
        }
        self.saturated_ticks = if has_queue && !has_changed && ready > 0 {
            self.saturated_ticks + 1
        } else {
            0
        };
    }

    /// GPUs that idle between bursts say nothing of the headroom during one, so their peak utilisation counts.
    fn measure(&mut self, facts: &Facts) -> Option<Measure> {
        self.within_s = Some(facts.within_s);
        self.capacity.fade(KEPT);
        self.peak_utilisation =
            (facts.gpu_utilisation.unwrap_or(0.0)).max(self.peak_utilisation * KEPT);
        let measure =
            (self.capacity).measure_within(facts.max_concurrency, Some(self.peak_utilisation))?;
        let settled = self.each.filter(|_| self.capacity.is_settled());
        let most = settled.map_or(UNKNOWN, |before| before * MOST_RISE);
        Some(Measure {
            each: measure.each.min(most),
            observed: measure.observed.min(most),
            ..measure
        })
    }

    /// Ends a tick, which is counted since 1970.
    pub fn review(&mut self, tick: u64, facts: &Facts) -> Review {
        let tally = std::mem::take(&mut self.tally);
        self.tally.first_open = tally.last_open;
        let requests = (tally.requests - tally.light) as f64;
        let mut sight = self.observer.count(tick, requests as f32, facts.start_s);
        self.idle_ticks = match tally.requests {
            0 => self.idle_ticks.saturating_add(1),
            _ => 0,
        };
        sight.idle = self.idle_ticks;
        let measure = self.measure(facts);
        self.each = measure.map(|measure| measure.each);
        let each = self.each.unwrap_or(UNKNOWN);
        let at_once = (facts.max_concurrency.map(f64::from))
            .or(measure.map(|measure| measure.at_once))
            .unwrap_or(UNKNOWN);
        let late_alone = measure.map_or(0.0, |measure| measure.late_alone);
        let [open, held] =
            [tally.open, tally.held].map(|sum| sum as f64 / tally.looks.max(1) as f64);
        let ready = f64::from(facts.ready);
        let busy = (requests * MINUTE as f64 / each / ready.max(1.0)).min(1.0);
        self.peak_watts = facts.gpu_watts.unwrap_or(0.0).max(self.peak_watts * KEPT);
        let missed = (tally.missed as f64 - late_alone * requests).max(0.0);
        // Open requests may be idle streams, so they pass for a queue only while requests miss the target.
        let inside = match missed > facts.budget.max(LATE_SHARE) * requests {
            true => (open - ready * at_once).max(0.0),
            false => 0.0,
        };
        let situation = Situation {
            ready: facts.ready,
            wanted: facts.wanted,
            queue: f64::from(tally.least_held.unwrap_or(0)) + inside,
            in_flight: (open / at_once).min(ready),
            has_requests: tally.last_open > 0 || held > 0.0,
            requests,
            missed,
            busy,
            gpu_utilisation: facts.gpu_utilisation,
            gpu_power: (facts.gpu_watts).map(|watts| watts / self.peak_watts.max(1.0)),
            worth: facts.worth,
        };
        self.measure_saturation(&tally, facts.ready, situation.queue >= 1.0);
        Review {
            terms: Terms {
                least: facts.range.0,
                most: facts.range.1,
                budget: facts.budget,
                each,
                start_s: facts.start_s,
            },
            situation,
            sight,
            measure,
            requests: tally.requests,
            missed: tally.missed,
            in_flight: open + held,
            late: tally.late(missed),
        }
    }

    /// The number of replicas after that tick. Without a network, the reactive rule decides.
    pub fn decide(&mut self, review: &Review, network: Option<&Network>) -> Decision {
        let (terms, now) = (&review.terms, &review.situation);
        let mut decision = self.scaler.decide(network, terms, &review.sight, now);
        let tolerance = if decision.basis == Basis::Learned {
            MISS_TOLERANCE.1
        } else {
            MISS_TOLERANCE.0
        };
        let floor = self
            .miss_floor
            .update(now, review.late, tolerance * terms.budget);
        self.mean_in_flight += (review.in_flight - self.mean_in_flight) / MINUTE as f64;
        if decision.basis == Basis::Idle {
            return decision;
        }
        if !self.capacity.has_seen_concurrency() {
            let busy = review.in_flight.max(self.mean_in_flight);
            let serial = (busy / SERIAL_UTILISATION).ceil() as u32;
            decision.replicas = decision
                .replicas
                .max(serial.min(now.wanted).min(terms.most));
        }
        if floor.min(terms.most) > decision.replicas {
            (decision.replicas, decision.basis) = (floor.min(terms.most), Basis::Misses);
        }
        decision
    }
}
