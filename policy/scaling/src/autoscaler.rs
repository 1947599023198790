//! Turns the gateways' counters for one service into a replica count. Leaders and the request-level simulator both run
//! this.

use berth_types::gateway::{CONCURRENCY_BUCKETS, RequestCounts};

use crate::capacity::{CapacityEstimator, ReplicaCapacity};
use crate::misses::MissFloor;
use crate::network::ScalerNetwork;
use crate::observer::{LoadObservation, LoadObserver};
use crate::scaler::{
    ReplicaScaler, ScalingDecision, ScalingParams, ScalingReason, ServiceTickStats,
};
use crate::{TICK_S, TICKS_PER_MINUTE};

/// Decay of the capacity measurements, for a half-life of one day.
const DECAY_PER_TICK: f64 = 0.999_92;
/// A settled capacity rises by at most this factor in a tick. A wrong rise would stop replicas that take long to start
/// again.
const MAX_CAPACITY_RISE: f64 = 1.02;
/// Saturated replicas miss the target for at least this share of the requests.
const LATE_SHARE: f64 = 0.1;
/// The multiple of the error budget beyond which sustained misses add replicas.
const REACTIVE_MISS_TOLERANCE: f64 = 1.5;
/// The forecast tolerates more misses, because its margin spends the error budget over a day.
const FORECAST_MISS_TOLERANCE: f64 = 5.0;
/// A server that may handle only one request at a time is not scaled down beyond this utilisation.
const SERIAL_UTILISATION: f64 = 0.8;
/// Stands for a capacity that has not been measured, and is too large to limit anything.
const UNKNOWN_CAPACITY: f64 = 1e12;

/// A service's configuration and state at the end of a tick, apart from its requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceConditions {
    /// Minimum and maximum replica count.
    pub replica_range: (u32, u32),
    /// Share of the requests that may miss the latency target.
    pub miss_budget: f64,
    pub latency_target_s: f64,
    /// Time from a replica's start until it is ready.
    pub startup_s: f64,
    /// Replicas that are serving.
    pub ready: u32,
    /// The current target replica count.
    pub desired: u32,
    /// The owner's limit on the in-flight requests of a replica.
    pub max_concurrency: Option<u32>,
    /// Mean utilisation of the replicas' GPUs, from 0 to 1.
    pub gpu_utilisation: Option<f64>,
    /// Mean power draw of the replicas' GPUs, in watts.
    pub gpu_watts: Option<f64>,
    /// The value of a GPU to batch jobs, from 0 (no job is pending) to 1.
    pub gpu_price: f64,
}

/// A finished tick's measurements, from which the scaler decides.
#[derive(Clone, Copy, Debug)]
pub struct TickSummary {
    pub params: ScalingParams,
    pub stats: ServiceTickStats,
    /// The recent load and its forecast.
    pub observed: LoadObservation,
    /// `None` before the first response.
    pub capacity: Option<ReplicaCapacity>,
    /// All requests that arrived.
    pub requests: u64,
    /// All requests that missed the latency target.
    pub missed: u64,
    /// Mean number of requests at the gateways and the replicas together.
    pub in_flight: f64,
    /// Requests that were late rather than failed, and that more replicas could have served in time.
    pub late: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct TickCounters {
    requests: u64,
    /// The part of `requests` with negligible cost, such as a monitor's polls. The others are heavy.
    light: u64,
    answered: u64,
    /// Requests that probably waited too long inside a replica, which gateways cannot see without a stream.
    queued_late: u64,
    missed: u64,
    /// Number of `sample` calls, over which the next two fields are summed.
    samples: u64,
    in_flight_sum: u64,
    queued_sum: u64,
    /// The shortest sampled queue. A queue that empties is not a backlog.
    min_queued: Option<u32>,
    /// Requests at replicas in the last sample.
    last_in_flight: u32,
    /// Requests at replicas when the tick began.
    first_in_flight: u32,
}

impl TickCounters {
    fn mean_in_flight(&self) -> f64 {
        self.in_flight_sum as f64 / self.samples.max(1) as f64
    }

    fn mean_queued(&self) -> f64 {
        self.queued_sum as f64 / self.samples.max(1) as f64
    }

    fn heavy_requests(&self) -> u64 {
        self.requests - self.light
    }

    /// Returns how many of the `missed` requests were late. Unanswered ones may have failed, which more replicas would
    /// not prevent.
    fn late_requests(&self, missed: f64) -> f64 {
        let unanswered = (self.heavy_requests() + u64::from(self.first_in_flight))
            .saturating_sub(self.answered + u64::from(self.last_in_flight));
        (missed - unanswered as f64).max(self.queued_late as f64)
    }
}

fn decayed_peak(peak: f64, reading: Option<f64>) -> f64 {
    reading.unwrap_or(0.0).max(peak * DECAY_PER_TICK)
}

/// The autoscaling state of one service.
#[derive(Clone, Debug, Default)]
pub struct ServiceAutoscaler {
    /// Holds the load history and the forecast.
    pub observer: LoadObserver,
    pub scaler: ReplicaScaler,
    /// Measures the throughput of one replica.
    pub capacity: CapacityEstimator,
    counters: TickCounters,
    miss_floor: MissFloor,
    /// Moving average of the requests in flight, over about a minute.
    mean_in_flight: f64,
    /// The latency target at the last tick.
    latency_target_s: Option<f64>,
    idle_ticks: u32,
    peak_watts: f64,
    peak_utilisation: f64,
    /// One replica's capacity at the last tick, in requests per minute.
    replica_rpm: Option<f64>,
    /// Ready replicas at the last tick.
    ready: u32,
    /// Consecutive ticks with a queue and an unchanged number of ready replicas.
    saturated_ticks: u32,
}

impl ServiceAutoscaler {
    /// Adds a gateway's counters to the current tick.
    pub fn record_report(&mut self, counts: &RequestCounts) {
        self.counters.requests += u64::from(counts.requests);
        self.counters.light += u64::from(counts.light.min(counts.requests));
        self.counters.missed += u64::from(counts.missed);
        for (concurrency, level) in CONCURRENCY_BUCKETS.into_iter().zip(&counts.answered) {
            self.counters.answered += u64::from(level.requests);
            let seconds = level.busy_us as f64 / 1e6;
            self.capacity
                .record(concurrency, level.requests, level.late, seconds);
            let mean_s = seconds / f64::from(level.requests.max(1));
            if let Some(target_s) = self.latency_target_s
                && self.capacity.slots.queueing_s(concurrency, mean_s) > target_s
            {
                self.counters.queued_late += u64::from(level.requests);
            }
        }
    }

    /// Samples the requests at each replica and in queues, summed over all gateways. Call several times per tick.
    pub fn sample(&mut self, replicas: impl Iterator<Item = u32>, queued: u32) {
        let mut in_flight = 0u32;
        for at_replica in replicas {
            self.capacity.slots.sample(at_replica);
            in_flight = in_flight.saturating_add(at_replica);
        }
        let counters = &mut self.counters;
        counters.samples += 1;
        counters.in_flight_sum += u64::from(in_flight);
        counters.queued_sum += u64::from(queued);
        counters.min_queued = Some(counters.min_queued.map_or(queued, |min| min.min(queued)));
        counters.last_in_flight = in_flight;
        self.capacity.record_in_flight(in_flight);
    }

    /// Records the throughput of replicas that have a queue. It counts only once the queue has lasted as long as a
    /// request does, since responses lag that far behind arrivals.
    fn measure_saturation(&mut self, counters: &TickCounters, ready: u32, has_queue: bool) {
        let is_saturated = has_queue && ready == self.ready;
        self.ready = ready;
        let lasted_s = f64::from(self.saturated_ticks) * TICK_S as f64;
        if is_saturated
            && let Some(lag_s) = self.capacity.mean_duration_s()
            && lasted_s >= lag_s
        {
            self.capacity
                .record_saturated(counters.answered as f64, f64::from(ready) * TICK_S as f64);
        }
        self.saturated_ticks = if is_saturated && ready > 0 {
            self.saturated_ticks + 1
        } else {
            0
        };
    }

    /// Ages the measurements by one tick, and estimates a replica's capacity from them.
    fn estimate_capacity(&mut self, conditions: &ServiceConditions) -> Option<ReplicaCapacity> {
        self.latency_target_s = Some(conditions.latency_target_s);
        self.capacity.decay(DECAY_PER_TICK);
        // GPUs that idle between bursts say nothing about the headroom during one, so their peak utilisation counts.
        self.peak_utilisation = decayed_peak(self.peak_utilisation, conditions.gpu_utilisation);
        let capacity = self
            .capacity
            .estimate_with_limit(conditions.max_concurrency, Some(self.peak_utilisation))?;
        let max_rpm = match self.replica_rpm {
            Some(previous) if self.capacity.is_settled() => previous * MAX_CAPACITY_RISE,
            _ => UNKNOWN_CAPACITY,
        };
        Some(ReplicaCapacity {
            rpm: capacity.rpm.min(max_rpm),
            observed_rpm: capacity.observed_rpm.min(max_rpm),
            ..capacity
        })
    }

    /// Closes `tick`, which counts from the Unix epoch.
    pub fn end_tick(&mut self, tick: u64, conditions: &ServiceConditions) -> TickSummary {
        let counters = std::mem::take(&mut self.counters);
        self.counters.first_in_flight = counters.last_in_flight;
        let requests = counters.heavy_requests() as f64;
        let mut observed = self
            .observer
            .record_tick(tick, requests as f32, conditions.startup_s);
        // The observer sees only heavy requests, but light ones also keep a service from being idle.
        self.idle_ticks = match counters.requests {
            0 => self.idle_ticks.saturating_add(1),
            _ => 0,
        };
        observed.idle_ticks = self.idle_ticks;

        let capacity = self.estimate_capacity(conditions);
        self.replica_rpm = capacity.map(|capacity| capacity.rpm);
        self.peak_watts = decayed_peak(self.peak_watts, conditions.gpu_watts);
        let stats = self.tick_stats(&counters, conditions, capacity);
        self.measure_saturation(&counters, conditions.ready, stats.queued >= 1.0);

        let (min_replicas, max_replicas) = conditions.replica_range;
        TickSummary {
            params: ScalingParams {
                min_replicas,
                max_replicas,
                miss_budget: conditions.miss_budget,
                replica_rpm: self.replica_rpm.unwrap_or(UNKNOWN_CAPACITY),
                startup_s: conditions.startup_s,
            },
            stats,
            observed,
            capacity,
            requests: counters.requests,
            missed: counters.missed,
            in_flight: counters.mean_in_flight() + counters.mean_queued(),
            late: counters.late_requests(stats.missed),
        }
    }

    /// Relates a tick's counters to the capacity of the ready replicas.
    fn tick_stats(
        &self,
        counters: &TickCounters,
        conditions: &ServiceConditions,
        capacity: Option<ReplicaCapacity>,
    ) -> ServiceTickStats {
        let replica_rpm = self.replica_rpm.unwrap_or(UNKNOWN_CAPACITY);
        let concurrency = conditions
            .max_concurrency
            .map(f64::from)
            .or(capacity.map(|capacity| capacity.concurrency))
            .unwrap_or(UNKNOWN_CAPACITY);
        let base_late = capacity.map_or(0.0, |capacity| capacity.base_late_share);
        let requests = counters.heavy_requests() as f64;
        let in_flight = counters.mean_in_flight();
        let ready = f64::from(conditions.ready);
        let busy = (requests * TICKS_PER_MINUTE as f64 / replica_rpm / ready.max(1.0)).min(1.0);
        // Leave out the requests that would be late with any number of replicas.
        let missed = (counters.missed as f64 - base_late * requests).max(0.0);
        // In-flight requests may be idle streams, so they count as a queue only while requests miss the target.
        let hidden_queue = if missed > conditions.miss_budget.max(LATE_SHARE) * requests {
            (in_flight - ready * concurrency).max(0.0)
        } else {
            0.0
        };
        ServiceTickStats {
            ready: conditions.ready,
            desired: conditions.desired,
            queued: f64::from(counters.min_queued.unwrap_or(0)) + hidden_queue,
            in_flight: (in_flight / concurrency).min(ready),
            has_requests: counters.last_in_flight > 0 || counters.mean_queued() > 0.0,
            requests,
            missed,
            busy,
            gpu_utilisation: conditions.gpu_utilisation,
            gpu_power: conditions
                .gpu_watts
                .map(|watts| watts / self.peak_watts.max(1.0)),
            gpu_price: conditions.gpu_price,
        }
    }

    /// Decides the replica count after a tick. Without a network, the reactive rule decides.
    pub fn decide(
        &mut self,
        summary: &TickSummary,
        network: Option<&ScalerNetwork>,
    ) -> ScalingDecision {
        let params = &summary.params;
        let stats = &summary.stats;
        let mut decision = self
            .scaler
            .decide(network, params, &summary.observed, stats);
        let tolerance = if decision.reason == ScalingReason::Learned {
            FORECAST_MISS_TOLERANCE
        } else {
            REACTIVE_MISS_TOLERANCE
        };
        let floor = self
            .miss_floor
            .update(stats, summary.late, tolerance * params.miss_budget)
            .min(params.max_replicas);
        self.mean_in_flight += (summary.in_flight - self.mean_in_flight) / TICKS_PER_MINUTE as f64;
        if decision.reason == ScalingReason::Idle {
            return decision;
        }

        // Until replicas are known to serve requests in parallel, keep one for each request in flight, but add none.
        if !self.capacity.has_seen_concurrency() {
            let busy = summary.in_flight.max(self.mean_in_flight);
            let serial = (busy / SERIAL_UTILISATION).ceil() as u32;
            decision.replicas = decision
                .replicas
                .max(serial.min(stats.desired).min(params.max_replicas));
        }
        if floor > decision.replicas {
            decision.replicas = floor;
            decision.reason = ScalingReason::Misses;
        }
        decision
    }
}
