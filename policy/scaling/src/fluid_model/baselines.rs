//! What people scale with otherwise. The knob of each is the share of a replica's capacity that it aims at. They count requests as
//! exactly as Berth does.

use std::collections::VecDeque;

use super::Control;
use super::load::Load;
use crate::scaler::Situation;
use crate::{MINUTE, TICK_S};

/// The mean of the last so many values.
#[derive(Clone, Debug, Default)]
struct Mean(VecDeque<f64>, f64);

impl Mean {
    fn with(&mut self, value: f64, seconds: u64) -> f64 {
        self.0.push_back(value);
        self.1 += value;
        if self.0.len() as u64 > (seconds / TICK_S).max(1) {
            self.1 -= self.0.pop_front().unwrap_or(0.0);
        }
        // Less what rounding may have left.
        (self.1 / self.0.len() as f64 - 1e-9).max(0.0)
    }
}

/// The largest of the last so many values.
#[derive(Clone, Debug, Default)]
struct Most(VecDeque<(usize, u32)>);

impl Most {
    fn with(&mut self, tick: usize, value: u32, seconds: u64) -> u32 {
        while self.0.pop_back_if(|last| last.1 <= value).is_some() {}
        self.0.push_back((tick, value));
        let ticks = (seconds / TICK_S) as usize;
        while (self.0.pop_front_if(|first| first.0 + ticks < tick)).is_some() {}
        self.0.front().map_or(value, |first| first.1)
    }
}

fn in_replicas(load: &Load, requests: f64) -> f64 {
    requests * MINUTE as f64 / load.terms.each
}

/// Always so many.
#[derive(Clone, Copy, Debug)]
pub struct Fixed(pub u32);

impl Control for Fixed {
    fn replicas(&mut self, _: &Load, _: usize, _: &Situation) -> u32 {
        self.0
    }
}

/// Kubernetes' HorizontalPodAutoscaler on requests for each pod, as in its documentation ("Algorithm details", "Default behavior"):
/// every 15 s, with a tolerance of a tenth, up by at most 4 pods or 100 %, down to the most that it has wanted in a window, never to zero.
#[derive(Clone, Debug)]
pub struct Hpa {
    /// Its knob.
    pub target: f64,
    /// `minReplicas`.
    pub least: u32,
    /// Over which the metric is averaged.
    pub metric_s: u64,
    /// `scaleDown.stabilizationWindowSeconds`.
    pub window_s: u64,
    metric: Mean,
    wishes: Most,
}

impl Hpa {
    /// Of the metric and of stabilisation.
    pub const DEFAULT: (u64, u64) = (60, 300);

    /// With these windows.
    pub fn new(target: f64, least: u32, (metric_s, window_s): (u64, u64)) -> Self {
        Self {
            target,
            least,
            metric_s,
            window_s,
            metric: Mean::default(),
            wishes: Most::default(),
        }
    }
}

impl Control for Hpa {
    fn replicas(&mut self, load: &Load, tick: usize, now: &Situation) -> u32 {
        let needed =
            (self.metric).with(in_replicas(load, now.requests), self.metric_s) / self.target;
        let (current, seconds) = (now.wanted.max(1), tick as u64 * TICK_S);
        if seconds / 15 == (seconds + TICK_S) / 15 {
            return current;
        }
        let wish = match (needed / f64::from(current) - 1.0).abs() <= 0.1 {
            true => current,
            false => needed.ceil() as u32,
        };
        let stable = self.wishes.with(tick, wish, self.window_s);
        let most = (current + 4).max(2 * current);
        (current.clamp(wish, stable).min(most))
            .clamp(self.least.clamp(1, load.terms.most), load.terms.most)
    }
}

/// Knative's pod autoscaler on concurrency, as in its documentation ("Configuring KPA") and `autoscaler.go`: a stable window, a panic
/// window of a tenth of it in which nothing is scaled down, at most half down at once, and to zero.
#[derive(Clone, Debug)]
pub struct Kpa {
    /// Its knob.
    pub target: f64,
    /// `min-scale`.
    pub least: u32,
    /// `stable-window`, `scale-down-delay`, and `panic-threshold-percentage`.
    pub settings: (u64, u64, u64),
    stable: Mean,
    panic: Mean,
    wishes: Most,
    /// Its last tick above the threshold, and the most that it has wanted since it began.
    panics: Option<(usize, u32)>,
}

impl Kpa {
    /// Of [`Kpa::settings`].
    pub const DEFAULT: (u64, u64, u64) = (60, 0, 200);

    /// With these settings.
    pub fn new(target: f64, least: u32, settings: (u64, u64, u64)) -> Self {
        Self {
            target,
            least,
            settings,
            stable: Mean::default(),
            panic: Mean::default(),
            wishes: Most::default(),
            panics: None,
        }
    }
}

impl Control for Kpa {
    fn replicas(&mut self, load: &Load, tick: usize, now: &Situation) -> u32 {
        let (window_s, delay_s, threshold) = self.settings;
        let open = now.in_flight + in_replicas(load, now.queue);
        let ready = now.ready.max(1);
        let [stable, panic] = [
            (&mut self.stable, window_s),
            (&mut self.panic, window_s / 10),
        ]
        .map(|(mean, seconds)| (mean.with(open, seconds) / self.target).ceil() as u32);
        if u64::from(panic) * 100 >= u64::from(ready) * threshold {
            self.panics = Some((tick, self.panics.map_or(0, |(_, most)| most)));
        }
        (self.panics).take_if(|(at, _)| (tick - *at) as u64 * TICK_S > window_s);
        let mut wish = stable.max(ready / 2);
        if let Some((_, most)) = &mut self.panics {
            *most = wish.max(panic).max(*most);
            wish = *most;
        }
        let wish = self
            .wishes
            .with(tick, wish.min(ready.saturating_mul(1_000)), delay_s);
        wish.max(self.least).min(load.terms.most)
    }
}

/// Knows what will come. It has replicas ready for each tick's requests, and keeps one rather than start it again within the time of a
/// start.
#[derive(Clone, Debug)]
pub struct Clairvoyant(Vec<u32>);

impl Clairvoyant {
    /// `share` is its knob.
    pub fn new(load: &Load, share: f64) -> Self {
        let ticks = &load.requests;
        let next = |at: usize| ticks.get(at + 1).copied().unwrap_or(0.0);
        // A request may be done in the next tick.
        let needs = (0..ticks.len()).map(|at| f64::from(ticks[at] + next(at)) / 2.0);
        let needs =
            Vec::from_iter(needs.map(|need| (in_replicas(load, need) / share).ceil() as u32));
        let ahead = (load.terms.start_s / TICK_S as f64).ceil() as u64 * TICK_S;
        let (mut most, mut plan) = (Most::default(), vec![0; needs.len()]);
        for (back, at) in (1..needs.len()).rev().enumerate() {
            plan[at - 1] = most.with(back, needs[at], ahead);
        }
        Self(plan)
    }
}

impl Control for Clairvoyant {
    fn replicas(&mut self, load: &Load, tick: usize, _: &Situation) -> u32 {
        self.0[tick].clamp(load.terms.least, load.terms.most)
    }
}
