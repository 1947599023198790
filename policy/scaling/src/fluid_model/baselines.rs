//! Baseline autoscalers. Each is tuned by a target utilisation of a replica's capacity, and gets the same exact request
//! counts as Berth.

use std::collections::VecDeque;

use super::ScalingController;
use super::load::LoadTrace;
use crate::scaler::ServiceTickStats;
use crate::{TICK_S, TICKS_PER_MINUTE};

/// The values in a sliding window, and their sum.
#[derive(Clone, Debug, Default)]
struct SlidingMean {
    values: VecDeque<f64>,
    sum: f64,
}

impl SlidingMean {
    /// Adds a tick's value, and returns the mean of the window.
    fn push(&mut self, value: f64, window_s: u64) -> f64 {
        self.values.push_back(value);
        self.sum += value;
        if self.values.len() as u64 > (window_s / TICK_S).max(1) {
            self.sum -= self.values.pop_front().unwrap_or(0.0);
        }
        // Subtract any rounding residue, which callers would round up to a whole replica.
        (self.sum / self.values.len() as f64 - 1e-9).max(0.0)
    }
}

/// The maximum over a sliding window, as a monotonic queue of `(tick, value)`.
#[derive(Clone, Debug, Default)]
struct SlidingMax(VecDeque<(usize, u32)>);

impl SlidingMax {
    /// Adds a tick's value, and returns the maximum of the window.
    fn push(&mut self, tick: usize, value: u32, window_s: u64) -> u32 {
        let Self(queue) = self;
        while queue.back().is_some_and(|&(_, last)| last <= value) {
            queue.pop_back();
        }
        queue.push_back((tick, value));
        let ticks = (window_s / TICK_S) as usize;
        while queue.front().is_some_and(|&(at, _)| at + ticks < tick) {
            queue.pop_front();
        }
        queue.front().map_or(value, |&(_, max)| max)
    }
}

/// Returns the replicas that would serve `requests` in one tick.
fn in_replicas(load: &LoadTrace, requests: f64) -> f64 {
    requests * TICKS_PER_MINUTE as f64 / load.params.replica_rpm
}

#[derive(Clone, Copy, Debug)]
pub struct FixedReplicas(pub u32);

impl ScalingController for FixedReplicas {
    fn desired_replicas(&mut self, _: &LoadTrace, _: usize, _: &ServiceTickStats) -> u32 {
        self.0
    }
}

/// Kubernetes' HorizontalPodAutoscaler on requests per pod, following its documentation ("Algorithm details", "Default
/// behavior"). It runs every 15 s with a 10 % tolerance, scales up by at most 4 pods or 100 %, scales down to the
/// highest recommendation in a window, and never scales to zero.
#[derive(Clone, Debug)]
pub struct HpaBaseline {
    /// The target utilisation of a replica.
    pub target: f64,
    /// `minReplicas`.
    pub min_replicas: u32,
    /// The window over which the metric is averaged.
    pub metric_s: u64,
    /// `scaleDown.stabilizationWindowSeconds`.
    pub window_s: u64,
    metric: SlidingMean,
    recommendations: SlidingMax,
}

impl HpaBaseline {
    /// The default `(metric_s, window_s)`.
    pub const DEFAULT_SETTINGS: (u64, u64) = (60, 300);
    const SYNC_PERIOD_S: u64 = 15;
    const TOLERANCE: f64 = 0.1;
    const MAX_SCALE_UP_PODS: u32 = 4;

    pub fn new(target: f64, min_replicas: u32, (metric_s, window_s): (u64, u64)) -> Self {
        Self {
            target,
            min_replicas,
            metric_s,
            window_s,
            metric: SlidingMean::default(),
            recommendations: SlidingMax::default(),
        }
    }
}

impl ScalingController for HpaBaseline {
    fn desired_replicas(&mut self, load: &LoadTrace, tick: usize, stats: &ServiceTickStats) -> u32 {
        let needed = self
            .metric
            .push(in_replicas(load, stats.requests), self.metric_s)
            / self.target;
        let current = stats.desired.max(1);
        let now_s = tick as u64 * TICK_S;
        // Decide only in ticks in which a sync period ends.
        if now_s / Self::SYNC_PERIOD_S == (now_s + TICK_S) / Self::SYNC_PERIOD_S {
            return current;
        }
        let desired = if (needed / f64::from(current) - 1.0).abs() <= Self::TOLERANCE {
            current
        } else {
            needed.ceil() as u32
        };
        let stable = self.recommendations.push(tick, desired, self.window_s);
        let max_scaled_up = (current + Self::MAX_SCALE_UP_PODS).max(2 * current);
        let max_replicas = load.params.max_replicas;
        let next = current.clamp(desired, stable).min(max_scaled_up);
        next.clamp(self.min_replicas.clamp(1, max_replicas), max_replicas)
    }
}

/// Knative's pod autoscaler on concurrency, following its documentation ("Configuring KPA") and `autoscaler.go`. It has
/// a stable window and a panic window a tenth as long, never scales down in panic mode, at most halves in one step, and
/// scales to zero.
#[derive(Clone, Debug)]
pub struct KpaBaseline {
    /// The target utilisation of a replica.
    pub target: f64,
    /// `min-scale`.
    pub min_replicas: u32,
    /// `stable-window`.
    pub window_s: u64,
    /// `scale-down-delay`.
    pub delay_s: u64,
    /// `panic-threshold-percentage`.
    pub panic_percent: u64,
    stable: SlidingMean,
    panic: SlidingMean,
    recommendations: SlidingMax,
    /// While in panic mode: the last tick above the threshold, and the highest recommendation since the panic began.
    panic_mode: Option<(usize, u32)>,
}

impl KpaBaseline {
    /// The default `(window_s, delay_s, panic_percent)`.
    pub const DEFAULT_SETTINGS: (u64, u64, u64) = (60, 0, 200);
    const MAX_SCALE_UP_RATE: u32 = 1_000;

    pub fn new(target: f64, min_replicas: u32, settings: (u64, u64, u64)) -> Self {
        let (window_s, delay_s, panic_percent) = settings;
        Self {
            target,
            min_replicas,
            window_s,
            delay_s,
            panic_percent,
            stable: SlidingMean::default(),
            panic: SlidingMean::default(),
            recommendations: SlidingMax::default(),
            panic_mode: None,
        }
    }
}

impl ScalingController for KpaBaseline {
    fn desired_replicas(&mut self, load: &LoadTrace, tick: usize, stats: &ServiceTickStats) -> u32 {
        let window_s = self.window_s;
        let concurrency = stats.in_flight + in_replicas(load, stats.queued);
        let ready = stats.ready.max(1);
        let stable = (self.stable.push(concurrency, window_s) / self.target).ceil() as u32;
        let panic = (self.panic.push(concurrency, window_s / 10) / self.target).ceil() as u32;
        if u64::from(panic) * 100 >= u64::from(ready) * self.panic_percent {
            self.panic_mode = Some((tick, self.panic_mode.map_or(0, |(_, peak)| peak)));
        }
        if let Some((last_tick, _)) = self.panic_mode
            && (tick - last_tick) as u64 * TICK_S > window_s
        {
            self.panic_mode = None;
        }

        let mut desired = stable.max(ready / 2);
        if let Some((_, peak)) = &mut self.panic_mode {
            *peak = desired.max(panic).max(*peak);
            desired = *peak;
        }
        desired = desired.min(ready.saturating_mul(Self::MAX_SCALE_UP_RATE));
        let delayed = self.recommendations.push(tick, desired, self.delay_s);
        delayed.max(self.min_replicas).min(load.params.max_replicas)
    }
}

/// An autoscaler that knows the future load. It has replicas ready for each tick's requests, and keeps any that it
/// would need again within one start-up time.
#[derive(Clone, Debug)]
pub struct OracleScaler {
    replicas_after_tick: Vec<u32>,
}

impl OracleScaler {
    /// `target` is the target utilisation of a replica.
    pub fn new(load: &LoadTrace, target: f64) -> Self {
        let requests = &load.requests;
        let next = |tick: usize| requests.get(tick + 1).copied().unwrap_or(0.0);
        // A request may complete in the next tick.
        let needs: Vec<u32> = (0..requests.len())
            .map(|tick| f64::from(requests[tick] + next(tick)) / 2.0)
            .map(|mean| (in_replicas(load, mean) / target).ceil() as u32)
            .collect();
        let lookahead_s = (load.params.startup_s / TICK_S as f64).ceil() as u64 * TICK_S;
        let mut window = SlidingMax::default();
        let mut plan = vec![0; needs.len()];
        // Going backwards in time turns the sliding window into a look-ahead.
        for (step, tick) in (1..needs.len()).rev().enumerate() {
            plan[tick - 1] = window.push(step, needs[tick], lookahead_s);
        }
        Self {
            replicas_after_tick: plan,
        }
    }
}

impl ScalingController for OracleScaler {
    fn desired_replicas(&mut self, load: &LoadTrace, tick: usize, _: &ServiceTickStats) -> u32 {
        self.replicas_after_tick[tick].clamp(load.params.min_replicas, load.params.max_replicas)
    }
}
