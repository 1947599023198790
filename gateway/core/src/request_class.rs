//! Requests of one kind. Each kind has its own limit and queue, so that a poll or a cancellation never waits behind generations, and
//! never passes for the work that a replica can do.

use crate::saturation::{Curve, Knee};
use crate::{Call, Micros, SECOND};

/// Kinds that are measured at a time. The last lane takes all further kinds, and has no limit.
pub(crate) const LANES: usize = 16;
/// The first limit of streams and of other requests to a language model. Plain requests have none until saturation is seen.
const FIRST_LIMIT: u32 = 16;
/// That limit doubles after each such time without any response, so that a large batch soon fills: for streams, and for the others.
const DOUBLE_EVERY: (Micros, Micros) = (SECOND, 5 * SECOND);
/// But only so often, or a replica that is still warming up would get a whole backlog.
const MOST_DOUBLINGS: u64 = 3;
/// A replica may always hold the work of this share of the latency target. Queueing less than that gains nothing.
const TARGET_SHARE: f64 = 0.25;
/// In one of so many rounds the limit is doubled.
const PROBE_EVERY: u64 = 8;
/// The limit is computed again after so many responses, once there are many.
const REVIEW_EVERY: u64 = 16;
/// A kind is light if a request costs less than this share of one of the kind with the most work.
const LIGHT: f64 = 0.02;
/// The work of a kind counts half after so long.
const HALF_LIFE: Micros = 6 * 3_600 * SECOND;
/// A pending request no longer counts against the limit after at least so long. It may be a long poll, or hang.
const LEAST_PATIENCE: Micros = 60 * SECOND;

#[derive(Clone, Debug, Default)]
pub(crate) struct Lane {
    kind: Option<(u64, bool)>,
    /// Requests between arrival and end.
    pub(crate) requests: u32,
    curve: Curve,
    knee: Option<Knee>,
    limit: Option<u32>,
    /// The least limit while no saturation is seen.
    first_limit: Option<u32>,
    responses: u64,
    /// When its first request was sent.
    pub(crate) first_sent: Option<Micros>,
    /// Seconds of all recent requests, and their number.
    work: (f64, f64),
    /// Recent share of its requests that proven replicas have served rather than rejected.
    pub(crate) accepted: f64,
}

impl Lane {
    fn is_stream(&self) -> bool {
        self.kind.is_some_and(|(_, is_stream)| is_stream)
    }

    fn doublings(&self, silence: Micros) -> u64 {
        let every = if self.is_stream() {
            DOUBLE_EVERY.0
        } else {
            DOUBLE_EVERY.1
        };
        (silence / every).min(MOST_DOUBLINGS)
    }

    /// Most pending requests at one of so many replicas.
    pub(crate) fn limit(&self, now: Micros, replicas: usize) -> u32 {
        let Some(limit) = self.limit else {
            return u32::MAX;
        };
        if let Some(since) = self.first_sent.filter(|_| self.responses == 0) {
            return limit << self.doublings(now.saturating_sub(since));
        }
        let round = self.responses / (u64::from(limit) * replicas.max(1) as u64);
        match round % PROBE_EVERY == PROBE_EVERY - 1 {
            true => limit.saturating_mul(2),
            false => limit,
        }
    }

    /// Takes the time until a response, and returns the part of it that was probably spent in the replica's own queue.
    pub(crate) fn sample(&mut self, pending: u32, waited: Micros, target: Micros) -> Micros {
        if self.kind.is_none() {
            return 0;
        }
        self.curve.sample(pending, waited as f64 / SECOND as f64);
        if self.responses == 0 {
            self.first_limit = self
                .first_limit
                .map(|limit| limit << self.doublings(waited));
        }
        self.responses += 1;
        if waited > SECOND / 10 || self.responses.is_multiple_of(REVIEW_EVERY) {
            self.review(target);
        }
        let ahead = (self.knee).map_or(0, |knee| pending.saturating_sub(knee.pending));
        waited * u64::from(ahead) / u64::from(pending.max(1))
    }

    fn review(&mut self, target: Micros) {
        self.knee = self.curve.knee();
        self.limit = match self.knee {
            Some(knee) => {
                let harmless = TARGET_SHARE * target as f64 / SECOND as f64 / knee.interval;
                Some((2 * knee.pending).max(harmless as u32))
            }
            None => (self.first_limit).map(|first| first.max(2 * self.curve.highest())),
        };
    }

    /// For how long a pending request counts against the limit.
    pub(crate) fn patience(&self) -> Micros {
        let usual = (self.knee.zip(self.limit)).map(|(knee, most)| knee.interval * f64::from(most));
        LEAST_PATIENCE.max((8.0 * usual.unwrap_or(0.0) * SECOND as f64) as Micros)
    }

    pub(crate) fn add_work(&mut self, took: Micros) {
        self.work = (self.work.0 + took as f64 / SECOND as f64, self.work.1 + 1.0);
    }

    /// Mean seconds of a request.
    pub(crate) fn cost(&self) -> Option<f64> {
        (self.work.1 > 0.0).then(|| self.work.0 / self.work.1)
    }
}

/// The lanes of one service.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    pub(crate) all: [Lane; LANES],
    faded_at: Micros,
}

impl Lanes {
    /// The lane of a request's kind. A new kind replaces the unused lane with the least work.
    pub(crate) fn of(&mut self, call: &Call) -> usize {
        let kind = Some((call.kind, call.is_stream));
        if let Some(index) = self.all.iter().position(|lane| lane.kind == kind) {
            return index;
        }
        let unused = (0..LANES - 1).filter(|index| self.all[*index].requests == 0);
        let rank = |index: &usize| (self.all[*index].kind.is_some(), self.all[*index].work.0);
        let least = unused.reduce(|one, other| match rank(&other) < rank(&one) {
            true => other,
            false => one,
        });
        let Some(index) = least else {
            return LANES - 1;
        };
        let limit = (call.is_stream || call.prompt.tokens > 0).then_some(FIRST_LIMIT);
        self.all[index] = Lane {
            kind,
            limit,
            first_limit: limit,
            ..Lane::default()
        };
        index
    }

    /// True if requests of this lane say nothing about a replica's capacity or health.
    pub(crate) fn is_light(&self, index: usize) -> bool {
        let heaviest = (self.all.iter()).max_by(|one, other| one.work.0.total_cmp(&other.work.0));
        let costs = self.all[index].cost().zip(heaviest.and_then(Lane::cost));
        costs.is_some_and(|(cost, heaviest)| cost < LIGHT * heaviest)
    }

    pub(crate) fn fade(&mut self, now: Micros) {
        if now >= self.faded_at + HALF_LIFE {
            self.faded_at = now;
            for lane in &mut self.all {
                lane.work = (lane.work.0 / 2.0, lane.work.1 / 2.0);
            }
        }
    }
}
