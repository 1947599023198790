//! Adds replicas when requests keep missing the target without a lasting queue, as random arrivals do at a high
//! utilisation.

use crate::TICKS_PER_MINUTE;
use crate::scaler::ServiceTickStats;

/// Ticks above the tolerance after which misses count as sustained.
const MIN_BAD_TICKS: u32 = 3;
/// Late requests beyond the tolerance that are needed to raise the floor.
const MIN_EXCESS: f64 = 3.0;
/// Below this utilisation, more replicas are unlikely to help.
const MIN_UTILISATION: f64 = 0.2;
/// Raising the floor adds one replica for this many ready ones.
const READY_PER_ADDED_REPLICA: u32 = 8;
/// How long a raised floor holds before fewer replicas are tried again.
const HOLD_TICKS: u32 = 60 * TICKS_PER_MINUTE as u32;
/// The weight of the newest tick in the mean arrivals.
const SMOOTHING: f64 = 0.15;
/// The floor holds in full until the load falls below this share of the load at which it was set.
const SAME_LOAD_RATIO: f64 = 0.8;

/// A lower bound on the replicas of one service, from a cumulative sum (CUSUM) of its late requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MissFloor {
    /// The cumulative sum of late requests beyond the tolerance.
    excess: f64,
    bad_ticks: u32,
    /// Moving average of the requests per tick. `None` before the first tick.
    mean_arrivals: Option<f64>,
    /// The floor. It was set at a mean load of `arrivals`, and expires after `ticks_left`.
    replicas: u32,
    arrivals: f64,
    ticks_left: u32,
}

impl MissFloor {
    /// Returns the floor after a tick with `late` late requests. `tolerance` is the acceptable share of all requests.
    pub(crate) fn update(&mut self, stats: &ServiceTickStats, late: f64, tolerance: f64) -> u32 {
        let mean = self.mean_arrivals.map_or(stats.requests, |mean| {
            mean + SMOOTHING * (stats.requests - mean)
        });
        self.mean_arrivals = Some(mean);
        self.ticks_left = self.ticks_left.saturating_sub(1);

        let excess = late - tolerance * stats.requests;
        // A single burst is forgotten after a minute or two.
        let max_excess = MIN_EXCESS + tolerance * mean * TICKS_PER_MINUTE as f64;
        self.excess = (self.excess + excess).min(max_excess);
        // Starting replicas have yet to show their effect, and a backlog has its own rule.
        if self.excess <= 0.0 || stats.ready != stats.desired || stats.ready == 0 {
            self.excess = 0.0;
            self.bad_ticks = 0;
        } else if excess > 0.0 && stats.queued < 1.0 && stats.busy >= MIN_UTILISATION {
            self.bad_ticks += 1;
            if self.bad_ticks >= MIN_BAD_TICKS && self.excess >= MIN_EXCESS {
                *self = Self {
                    mean_arrivals: Some(mean),
                    replicas: stats.ready + stats.ready.div_ceil(READY_PER_ADDED_REPLICA),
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
        // The floor falls in proportion to the load.
        let share = (mean / (SAME_LOAD_RATIO * self.arrivals)).min(1.0);
        let floor = (share * f64::from(self.replicas)).ceil() as u32;
        // Once set, the floor only prevents scaling down. It adds no further replicas.
        floor.min(stats.desired)
    }
}
