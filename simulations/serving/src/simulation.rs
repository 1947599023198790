//! One run: requests arrive at one gateway, which reports to the autoscaler.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_routing::{Balancer, Call, Decision, Micros, Prompt, SECOND, Ticket, boundaries};
use berth_scaling::TICK_S;
use berth_scaling::autoscaler::{Autoscaler, Facts, Review};
use berth_scaling::fluid_model::gpu_readings;
use berth_types::JobId;
use berth_types::gateway::{Endpoint, Route};

use crate::fleet::Fleet;
use crate::server::Event;
use crate::{BLOCK_TOKENS, Request, Server};

const REPORT_EVERY: Micros = SECOND;
const TICK: Micros = TICK_S * SECOND;
/// Times to first token are counted in buckets that grow by this factor, from a millisecond on.
const BUCKET: f64 = 1.01;

/// Who picks the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// The gateway's balancer.
    Berth,
    /// The fewest in-flight requests, without a queue, like nginx's `least_conn`. It counts nothing for an autoscaler.
    LeastRequests,
}

/// The service.
#[derive(Clone, Debug)]
pub struct Setup {
    /// What its replicas are like.
    pub server: Server,
    /// Who picks one.
    pub router: Router,
    /// Fewest and most replicas.
    pub range: (u32, u32),
    /// Replicas that are ready at the beginning.
    pub first: u32,
    /// From a start until a replica is ready.
    pub start: Micros,
    /// The target for the time to first token.
    pub within: Micros,
    /// Share of requests that may miss it.
    pub budget: f64,
    /// A client gives up if its request has not begun by then.
    pub patience: Micros,
    /// When the run begins.
    pub from: Micros,
    /// The time that counts. The run ends with it, or with the last request.
    pub judged: Range<Micros>,
}

/// Of the time that is judged.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outcome {
    /// That arrived.
    pub requests: u64,
    /// Share of them whose first token was late, or never came.
    pub missed: f64,
    /// Starting and draining ones count.
    pub replica_hours: f64,
    /// Replicas that were begun.
    pub starts: u64,
    /// Mean time to first token, in seconds.
    pub mean_s: f64,
    /// Its 99th percentile, to within a percent.
    pub p99_s: f64,
    /// Share of all prompt tokens of the run that came from a cache.
    pub cache_hits: f64,
}

/// The decision of a leader for a service without a history.
pub fn by_rule(autoscaler: &mut Autoscaler, _tick: u64, review: &Review) -> u32 {
    autoscaler.decide(review, None).replicas
}

fn call_of(request: &Request) -> Call {
    let hash = |length: u32| {
        let block = request.blocks.get(((length - 1) / BLOCK_TOKENS) as usize)?;
        Some(block.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(length))
    };
    Call {
        is_stream: true,
        prompt: Prompt {
            tokens: request.input,
            hashes: boundaries(request.input).map_while(hash).collect(),
        },
        ..Call::default()
    }
}

struct Run<'s> {
    setup: &'s Setup,
    now: Micros,
    balancer: Balancer,
    fleet: Fleet,
    queued: BTreeMap<Ticket, Request>,
    holds: Vec<Endpoint>,
    outcome: Outcome,
    in_time: u64,
    first_tokens: Vec<u64>,
}

impl Run<'_> {
    fn send(&mut self, ticket: Ticket, request: Request, replica: JobId) {
        let replicas = &mut self.fleet.replicas;
        if let Ok(at) = replicas.binary_search_by_key(&replica, |replica| replica.id) {
            (replicas[at].engine).take(self.now, ticket, request, &self.setup.server);
            replicas[at].due = replicas[at].engine.due(&self.setup.server);
        }
    }

    fn act(&mut self, ticket: Ticket, request: Request, decision: Decision) {
        match decision {
            Decision::Queued => drop(self.queued.insert(ticket, request)),
            Decision::Send((replica, _)) => self.send(ticket, request, replica),
            Decision::Reject(_) => self.end(ticket, berth_routing::Outcome::Abandoned),
        }
    }

    fn end(&mut self, ticket: Ticket, outcome: berth_routing::Outcome) {
        self.balancer.end(self.now, ticket, outcome);
    }

    fn follow_decisions(&mut self) {
        for ticket in Vec::from_iter(self.balancer.take_decided()) {
            if let Some(request) = self.queued.remove(&ticket) {
                self.act(ticket, request, self.balancer.decision(ticket));
            }
        }
    }

    fn arrive(&mut self, request: Request) {
        self.outcome.requests += u64::from(self.setup.judged.contains(&request.at));
        if self.setup.router == Router::Berth {
            let (ticket, decision) = self.balancer.arrive(self.now, call_of(&request));
            return self.act(ticket, request, decision);
        }
        // Equal replicas take turns.
        let ready = self.fleet.ready();
        let (count, turn) = (ready.clone().count(), self.outcome.requests as usize);
        let ready = ready.cycle().skip(turn % count.max(1)).take(count);
        if let Some(replica) = ready.min_by_key(|replica| replica.engine.requests()) {
            self.send(Ticket::default(), request, replica.id);
        }
    }

    fn step(&mut self, at: usize) {
        let replica = &mut self.fleet.replicas[at];
        let event = replica.engine.step(self.now, &self.setup.server);
        replica.due = replica.engine.due(&self.setup.server);
        match event {
            Some(Event::FirstToken(ticket, came)) => {
                self.balancer.respond(self.now, ticket, true);
                if self.setup.judged.contains(&came) {
                    self.count_first_token(self.now - came);
                }
            }
            Some(Event::End(ticket)) => self.end(ticket, berth_routing::Outcome::Served),
            None => {}
        }
    }

    fn count_first_token(&mut self, took: Micros) {
        self.in_time += u64::from(took <= self.setup.within);
        self.outcome.mean_s += took as f64 / SECOND as f64;
        let bucket = (took as f64 / 1_000.0).max(1.0).log(BUCKET).ceil() as usize;
        (self.first_tokens).resize(self.first_tokens.len().max(bucket + 1), 0);
        self.first_tokens[bucket] += 1;
    }

    fn abandon(&mut self) {
        let before = self.now.saturating_sub(self.setup.patience);
        while let Some(first) = self
            .queued
            .first_entry()
            .filter(|first| first.get().at < before)
        {
            let (ticket, _) = first.remove_entry();
            self.end(ticket, berth_routing::Outcome::Abandoned);
        }
        for replica in &mut self.fleet.replicas {
            for ticket in replica.engine.abandon(before) {
                (self.balancer).end(self.now, ticket, berth_routing::Outcome::Abandoned);
            }
        }
    }

    fn route(&mut self) {
        self.fleet.tend(self.now);
        let known = self
            .balancer
            .route()
            .endpoints
            .iter()
            .map(|endpoint| endpoint.job);
        if self.now == self.setup.from || !known.eq(self.fleet.ready().map(|replica| replica.id)) {
            let route = Route {
                within_ms: self.setup.within / 1_000,
                hold_ms: (2 * self.setup.start / 1_000).clamp(60_000, 600_000),
                endpoints: self.fleet.endpoints(),
                ..Route::default()
            };
            self.balancer.update(self.now, route);
        }
    }

    fn resize(&mut self, wanted: u32) {
        let (before, (least, most)) = (self.fleet.started, self.setup.range);
        (self.fleet).resize(
            self.now,
            wanted.clamp(least, most),
            self.now + self.setup.start,
        );
        if self.setup.judged.contains(&self.now) {
            self.outcome.starts += self.fleet.started - before;
        }
    }

    fn report(&mut self, autoscaler: &mut Autoscaler) {
        self.abandon();
        self.holds.clear();
        let counts = self.balancer.report(self.now, &mut self.holds);
        autoscaler.count(&counts);
        autoscaler.look(self.holds.iter().map(|replica| replica.open), counts.held);
        if counts.held > 0 && self.fleet.wanted == 0 {
            self.resize(1);
        }
        if self.setup.judged.contains(&self.now) {
            let hours = REPORT_EVERY as f64 / (3_600 * SECOND) as f64;
            self.outcome.replica_hours += self.fleet.replicas.len() as f64 * hours;
        }
    }

    fn facts(&self) -> Facts {
        let slots = f64::from(self.setup.server.slots);
        let readings = (self.fleet.ready())
            .map(|one| gpu_readings((one.engine.requests() as f64 / slots).min(1.0)));
        let (utilisation, power) =
            readings.fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let ready = self.fleet.ready().count() as u32;
        let mean = |sum: f64| (ready > 0).then(|| sum / f64::from(ready));
        Facts {
            range: self.setup.range,
            budget: self.setup.budget,
            within_s: self.setup.within as f64 / SECOND as f64,
            start_s: (self.setup.start as f64 / SECOND as f64).max(1.0),
            ready,
            wanted: self.fleet.wanted,
            max_concurrency: None,
            gpu_utilisation: mean(utilisation),
            gpu_watts: mean(700.0 * power),
            worth: 1.0,
        }
    }

    fn finish(self) -> Outcome {
        let answered: u64 = self.first_tokens.iter().sum();
        let mut below = 0;
        let bucket = self.first_tokens.iter().position(|count| {
            below += count;
            below * 100 >= answered * 99
        });
        Outcome {
            missed: (self.outcome.requests - self.in_time) as f64
                / self.outcome.requests.max(1) as f64,
            mean_s: self.outcome.mean_s / answered.max(1) as f64,
            p99_s: bucket.map_or(0.0, |bucket| BUCKET.powi(bucket as i32) / 1_000.0),
            cache_hits: self.fleet.cache_hits(),
            ..self.outcome
        }
    }
}

/// Plays requests, which are sorted by their arrival. `decide` gives the number of replicas after each tick.
pub fn play(
    setup: &Setup,
    requests: impl Iterator<Item = Request>,
    mut autoscaler: Autoscaler,
    mut decide: impl FnMut(&mut Autoscaler, u64, &Review) -> u32,
) -> Outcome {
    let mut run = Run {
        setup,
        now: setup.from,
        balancer: Balancer::default(),
        fleet: Fleet::default(),
        queued: BTreeMap::new(),
        holds: Vec::new(),
        outcome: Outcome::default(),
        in_time: 0,
        first_tokens: Vec::new(),
    };
    run.fleet.resize(setup.from, setup.first, setup.from);
    run.route();
    let (mut requests, mut report_at) = (requests.peekable(), setup.from + REPORT_EVERY);
    loop {
        let arrival = requests
            .peek()
            .map_or(Micros::MAX, |request| request.at.max(run.now));
        let dues = run.fleet.replicas.iter().map(|replica| replica.due);
        let (due, replica) = dues.zip(0..).min().unwrap_or((Micros::MAX, 0));
        if arrival.min(due) == Micros::MAX && run.queued.is_empty() && report_at >= setup.judged.end
        {
            return run.finish();
        }
        run.now = report_at.min(due).min(arrival);
        if run.now == report_at {
            report_at += REPORT_EVERY;
            run.report(&mut autoscaler);
            if run.now.is_multiple_of(TICK) && run.now <= setup.judged.end {
                let tick = run.now / TICK - 1;
                let review = autoscaler.review(tick, &run.facts());
                run.resize(decide(&mut autoscaler, tick, &review));
            }
            run.route();
        } else if run.now == due {
            run.step(replica);
        } else if let Some(request) = requests.next() {
            run.arrive(request);
        }
        run.follow_decisions();
    }
}
