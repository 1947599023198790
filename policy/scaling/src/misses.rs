//! Adds replicas when requests keep missing the target without a lasting queue, as random arrivals do at a high utilisation.

use crate::MINUTE;
use crate::scaler::Situation;

/// Misses are sustained after so many ticks above the tolerance.
const BAD_TICKS: u32 = 3;
/// There must also be so many late requests beyond the tolerance.
const MIN_EXCESS: f64 = 3.0;
/// Below this utilisation, more replicas are unlikely to help.
const MIN_UTILISATION: f64 = 0.2;
/// One replica is added for so many ready ones.
const STEP: u32 = 8;
/// After so many ticks, fewer replicas are tried again.
const HOLD_TICKS: u32 = 60 * MINUTE as u32;
/// The weight of the newest tick in the mean arrivals.
const SMOOTHING: f64 = 0.15;
/// A load down to this share of the one that missed counts as the same.
const SAME_LOAD: f64 = 0.8;

/// A lower bound on the replicas of one service, from a cumulative sum (CUSUM) of its late requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MissFloor {
    excess: f64,
    bad_ticks: u32,
    mean_arrivals: Option<f64>,
    /// The bound, the mean arrivals for which it was set, and how long it still holds.
    replicas: u32,
    arrivals: f64,
    ticks_left: u32,
}

impl MissFloor {
    /// The bound after a tick with so many `late` requests, of which the share `tolerance` of all would be acceptable.
    pub(crate) fn update(&mut self, now: &Situation, late: f64, tolerance: f64) -> u32 {
        let mean = self.mean_arrivals.map_or(now.requests, |mean| {
            mean + SMOOTHING * (now.requests - mean)
        });
        self.mean_arrivals = Some(mean);
        self.ticks_left = self.ticks_left.saturating_sub(1);
        let excess = late - tolerance * now.requests;
        // A single burst is forgotten after a minute or two.
        self.excess = (self.excess + excess).min(MIN_EXCESS + tolerance * mean * MINUTE as f64);
        // Starting replicas have yet to show their effect, and a backlog has its own rule.
        if self.excess <= 0.0 || now.ready != now.wanted || now.ready == 0 {
            (self.excess, self.bad_ticks) = (0.0, 0);
        } else if excess > 0.0 && now.queue < 1.0 && now.busy >= MIN_UTILISATION {
            self.bad_ticks += 1;
            if self.bad_ticks >= BAD_TICKS && self.excess >= MIN_EXCESS {
                *self = Self {
                    mean_arrivals: Some(mean),
                    replicas: now.ready + now.ready.div_ceil(STEP),
                    arrivals: mean,
                    ticks_left: HOLD_TICKS,
                    ..Self::default()
                };
                return self.replicas;
            }
        }
        if self.ticks_left == 0 {
            return 0;
        }
        let share = (mean / (SAME_LOAD * self.arrivals)).min(1.0);
        now.wanted
            .min((share * f64::from(self.replicas)).ceil() as u32)
    }
}
