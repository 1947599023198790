//! One run: requests arrive at one gateway, which reports to the autoscaler.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_routing::{
    HashedPrompt, LoadBalancer, Micros, ReplicaOutcome, RequestInfo, RequestTicket,
    RoutingDecision, SECOND, prefix_lengths,
};
use berth_scaling::TICK_S;
use berth_scaling::autoscaler::{ServiceAutoscaler, ServiceConditions, TickSummary};
use berth_scaling::fluid_model::gpu_readings;
use berth_types::JobId;
use berth_types::gateway::{ReplicaEndpoint, ServiceRoute};

use crate::fleet::ReplicaFleet;
use crate::server::EngineEvent;
use crate::{BLOCK_TOKENS, LlmRequest, ServerModel};

const REPORT_EVERY: Micros = SECOND;
const TICK: Micros = TICK_S * SECOND;
/// Ratio between adjacent buckets of the time-to-first-token histogram, which starts at 1 ms.
const BUCKET_GROWTH: f64 = 1.01;
const GPU_MAX_WATTS: f64 = 700.0;
/// Bounds on how long the gateway holds a request while no replica is ready.
const MIN_HOLD_MS: u64 = 60_000;
const MAX_HOLD_MS: u64 = 600_000;
/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// How a request's replica is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingPolicy {
    /// The gateway's balancer.
    Berth,
    /// The fewest in-flight requests, without a queue, like nginx's `least_conn`. The autoscaler sees no load.
    LeastRequests,
}

/// The simulated service and the measurement period.
#[derive(Clone, Debug)]
pub struct ServingConfig {
    pub server: ServerModel,
    pub router: RoutingPolicy,
    /// Minimum and maximum number of replicas.
    pub replica_range: (u32, u32),
    /// Replicas that are ready at the beginning.
    pub initial_replicas: u32,
    /// Time from a replica's start until it is ready.
    pub startup: Micros,
    /// The target for the time to first token.
    pub ttft_target: Micros,
    /// Share of requests that may miss the target.
    pub miss_budget: f64,
    /// A client gives up if its request has not started within this time.
    pub client_timeout: Micros,
    /// When the run begins.
    pub from: Micros,
    /// The period that the results cover. The run lasts until its end, or until the last request ends.
    pub measured: Range<Micros>,
}

/// Results for the measured period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ServingOutcome {
    pub requests: u64,
    /// Share of requests whose first token was late or never came.
    pub miss_rate: f64,
    /// Includes starting and draining replicas.
    pub replica_hours: f64,
    /// Number of replicas started.
    pub starts: u64,
    /// Mean time to first token, in seconds.
    pub mean_ttft_s: f64,
    /// 99th percentile of the time to first token, accurate to 1 %.
    pub p99_ttft_s: f64,
    /// Share of all prompt tokens of the run that came from a cache.
    pub cache_hit_rate: f64,
}

/// The replica count that a leader would choose for a service without history.
pub fn reactive_decision(
    autoscaler: &mut ServiceAutoscaler,
    _tick: u64,
    summary: &TickSummary,
) -> u32 {
    autoscaler.decide(summary, None).replicas
}

fn request_info(request: &LlmRequest) -> RequestInfo {
    // A prefix is identified by its last block and its length.
    let hash = |length: u32| {
        let block = request.blocks.get(((length - 1) / BLOCK_TOKENS) as usize)?;
        Some(block.wrapping_mul(HASH_MULTIPLIER) ^ u64::from(length))
    };
    RequestInfo {
        is_stream: true,
        prompt: HashedPrompt {
            tokens: request.input_tokens,
            hashes: prefix_lengths(request.input_tokens)
                .map_while(hash)
                .collect(),
        },
        ..RequestInfo::default()
    }
}

struct ServingRun<'s> {
    config: &'s ServingConfig,
    now: Micros,
    balancer: LoadBalancer,
    fleet: ReplicaFleet,
    /// Requests that wait at the gateway, oldest first.
    queued: BTreeMap<RequestTicket, LlmRequest>,
    /// A reused buffer for the balancer's per-replica report.
    endpoints: Vec<ReplicaEndpoint>,
    outcome: ServingOutcome,
    /// Measured requests whose first token met the target.
    in_time: u64,
    /// Measured requests by time to first token; see [`BUCKET_GROWTH`].
    ttft_histogram: Vec<u64>,
}

impl ServingRun<'_> {
    fn send(&mut self, ticket: RequestTicket, request: LlmRequest, replica_id: JobId) {
        let server = &self.config.server;
        let replicas = &mut self.fleet.replicas;
        if let Ok(index) = replicas.binary_search_by_key(&replica_id, |replica| replica.id) {
            let replica = &mut replicas[index];
            replica.engine.enqueue(self.now, ticket, request, server);
            replica.due = replica.engine.next_event_at(server);
        }
    }

    fn apply_decision(
        &mut self,
        ticket: RequestTicket,
        request: LlmRequest,
        decision: RoutingDecision,
    ) {
        match decision {
            RoutingDecision::Queued => {
                self.queued.insert(ticket, request);
            }
            RoutingDecision::Send((replica, _)) => self.send(ticket, request, replica),
            RoutingDecision::Reject(_) => self.end(ticket, ReplicaOutcome::Abandoned),
        }
    }

    fn end(&mut self, ticket: RequestTicket, outcome: ReplicaOutcome) {
        self.balancer.end(self.now, ticket, outcome);
    }

    fn dispatch_queued(&mut self) {
        for ticket in Vec::from_iter(self.balancer.take_decided()) {
            if let Some(request) = self.queued.remove(&ticket) {
                self.apply_decision(ticket, request, self.balancer.decision(ticket));
            }
        }
    }

    fn arrive(&mut self, request: LlmRequest) {
        if self.config.measured.contains(&request.arrival) {
            self.outcome.requests += 1;
        }
        match self.config.router {
            RoutingPolicy::Berth => {
                let (ticket, decision) = self.balancer.arrive(self.now, request_info(&request));
                self.apply_decision(ticket, request, decision);
            }
            RoutingPolicy::LeastRequests => self.send_to_least_busy(request),
        }
    }

    fn send_to_least_busy(&mut self, request: LlmRequest) {
        // Break ties round-robin.
        let ready = self.fleet.ready();
        let count = ready.clone().count();
        let offset = self.outcome.requests as usize;
        let rotated = ready.cycle().skip(offset % count.max(1)).take(count);
        if let Some(replica) = rotated.min_by_key(|replica| replica.engine.requests()) {
            // The balancer is bypassed, so the ticket is a placeholder.
            self.send(RequestTicket::default(), request, replica.id);
        }
    }

    fn step_replica(&mut self, index: usize) {
        let replica = &mut self.fleet.replicas[index];
        let event = replica.engine.step(self.now, &self.config.server);
        replica.due = replica.engine.next_event_at(&self.config.server);
        match event {
            Some(EngineEvent::FirstToken(ticket, arrival)) => {
                let is_stream = true;
                self.balancer.record_response(self.now, ticket, is_stream);
                if self.config.measured.contains(&arrival) {
                    self.count_first_token(self.now - arrival);
                }
            }
            Some(EngineEvent::End(ticket)) => self.end(ticket, ReplicaOutcome::Served),
            None => {}
        }
    }

    fn count_first_token(&mut self, ttft: Micros) {
        if ttft <= self.config.ttft_target {
            self.in_time += 1;
        }
        // This holds the sum until `finish` divides it.
        self.outcome.mean_ttft_s += ttft as f64 / SECOND as f64;
        let bucket = (ttft as f64 / 1_000.0).max(1.0).log(BUCKET_GROWTH).ceil() as usize;
        self.ttft_histogram
            .resize(self.ttft_histogram.len().max(bucket + 1), 0);
        self.ttft_histogram[bucket] += 1;
    }

    /// Drops the requests whose clients have timed out, at the gateway and at the replicas.
    fn expire_requests(&mut self) {
        let before = self.now.saturating_sub(self.config.client_timeout);
        while let Some(first) = self.queued.first_entry()
            && first.get().arrival < before
        {
            let (ticket, _) = first.remove_entry();
            self.end(ticket, ReplicaOutcome::Abandoned);
        }
        for replica in &mut self.fleet.replicas {
            for ticket in replica.engine.expire(before) {
                self.balancer
                    .end(self.now, ticket, ReplicaOutcome::Abandoned);
            }
        }
    }

    /// Advances the fleet, and gives the balancer a route at the start and whenever the ready replicas change.
    fn update_route(&mut self) {
        self.fleet.advance(self.now);
        let routed = self.balancer.route().endpoints.iter();
        let ready = self.fleet.ready().map(|replica| replica.id);
        let has_changed = routed.map(|endpoint| endpoint.job).ne(ready);
        if self.now == self.config.from || has_changed {
            let route = ServiceRoute {
                within_ms: self.config.ttft_target / 1_000,
                // Twice the start-up time, as the masters set it.
                hold_ms: (2 * self.config.startup / 1_000).clamp(MIN_HOLD_MS, MAX_HOLD_MS),
                endpoints: self.fleet.endpoints(),
                ..ServiceRoute::default()
            };
            self.balancer.update(self.now, route);
        }
    }

    fn resize(&mut self, desired: u32) {
        let before = self.fleet.started;
        let (min, max) = self.config.replica_range;
        let ready_at = self.now + self.config.startup;
        self.fleet
            .resize(self.now, desired.clamp(min, max), ready_at);
        if self.config.measured.contains(&self.now) {
            self.outcome.starts += self.fleet.started - before;
        }
    }

    /// Does the periodic work: expires requests, reports the load to the autoscaler, and counts replica time.
    fn on_report_due(&mut self, autoscaler: &mut ServiceAutoscaler) {
        self.expire_requests();
        self.endpoints.clear();
        let counts = self.balancer.report(self.now, &mut self.endpoints);
        autoscaler.record_report(&counts);
        autoscaler.sample(
            self.endpoints.iter().map(|replica| replica.in_flight),
            counts.held,
        );
        // A waiting request scales the service up from zero without waiting for the next tick.
        if counts.held > 0 && self.fleet.desired == 0 {
            self.resize(1);
        }
        if self.config.measured.contains(&self.now) {
            let hours = REPORT_EVERY as f64 / (3_600 * SECOND) as f64;
            self.outcome.replica_hours += self.fleet.replicas.len() as f64 * hours;
        }
    }

    fn scaling_inputs(&self) -> ServiceConditions {
        let slots = f64::from(self.config.server.slots);
        let mut total_utilisation = 0.0;
        let mut total_power = 0.0;
        for replica in self.fleet.ready() {
            let occupancy = (replica.engine.requests() as f64 / slots).min(1.0);
            let (utilisation, power) = gpu_readings(occupancy);
            total_utilisation += utilisation;
            total_power += power;
        }
        let ready = self.fleet.ready().count() as u32;
        let mean = |sum: f64| (ready > 0).then(|| sum / f64::from(ready));
        ServiceConditions {
            replica_range: self.config.replica_range,
            miss_budget: self.config.miss_budget,
            latency_target_s: self.config.ttft_target as f64 / SECOND as f64,
            startup_s: (self.config.startup as f64 / SECOND as f64).max(1.0),
            ready,
            desired: self.fleet.desired,
            max_concurrency: None,
            gpu_utilisation: mean(total_utilisation),
            gpu_watts: mean(GPU_MAX_WATTS * total_power),
            // The highest price, as if batch jobs were always waiting for the GPUs.
            gpu_price: 1.0,
        }
    }

    fn finish(self) -> ServingOutcome {
        let answered: u64 = self.ttft_histogram.iter().sum();
        let mut below = 0;
        let p99_bucket = self.ttft_histogram.iter().position(|count| {
            below += count;
            below * 100 >= answered * 99
        });
        ServingOutcome {
            miss_rate: (self.outcome.requests - self.in_time) as f64
                / self.outcome.requests.max(1) as f64,
            mean_ttft_s: self.outcome.mean_ttft_s / answered.max(1) as f64,
            p99_ttft_s: p99_bucket
                .map_or(0.0, |bucket| BUCKET_GROWTH.powi(bucket as i32) / 1_000.0),
            cache_hit_rate: self.fleet.cache_hit_rate(),
            ..self.outcome
        }
    }
}

/// Simulates `requests`, which must be sorted by arrival. `decide` gives the number of replicas after each tick.
pub fn simulate(
    config: &ServingConfig,
    requests: impl Iterator<Item = LlmRequest>,
    mut autoscaler: ServiceAutoscaler,
    mut decide: impl FnMut(&mut ServiceAutoscaler, u64, &TickSummary) -> u32,
) -> ServingOutcome {
    let mut run = ServingRun {
        config,
        now: config.from,
        balancer: LoadBalancer::default(),
        fleet: ReplicaFleet::default(),
        queued: BTreeMap::new(),
        endpoints: Vec::new(),
        outcome: ServingOutcome::default(),
        in_time: 0,
        ttft_histogram: Vec::new(),
    };
    run.fleet
        .resize(config.from, config.initial_replicas, config.from);
    run.update_route();

    let mut requests = requests.peekable();
    let mut report_at = config.from + REPORT_EVERY;
    loop {
        let arrival = requests
            .peek()
            .map_or(Micros::MAX, |request| request.arrival.max(run.now));
        let due_times = run.fleet.replicas.iter().map(|replica| replica.due);
        let (due, replica) = due_times.zip(0..).min().unwrap_or((Micros::MAX, 0));
        let is_idle = arrival == Micros::MAX && due == Micros::MAX && run.queued.is_empty();
        if is_idle && report_at >= config.measured.end {
            return run.finish();
        }

        // On a tie, the report comes first, then the replica's event, then the arrival.
        run.now = report_at.min(due).min(arrival);
        if run.now == report_at {
            report_at += REPORT_EVERY;
            run.on_report_due(&mut autoscaler);
            if run.now.is_multiple_of(TICK) && run.now <= config.measured.end {
                let ended_tick = run.now / TICK - 1;
                let summary = autoscaler.end_tick(ended_tick, &run.scaling_inputs());
                run.resize(decide(&mut autoscaler, ended_tick, &summary));
            }
            run.update_route();
        } else if run.now == due {
            run.step_replica(replica);
        } else if let Some(request) = requests.next() {
            run.arrive(request);
        }
        run.dispatch_queued();
    }
}
