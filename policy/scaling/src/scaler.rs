//! The number of replicas, tick by tick.
//!
//! Replicas are kept in a band: fewer than its lower end grow to that, more than its upper end shrink to that. The forecast and a margin
//! give the band, in units of the forecast's own error, and the network corrects both ends. The margin follows the budget of misses, so
//! nobody has to tune it. Without a forecast, or while the guard has tripped, a reactive rule decides.
//!
//! Whatever was learned, the work in flight is a lower bound, and a lasting backlog adds replicas.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::forecast::{Estimate, LEVELS, Outlook};
use crate::network::Network;
use crate::observer::Sight;
use crate::{DAY, MINUTE, TICK_S};

/// The margin aims at this share of the misses that are allowed.
const AIM: f64 = 0.8;
/// A day's budget that is missed beyond the aim raises the margin by so much.
const GAIN: f64 = 1.0;
/// One tick raises it by at most so much: a burst out of nowhere says little about the next.
const MOST_RISE: f64 = 0.05;
const MARGINS: (f64, f64) = (-3.0, 16.0);
const FIRST_MARGIN: f64 = 3.0;
/// The guard trips when so many more ticks have missed a tenth of their requests than have not, and holds for so many.
const GUARD: (u32, u32) = (20 * MINUTE as u32, 60 * MINUTE as u32);
/// The reactive rule wants so much more than the load.
const HEADROOM: f64 = 1.3;
/// Times as long as a start takes, and the least and most seconds: for which the reactive rule remembers a peak, and for which the last
/// replica stays without a request.
const HOLD: (f64, f64, f64) = (2.5, 30.0, 900.0);
const IDLE: (f64, f64, f64) = (10.0, 60.0, 3_600.0);
/// Ticks of misses with a queue that does not shrink, after which replicas are added.
const BACKLOG_TICKS: u32 = 3;
/// A queue shrinks if less than this share of it is left after a tick.
const SHRINKING: f64 = 0.9;

/// What the owner has stated, and what was measured of the replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Terms {
    /// Fewest replicas.
    pub least: u32,
    /// Most replicas.
    pub most: u32,
    /// Share of requests that may miss.
    pub budget: f64,
    /// Requests a minute that one replica serves.
    pub each: f64,
    /// From a start until a replica is ready.
    pub start_s: f64,
}

/// How a service has fared in the last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Situation {
    /// Replicas that serve.
    pub ready: u32,
    /// Replicas that were asked for.
    pub wanted: u32,
    /// Requests that wait for room.
    pub queue: f64,
    /// Replicas that the requests in flight fill; at most `ready`.
    pub in_flight: f64,
    /// Some request is in flight or waits, so the last replica must stay.
    pub has_requests: bool,
    /// Requests that came, and those that missed.
    pub requests: f64,
    /// See `requests`.
    pub missed: f64,
    /// How busy the ready replicas were, from 0 to 1.
    pub busy: f64,
    /// NVML's utilisation of their GPUs, from 0 to 1.
    pub gpu_utilisation: Option<f64>,
    /// NVML's power draw of their GPUs, as a share of its recent peak.
    pub gpu_power: Option<f64>,
    /// What a GPU is worth to jobs: 0 if none waits, up to 1.
    pub worth: f64,
}

/// Who decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Basis {
    /// The reactive rule, since the learned policy has no say.
    Rule,
    /// The same, since there is no forecast yet.
    #[default]
    NoHistory,
    /// The same, since too much was missed for too long.
    Guard,
    /// Forecast and network.
    Learned,
    /// No request has come for a while, and none is expected.
    Idle,
    /// Requests have queued and missed the target for a while.
    Backlog,
    /// With fewer replicas, requests kept missing the target, though no queue lasted.
    Misses,
}

/// A number of replicas, with its reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Decision {
    /// How many.
    pub replicas: u32,
    /// Who decided.
    pub basis: Basis,
    /// Replicas that the last minute's requests kept busy, or that those in flight fill while others wait.
    pub load: f64,
    /// The same as forecast for when a new one is ready, or the recent peak that the rule goes by.
    pub expected: f64,
    /// The band.
    pub band: (u32, u32),
}

/// What a scaler has learned of a service beside its history.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Margin(pub f64);

impl Default for Margin {
    fn default() -> Self {
        Self(FIRST_MARGIN)
    }
}

/// Of one service.
#[derive(Clone, Debug, Default)]
pub struct Scaler {
    /// In units of the forecast's error.
    pub margin: Margin,
    /// The margin stays as it is: for lessons.
    pub is_fixed: bool,
    /// Peaks of the load that no later one has passed, each with its tick.
    peaks: VecDeque<(u64, f64)>,
    tick: u64,
    grown_at: u64,
    bad_ticks: u32,
    guarded_until: u64,
    backlog: Backlog,
}

#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    /// For how many ticks in a row it has not shrunk.
    ticks: u32,
    /// Its requests, and whether they miss the target.
    queue: f64,
    is_late: bool,
}

/// Replicas that work off the queue while one more would start.
fn to_work_off(terms: &Terms, now: &Situation) -> f64 {
    now.queue / terms.each * 60.0 / terms.start_s.max(60.0)
}

fn ticks_of((times, least_s, most_s): (f64, f64, f64), start_s: f64) -> u64 {
    (times * start_s).clamp(least_s, most_s) as u64 / TICK_S
}

/// Like a logarithm for large values, and like the value for small ones.
fn squash(value: f32) -> f32 {
    2.0 * value / (1.0 + (1.0 + 2.0 * value.abs()).sqrt()) / 1.5
}

fn replicas(root: f32, terms: &Terms) -> u32 {
    (f64::from(root.max(0.0)).powi(2) / terms.each).ceil() as u32
}

/// No forecast is taken to be better than a few percent.
fn unit(estimate: Estimate, sight: &Sight) -> f32 {
    estimate.error() + 0.01 * estimate.mean() + 0.005 * sight.day + 1e-3
}

impl Scaler {
    /// Without a network, the reactive rule decides.
    pub fn decide(
        &mut self,
        network: Option<&Network>,
        terms: &Terms,
        sight: &Sight,
        now: &Situation,
    ) -> Decision {
        self.tick += 1;
        let mut decision = self.by_rule(terms, sight, now);
        let mut is_expected = false;
        if let Some((network, outlook)) = network.zip(sight.outlook) {
            self.heed_misses(terms, sight, now);
            let band = self.band(network, terms, (sight, &outlook), now);
            is_expected = outlook.soon.at(self.margin.0 as f32) > 0.7;
            if self.tick < self.guarded_until {
                decision.basis = Basis::Guard;
                decision.band = (decision.band.0.max(band.0), decision.band.1.max(band.1));
            } else {
                (decision.basis, decision.band) = (Basis::Learned, band);
                decision.expected = f64::from(outlook.ahead.mean()).powi(2) / terms.each;
            }
        } else if network.is_none() {
            decision.basis = Basis::Rule;
        }
        let (grow, keep) = decision.band;
        // A new leader has seen neither the recent peaks nor all of its first tick.
        let is_new = self.tick <= ticks_of(HOLD, terms.start_s);
        let keep = if now.queue > 0.0 || is_new {
            u32::MAX
        } else {
            keep
        };
        let in_use = now.in_flight.ceil() as u32;
        let mut replicas = (now.wanted).clamp(grow.max(1), keep.max(in_use).max(grow).max(1));
        if let Some(needed) = (self.for_backlog(terms, now)).filter(|needed| *needed > replicas) {
            (replicas, decision.basis) = (needed, Basis::Backlog);
        }
        let is_idle = u64::from(sight.idle) >= ticks_of(IDLE, terms.start_s)
            || now.wanted == 0 && sight.idle > 0;
        if is_idle && !is_expected && now.queue == 0.0 && !now.has_requests {
            (replicas, decision.basis) = (0, Basis::Idle);
        }
        decision.replicas = replicas.clamp(terms.least, terms.most);
        if decision.replicas > now.wanted {
            self.grown_at = self.tick;
        }
        decision
    }

    /// The replicas that a lasting backlog needs. They follow from the ready ones, so no more are added while those start.
    fn for_backlog(&mut self, terms: &Terms, now: &Situation) -> Option<u32> {
        let backlog = &mut self.backlog;
        // A request counts as missed once, so a tick without arrivals has no new misses.
        let is_still_late = backlog.is_late && now.requests == 0.0;
        backlog.is_late =
            now.queue >= 1.0 && (is_still_late || now.missed > terms.budget * now.requests);
        let lasts = now.ready > 0 && backlog.is_late && now.queue >= SHRINKING * backlog.queue;
        (backlog.ticks, backlog.queue) = (if lasts { backlog.ticks + 1 } else { 0 }, now.queue);
        let needed = now.requests * MINUTE as f64 / terms.each + to_work_off(terms, now);
        (backlog.ticks >= BACKLOG_TICKS).then(|| match needed > f64::from(now.ready) {
            true => needed.ceil() as u32,
            // By the measured capacity there would be no backlog, so that is no guide.
            false => now.ready + now.ready.div_ceil(2).min(now.queue as u32),
        })
    }

    /// The recent peak with some headroom, and room to work off the queue.
    fn by_rule(&mut self, terms: &Terms, sight: &Sight, now: &Situation) -> Decision {
        let [half_minute, load] = [1, 2].map(|at| f64::from(sight.means[at]).powi(2) / terms.each);
        let load = if now.queue > 0.0 {
            load.max(now.in_flight)
        } else {
            load
        };
        let (newest, hold) = (load.max(half_minute), ticks_of(HOLD, terms.start_s));
        while self.peaks.pop_back_if(|peak| peak.1 <= newest).is_some() {}
        self.peaks.push_back((self.tick, newest));
        while (self.peaks.pop_front_if(|peak| peak.0 + hold < self.tick)).is_some() {}
        let peak = self.peaks.front().map_or(newest, |peak| peak.1);
        let grow = (HEADROOM * newest + to_work_off(terms, now)).ceil() as u32;
        Decision {
            load,
            expected: peak,
            band: (grow, grow.max((1.1 * HEADROOM * peak).ceil() as u32)),
            ..Decision::default()
        }
    }

    /// Misses count only as far as more replicas could have helped.
    fn heed_misses(&mut self, terms: &Terms, sight: &Sight, now: &Situation) {
        if self.is_fixed || now.wanted >= terms.most && now.missed > 0.0 {
            return;
        }
        let a_day = terms.budget * (f64::from(sight.day).powi(2) * DAY as f64).max(1.0);
        let beyond = (now.missed - AIM * terms.budget * now.requests) / a_day;
        let rise = (GAIN * beyond).min(MOST_RISE);
        self.margin.0 = (self.margin.0 + rise).clamp(MARGINS.0, MARGINS.1);
        self.bad_ticks = match now.missed > now.requests * terms.budget.max(0.02) * 5.0 {
            true => self.bad_ticks + 1,
            false => self.bad_ticks.saturating_sub(1),
        };
        if self.bad_ticks >= GUARD.0 {
            (self.bad_ticks, self.guarded_until) = (0, self.tick + u64::from(GUARD.1));
        }
    }

    fn band(
        &self,
        network: &Network,
        terms: &Terms,
        (sight, outlook): (&Sight, &Outlook),
        now: &Situation,
    ) -> (u32, u32) {
        let (ahead, error) = (outlook.ahead.mean(), unit(outlook.ahead, sight));
        let margin = self.margin.0 as f32;
        let (grow, keep) = (outlook.ahead.at(margin), outlook.soon.at(margin));
        let off = |root: f32| squash((root - ahead) / error);
        let serves = |replicas: u32| (f64::from(replicas) * terms.each).sqrt() as f32;
        let minutes = |ticks: u64| (ticks as f32 / MINUTE as f32).min(120.0).ln_1p() / 2.0 - 1.0;
        let row = [
            1.0,
            off(sight.means[0]),
            off(sight.means[1]),
            off(sight.means[2]),
            off(sight.peaks[0]),
            off(sight.peaks[1]),
            off(sight.busiest[0]),
            off(sight.busiest[1]),
            off(sight.busiest[2]),
            off(sight.busiest[3]),
            off(sight.day),
            off(outlook.until),
            off(outlook.soon.mean()),
            (unit(outlook.soon, sight) / error).ln(),
            (error / (ahead + error)).ln() / 1.5 + 1.5,
            (error / (sight.day + error)).ln() / 1.5 + 1.5,
            squash(serves(1) / error) / 2.0 - 1.0,
            off(outlook.ahead.0[LEVELS - 1]) - 1.0,
            squash((serves(now.wanted) - grow) / error),
            squash((now.queue as f32).sqrt() / error),
            2.0 * now.busy as f32 - 1.0,
            minutes(self.tick - self.grown_at),
            (terms.start_s as f32 / 120.0).ln() / 1.5,
            now.worth as f32 - 1.0,
            (now.gpu_utilisation).map_or(0.0, |share| 2.0 * share as f32 - 1.0),
            (now.gpu_power).map_or(0.0, |share| 2.0 * share as f32 - 1.0),
        ]
        .map(|value| value.clamp(-4.0, 4.0));
        let [up, wide] = network
            .outputs(&row)
            .map(|output| output.clamp(-20.0, 20.0));
        let (grow, keep) = (grow + error * up, keep + error * wide);
        (replicas(grow, terms), replicas(grow.max(keep), terms))
    }
}
