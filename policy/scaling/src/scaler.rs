//! Decides a service's replica count at each tick.
//!
//! The count is clamped to a band. The band comes from the forecast plus a safety margin, in units of the forecast's
//! error, and the network corrects both bounds. The margin adapts to the miss budget, so it needs no tuning. Without a
//! forecast, a reactive rule decides. If misses persist, a guard trips, and keeps the band at least as high as that
//! rule's for an hour.
//!
//! In every mode, the work in flight is a lower bound, and a persistent backlog adds replicas.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::forecast::{LEVELS, LoadEstimate, LoadForecast};
use crate::network::ScalerNetwork;
use crate::observer::LoadObservation;
use crate::{MINUTES_PER_DAY, TICK_S, TICKS_PER_MINUTE};

/// The share of the miss budget that the margin aims to use.
const TARGET_BUDGET_SHARE: f64 = 0.8;
/// The margin's rise per daily miss budget that is spent beyond the target.
const MARGIN_GAIN: f64 = 1.0;
/// The margin's largest rise in one tick. An unexpected burst says little about the next one.
const MAX_MARGIN_RISE: f64 = 0.05;
const MIN_MARGIN: f64 = -3.0;
const MAX_MARGIN: f64 = 16.0;
const INITIAL_MARGIN: f64 = 3.0;
/// A tick is bad if its misses exceed this multiple of the miss budget, or of `MIN_GUARD_BUDGET` if that is higher.
const BAD_TICK_FACTOR: f64 = 5.0;
const MIN_GUARD_BUDGET: f64 = 0.02;
/// The guard trips when bad ticks outnumber the others by this many.
const GUARD_THRESHOLD_TICKS: u32 = 20 * TICKS_PER_MINUTE as u32;
const GUARD_DURATION_TICKS: u32 = 60 * TICKS_PER_MINUTE as u32;
/// The reactive rule's ratio of capacity to load.
const HEADROOM: f64 = 1.3;
/// Further headroom that the reactive rule tolerates before it scales down.
const HYSTERESIS: f64 = 1.1;
/// How long the reactive rule remembers a peak.
const PEAK_WINDOW: StartupWindow = StartupWindow {
    startups: 2.5,
    min_s: 30.0,
    max_s: 900.0,
};
/// How long the last replica stays without a request.
const IDLE_TIMEOUT: StartupWindow = StartupWindow {
    startups: 10.0,
    min_s: 60.0,
    max_s: 3_600.0,
};
/// Above this forecast, about half a request per minute, an idle service keeps its last replica.
const MAX_IDLE_SQRT_RATE: f32 = 0.7;
/// Ticks of misses with a queue that does not shrink, after which replicas are added.
const BACKLOG_TICKS: u32 = 3;
/// A queue counts as shrinking if less than this share of it is left after a tick.
const SHRINK_RATIO: f64 = 0.9;
/// Limits on the magnitude of the network's inputs and outputs.
const MAX_FEATURE: f32 = 4.0;
const MAX_CORRECTION: f32 = 20.0;

/// A duration that is a multiple of the replicas' start-up time, within bounds.
struct StartupWindow {
    startups: f64,
    min_s: f64,
    max_s: f64,
}

impl StartupWindow {
    fn ticks(&self, startup_s: f64) -> u64 {
        (self.startups * startup_s).clamp(self.min_s, self.max_s) as u64 / TICK_S
    }
}

/// A service's configured limits and the measured performance of its replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScalingParams {
    pub min_replicas: u32,
    pub max_replicas: u32,
    /// The share of requests that may miss the latency target.
    pub miss_budget: f64,
    /// Requests per minute that one replica serves.
    pub replica_rpm: f64,
    /// The time from a replica's start until it is ready.
    pub startup_s: f64,
}

/// A service's measurements for the last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ServiceTickStats {
    /// Replicas that are serving.
    pub ready: u32,
    /// The current target replica count.
    pub desired: u32,
    /// Requests waiting for a free replica.
    pub queued: f64,
    /// The load in flight, in replicas; at most `ready`.
    pub in_flight: f64,
    /// Whether any request is in flight or queued, in which case the last replica must stay.
    pub has_requests: bool,
    /// Requests that arrived.
    pub requests: f64,
    /// Requests that missed the latency target.
    pub missed: f64,
    /// How busy the ready replicas were, from 0 to 1.
    pub busy: f64,
    /// The replicas' GPU utilisation according to NVML, from 0 to 1.
    pub gpu_utilisation: Option<f64>,
    /// The replicas' GPU power draw according to NVML, as a share of its recent peak.
    pub gpu_power: Option<f64>,
    /// The value of a GPU to batch jobs, from 0 (no job is pending) to 1.
    pub gpu_price: f64,
}

/// The rule that determined a replica count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScalingReason {
    /// The reactive rule, because the learned policy is not in use.
    Rule,
    /// The reactive rule, because there is no forecast yet.
    #[default]
    NoHistory,
    /// The reactive rule, because persistent misses tripped the guard.
    Guard,
    /// The forecast, corrected by the network.
    Learned,
    /// No request has come for a while, and none is expected.
    Idle,
    /// Requests have queued and missed the target for a while.
    Backlog,
    /// With fewer replicas, requests kept missing the target even without a lasting queue.
    Misses,
}

/// A replica count and the reasons for it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ScalingDecision {
    pub replicas: u32,
    pub reason: ScalingReason,
    /// The last minute's load, in replicas. While requests are queued, at least the load in flight.
    pub load: f64,
    /// The forecast load, in replicas, for when a new replica would be ready. Under the reactive rule, the recent peak.
    pub expected: f64,
    /// The lower and upper bound on the replica count.
    pub band: (u32, u32),
}

/// The learned headroom above the forecast, in units of the forecast's error.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SafetyMargin(pub f64);

impl Default for SafetyMargin {
    fn default() -> Self {
        Self(INITIAL_MARGIN)
    }
}

/// The scaling state of one service.
#[derive(Clone, Debug, Default)]
pub struct ReplicaScaler {
    pub margin: SafetyMargin,
    /// Disables margin adaptation, for training.
    pub is_margin_fixed: bool,
    /// `(tick, load)` of each recent peak that no later load has reached.
    peaks: VecDeque<(u64, f64)>,
    tick: u64,
    last_scale_up_tick: u64,
    bad_ticks: u32,
    guarded_until_tick: u64,
    backlog: BacklogTracker,
}

#[derive(Clone, Copy, Debug, Default)]
struct BacklogTracker {
    /// Consecutive ticks in which the queue has not shrunk.
    ticks: u32,
    queued: f64,
    /// Whether the queued requests are missing the latency target.
    is_late: bool,
}

/// The replicas needed to drain the queue within one start-up time, or a minute if that is longer.
fn replicas_to_drain(params: &ScalingParams, stats: &ServiceTickStats) -> f64 {
    stats.queued / params.replica_rpm * 60.0 / params.startup_s.max(60.0)
}

/// Compresses large values, and is nearly linear for small ones.
fn squash(value: f32) -> f32 {
    2.0 * value / (1.0 + (1.0 + 2.0 * value.abs()).sqrt()) / 1.5
}

/// Converts a load on the forecast's scale, the square root of requests per minute, to replicas.
fn replicas_for(sqrt_rate: f32, params: &ScalingParams) -> u32 {
    (f64::from(sqrt_rate.max(0.0)).powi(2) / params.replica_rpm).ceil() as u32
}

/// The forecast's error plus a floor, since no forecast is trusted to better than a few percent.
fn error_scale(estimate: LoadEstimate, observed: &LoadObservation) -> f32 {
    estimate.std_error() + 0.01 * estimate.mean() + 0.005 * observed.day_mean + 1e-3
}

impl ReplicaScaler {
    /// Decides the replica count after one tick. Without a network, the reactive rule decides.
    pub fn decide(
        &mut self,
        network: Option<&ScalerNetwork>,
        params: &ScalingParams,
        observed: &LoadObservation,
        stats: &ServiceTickStats,
    ) -> ScalingDecision {
        self.tick += 1;
        let mut decision = self.reactive_decision(params, observed, stats);
        let mut expects_requests = false;
        if let Some((network, forecast)) = network.zip(observed.forecast) {
            self.update_margin(params, observed, stats);
            let (lower, upper) = self.learned_band(network, params, observed, &forecast, stats);
            expects_requests =
                forecast.horizon_peak.bound_at(self.margin.0 as f32) > MAX_IDLE_SQRT_RATE;
            if self.tick < self.guarded_until_tick {
                let (rule_lower, rule_upper) = decision.band;
                decision.reason = ScalingReason::Guard;
                decision.band = (rule_lower.max(lower), rule_upper.max(upper));
            } else {
                decision.reason = ScalingReason::Learned;
                decision.band = (lower, upper);
                decision.expected =
                    f64::from(forecast.at_ready.mean()).powi(2) / params.replica_rpm;
            }
        } else if network.is_none() {
            decision.reason = ScalingReason::Rule;
        }

        let (lower, upper) = decision.band;
        let mut replicas = stats.desired;
        // A new leader has seen neither the recent peaks nor all of its first tick.
        let is_new = self.tick <= PEAK_WINDOW.ticks(params.startup_s);
        let keeps_replicas = stats.queued > 0.0 || is_new;
        if !keeps_replicas {
            replicas = replicas.min(upper.max(stats.in_flight.ceil() as u32));
        }
        replicas = replicas.max(lower).max(1);
        if let Some(needed) = self.replicas_for_backlog(params, stats)
            && needed > replicas
        {
            replicas = needed;
            decision.reason = ScalingReason::Backlog;
        }

        // A service that is already at zero stays there until a request arrives, without waiting for the timeout.
        let is_idle = u64::from(observed.idle_ticks) >= IDLE_TIMEOUT.ticks(params.startup_s)
            || (stats.desired == 0 && observed.idle_ticks > 0);
        if is_idle && !expects_requests && stats.queued == 0.0 && !stats.has_requests {
            replicas = 0;
            decision.reason = ScalingReason::Idle;
        }
        decision.replicas = replicas.clamp(params.min_replicas, params.max_replicas);
        if decision.replicas > stats.desired {
            self.last_scale_up_tick = self.tick;
        }
        decision
    }

    /// The replicas that a persistent backlog needs. The count derives from the ready replicas, so it does not keep
    /// growing while new ones start.
    fn replicas_for_backlog(
        &mut self,
        params: &ScalingParams,
        stats: &ServiceTickStats,
    ) -> Option<u32> {
        let backlog = &mut self.backlog;
        // A request counts as missed once, so a tick without arrivals has no new misses.
        let is_still_late = backlog.is_late && stats.requests == 0.0;
        backlog.is_late = stats.queued >= 1.0
            && (is_still_late || stats.missed > params.miss_budget * stats.requests);
        let persists =
            stats.ready > 0 && backlog.is_late && stats.queued >= SHRINK_RATIO * backlog.queued;
        backlog.ticks = if persists { backlog.ticks + 1 } else { 0 };
        backlog.queued = stats.queued;
        if backlog.ticks < BACKLOG_TICKS {
            return None;
        }

        let needed = stats.requests * TICKS_PER_MINUTE as f64 / params.replica_rpm
            + replicas_to_drain(params, stats);
        if needed > f64::from(stats.ready) {
            return Some(needed.ceil() as u32);
        }
        // The measured capacity does not explain the backlog, so it cannot size the step.
        Some(stats.ready + stats.ready.div_ceil(2).min(stats.queued as u32))
    }

    /// Sizes the service for the recent peak plus headroom, and for draining the queue.
    fn reactive_decision(
        &mut self,
        params: &ScalingParams,
        observed: &LoadObservation,
        stats: &ServiceTickStats,
    ) -> ScalingDecision {
        let in_replicas = |sqrt_rate: f32| f64::from(sqrt_rate).powi(2) / params.replica_rpm;
        let [_, half_minute, minute] = observed.means;
        let mut load = in_replicas(minute);
        if stats.queued > 0.0 {
            load = load.max(stats.in_flight);
        }
        let newest = load.max(in_replicas(half_minute));
        let peak = self.update_peak(newest, PEAK_WINDOW.ticks(params.startup_s));
        let lower = (HEADROOM * newest + replicas_to_drain(params, stats)).ceil() as u32;
        let upper = (HYSTERESIS * HEADROOM * peak).ceil() as u32;
        ScalingDecision {
            load,
            expected: peak,
            band: (lower, lower.max(upper)),
            ..ScalingDecision::default()
        }
    }

    /// Records this tick's load, and returns the highest load of the last `window` ticks.
    fn update_peak(&mut self, load: f64, window: u64) -> f64 {
        while self.peaks.back().is_some_and(|&(_, peak)| peak <= load) {
            self.peaks.pop_back();
        }
        self.peaks.push_back((self.tick, load));
        while let Some(&(tick, _)) = self.peaks.front()
            && tick + window < self.tick
        {
            self.peaks.pop_front();
        }
        self.peaks.front().map_or(load, |&(_, peak)| peak)
    }

    /// Updates the margin and the guard. Misses count only if more replicas could have helped.
    fn update_margin(
        &mut self,
        params: &ScalingParams,
        observed: &LoadObservation,
        stats: &ServiceTickStats,
    ) {
        if self.is_margin_fixed || (stats.desired >= params.max_replicas && stats.missed > 0.0) {
            return;
        }
        let daily_budget = params.miss_budget
            * (f64::from(observed.day_mean).powi(2) * MINUTES_PER_DAY as f64).max(1.0);
        let excess = (stats.missed - TARGET_BUDGET_SHARE * params.miss_budget * stats.requests)
            / daily_budget;
        let rise = (MARGIN_GAIN * excess).min(MAX_MARGIN_RISE);
        self.margin.0 = (self.margin.0 + rise).clamp(MIN_MARGIN, MAX_MARGIN);

        let is_bad_tick = stats.missed
            > stats.requests * params.miss_budget.max(MIN_GUARD_BUDGET) * BAD_TICK_FACTOR;
        self.bad_ticks = if is_bad_tick {
            self.bad_ticks + 1
        } else {
            self.bad_ticks.saturating_sub(1)
        };
        if self.bad_ticks >= GUARD_THRESHOLD_TICKS {
            self.bad_ticks = 0;
            self.guarded_until_tick = self.tick + u64::from(GUARD_DURATION_TICKS);
        }
    }

    /// Returns the lower and upper replica count: the forecast plus the margin, corrected by the network.
    fn learned_band(
        &self,
        network: &ScalerNetwork,
        params: &ScalingParams,
        observed: &LoadObservation,
        forecast: &LoadForecast,
        stats: &ServiceTickStats,
    ) -> (u32, u32) {
        let expected = forecast.at_ready.mean();
        let error = error_scale(forecast.at_ready, observed);
        let margin = self.margin.0 as f32;
        let lower = forecast.at_ready.bound_at(margin);
        let upper = forecast.horizon_peak.bound_at(margin);

        let deviation = |sqrt_rate: f32| squash((sqrt_rate - expected) / error);
        let sqrt_capacity =
            |replicas: u32| (f64::from(replicas) * params.replica_rpm).sqrt() as f32;
        let log_minutes =
            |ticks: u64| (ticks as f32 / TICKS_PER_MINUTE as f32).min(120.0).ln_1p() / 2.0 - 1.0;
        let centred = |share: f64| 2.0 * share as f32 - 1.0;
        // Trained weights depend on the order and the scaling of these features.
        let features = [
            1.0,
            deviation(observed.means[0]),
            deviation(observed.means[1]),
            deviation(observed.means[2]),
            deviation(observed.peaks[0]),
            deviation(observed.peaks[1]),
            deviation(observed.busiest[0]),
            deviation(observed.busiest[1]),
            deviation(observed.busiest[2]),
            deviation(observed.busiest[3]),
            deviation(observed.day_mean),
            deviation(forecast.startup_peak),
            deviation(forecast.horizon_peak.mean()),
            (error_scale(forecast.horizon_peak, observed) / error).ln(),
            (error / (expected + error)).ln() / 1.5 + 1.5,
            (error / (observed.day_mean + error)).ln() / 1.5 + 1.5,
            squash(sqrt_capacity(1) / error) / 2.0 - 1.0,
            deviation(forecast.at_ready.0[LEVELS - 1]) - 1.0,
            squash((sqrt_capacity(stats.desired) - lower) / error),
            squash((stats.queued as f32).sqrt() / error),
            centred(stats.busy),
            log_minutes(self.tick - self.last_scale_up_tick),
            (params.startup_s as f32 / 120.0).ln() / 1.5,
            stats.gpu_price as f32 - 1.0,
            stats.gpu_utilisation.map_or(0.0, centred),
            stats.gpu_power.map_or(0.0, centred),
        ]
        .map(|value| value.clamp(-MAX_FEATURE, MAX_FEATURE));

        let [lower_shift, upper_shift] = network
            .outputs(&features)
            .map(|output| output.clamp(-MAX_CORRECTION, MAX_CORRECTION));
        let lower = lower + error * lower_shift;
        let upper = upper + error * upper_shift;
        (
            replicas_for(lower, params),
            replicas_for(lower.max(upper), params),
        )
    }
}
