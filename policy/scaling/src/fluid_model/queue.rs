//! A FIFO fluid queue and the simulation loop. A request misses if it is not done by the end of the next tick, and its
//! client gives up after a minute.

use std::collections::VecDeque;
use std::ops::Range;

use super::load::LoadTrace;
use crate::network::ScalerNetwork;
use crate::scaler::{ReplicaScaler, SafetyMargin, ServiceTickStats};
use crate::{TICK_S, TICKS_PER_MINUTE};

/// A simulation begins with this multiple of the replicas that its first minute needs.
const INITIAL_HEADROOM: f64 = 1.3;
/// The modelled power draw, as shares of the maximum: a constant part, and parts that grow with utilisation and with
/// load. These are assumptions of the model.
const IDLE_POWER: f64 = 0.2;
const UTILISATION_POWER: f64 = 0.4;
const LOAD_POWER: f64 = 0.4;

/// Waiting requests, indexed by their age in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FluidQueue([f64; TICKS_PER_MINUTE]);

impl FluidQueue {
    /// Adds a tick's requests and serves up to `capacity`. Returns `(served, newly missed)`.
    pub fn tick(&mut self, requests: f64, capacity: f64) -> (f64, f64) {
        let Self(by_age) = self;
        by_age.copy_within(..TICKS_PER_MINUTE - 1, 1);
        by_age[0] = requests;
        let mut remaining = capacity;
        for waiting in by_age.iter_mut().rev() {
            let served = waiting.min(remaining);
            *waiting -= served;
            remaining -= served;
        }
        // What is left of the previous tick's requests has just missed.
        (capacity - remaining, by_age[1])
    }

    /// Returns the requests that will still wait in the next tick. The oldest are left out, since their clients give
    /// up.
    pub fn waiting(&self) -> f64 {
        self.0[..TICKS_PER_MINUTE - 1].iter().sum()
    }
}

/// Models NVML's utilisation and power, from 0 to 1, for replicas at the load `busy`. Utilisation is the time in which
/// any kernel runs, so it saturates early on a server that batches. Power keeps rising.
pub fn gpu_readings(busy: f64) -> (f64, f64) {
    let utilisation = 1.0 - (1.0 - busy).powi(4);
    let power = IDLE_POWER + UTILISATION_POWER * utilisation + LOAD_POWER * busy;
    (utilisation, power)
}

/// An autoscaler under simulation.
pub trait ScalingController {
    /// The replica count to run after `tick`.
    fn desired_replicas(&mut self, load: &LoadTrace, tick: usize, stats: &ServiceTickStats) -> u32;
}

/// Berth's scaler.
#[derive(Clone, Debug)]
pub struct BerthController<'n>(
    /// The network that adjusts the forecast, or `None` for the reactive rule.
    pub Option<&'n ScalerNetwork>,
    /// The scaler's state between ticks.
    pub ReplicaScaler,
);

impl<'n> BerthController<'n> {
    pub(super) fn with_fixed_margin(network: &'n ScalerNetwork, margin: f64) -> Self {
        let mut scaler = ReplicaScaler::default();
        scaler.margin = SafetyMargin(margin);
        scaler.is_margin_fixed = true;
        Self(Some(network), scaler)
    }
}

impl ScalingController for BerthController<'_> {
    fn desired_replicas(&mut self, load: &LoadTrace, tick: usize, stats: &ServiceTickStats) -> u32 {
        let Self(network, scaler) = self;
        let decision = scaler.decide(*network, &load.params, &load.observations[tick], stats);
        decision.replicas
    }
}

/// Totals over the evaluated ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ScalingOutcome {
    /// Replica time, including start-up.
    pub replica_hours: f64,
    /// The share of the requests that missed.
    pub miss_rate: f64,
    /// Number of replicas started.
    pub starts: u64,
}

/// Replicas that were started in the same tick.
struct StartingReplicas {
    ready_tick: usize,
    count: u32,
}

/// Cancels up to `surplus` starts, newest first. Returns the surplus that is left.
fn cancel_starts(starting: &mut VecDeque<StartingReplicas>, mut surplus: u32) -> u32 {
    while surplus > 0
        && let Some(newest) = starting.back_mut()
    {
        let stopped = surplus.min(newest.count);
        newest.count -= stopped;
        surplus -= stopped;
        if newest.count == 0 {
            starting.pop_back();
        }
    }
    surplus
}

/// Simulates from tick `from` to the end of `evaluated`. The ticks before `evaluated` only warm up the controller, and
/// do not count towards the outcome. A scale-down cancels starting replicas before it stops ready ones.
pub fn simulate(
    load: &LoadTrace,
    controller: &mut impl ScalingController,
    from: usize,
    evaluated: Range<usize>,
) -> ScalingOutcome {
    let replica_capacity = load.params.replica_rpm / TICKS_PER_MINUTE as f64;
    let start_ticks = (load.params.startup_s / TICK_S as f64).ceil() as usize;
    let first_minute = load.requests[from..]
        .iter()
        .take(TICKS_PER_MINUTE)
        .sum::<f32>();
    let needed = INITIAL_HEADROOM * f64::from(first_minute) / load.params.replica_rpm;
    let mut ready = (needed.ceil() as u32).min(load.params.max_replicas);
    let mut desired = ready;
    let mut queue = FluidQueue::default();
    let mut starting = VecDeque::<StartingReplicas>::new();
    let mut outcome = ScalingOutcome::default();
    let mut total_requests = 0.0;
    let mut total_missed: f64 = 0.0;
    let mut replica_ticks = 0.0;
    for tick in from..evaluated.end {
        while let Some(batch) = starting.pop_front_if(|batch| batch.ready_tick <= tick) {
            ready += batch.count;
        }
        let requests = f64::from(load.requests[tick]);
        let capacity = f64::from(ready) * replica_capacity;
        let (served, missed) = queue.tick(requests, capacity);
        let busy = served / capacity.max(f64::MIN_POSITIVE);
        let (gpu_utilisation, gpu_power) = gpu_readings(busy);
        let stats = ServiceTickStats {
            ready,
            desired,
            queued: queue.waiting(),
            in_flight: busy * f64::from(ready),
            // This flags requests that outlast the tick. In a fluid queue, all of those are in `queued`.
            has_requests: false,
            requests,
            missed,
            busy,
            gpu_utilisation: Some(gpu_utilisation),
            gpu_power: Some(gpu_power),
            gpu_price: load.gpu_price,
        };

        let next = controller.desired_replicas(load, tick, &stats);
        let starts = next.saturating_sub(desired);
        if starts > 0 {
            starting.push_back(StartingReplicas {
                ready_tick: tick + 1 + start_ticks,
                count: starts,
            });
        }
        ready -= cancel_starts(&mut starting, desired.saturating_sub(next));
        if tick >= evaluated.start {
            replica_ticks += f64::from(desired);
            total_missed += missed;
            total_requests += requests;
            outcome.starts += u64::from(starts);
        }
        desired = next;
    }
    outcome.replica_hours = replica_ticks * (TICK_S as f64 / 3_600.0);
    outcome.miss_rate = (total_missed / total_requests.max(f64::MIN_POSITIVE)).min(1.0);
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_request_misses_only_once() {
        let mut queue = FluidQueue::default();
        // At 10 requests a tick, 5 of 25 are left after the second tick.
        assert_eq!(queue.tick(25.0, 10.0), (10.0, 0.0));
        assert_eq!(queue.tick(0.0, 10.0), (10.0, 5.0));
        assert_eq!(queue.tick(0.0, 10.0), (5.0, 0.0));
    }

    #[test]
    fn unserved_request_is_dropped_after_a_minute() {
        let mut queue = FluidQueue::default();
        let stalled = [9.0, 0.0, 0.0, 0.0, 0.0, 0.0].map(|requests| queue.tick(requests, 0.0));
        assert_eq!(stalled.iter().map(|(_, missed)| missed).sum::<f64>(), 9.0);
        assert_eq!(queue.waiting(), 0.0);
    }
}
