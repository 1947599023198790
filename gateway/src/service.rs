//! One service: its balancer, the connections to its replicas, and the requests that wait for the balancer's decision.
//!
//! Every request is ended in the balancer when its [`Visit`] is dropped, so no count can leak, however the request ends.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use berth_api::GatewayReport;
use berth_routing::{
    Attempt, Balancer, Call, Decision, MAX_QUEUED, Micros, Outcome, Rejected, Ticket,
};
use berth_types::gateway::{Counts, KeyUsage, Route, TokenCounts};
use berth_types::{AccessKey, ServiceName};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::Notify;

use crate::error::Refusal;
use crate::replica::{Connection, Replica, lock};

/// Queued requests let time pass for the balancer so often.
const TICK: Duration = Duration::from_millis(250);

/// By [`berth_routing::End`].
pub(crate) const ENDS: [&str; 4] = ["in_time", "late", "failed", "left"];

/// The balancers' time.
pub(crate) fn micros(time: Instant) -> Micros {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    time.saturating_duration_since(*START).as_micros() as Micros
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) balancer: Balancer,
    replicas: BTreeMap<Attempt, Arc<Replica>>,
    waiting: BTreeMap<Ticket, Arc<Notify>>,
    ticked: Micros,
    /// By [`ENDS`], since the start.
    pub(crate) ended: [u64; 4],
    /// By the name of the key, since it was last taken.
    usage: BTreeMap<String, TokenCounts>,
}

impl State {
    /// To be called after anything that may have made room.
    fn wake(&mut self) {
        for ticket in self.balancer.take_decided() {
            if let Some(waiting) = self.waiting.remove(&ticket) {
                waiting.notify_one();
            }
        }
    }

    pub(crate) fn ready_replica(&self) -> Option<Arc<Replica>> {
        let newest = self.balancer.route().endpoints.last()?;
        self.replicas.get(&(newest.job, newest.epoch)).cloned()
    }
}

pub(crate) struct Service {
    pub(crate) name: ServiceName,
    pub(crate) state: Mutex<State>,
    pub(crate) first_byte: Histogram,
    pub(crate) latency: Histogram,
    pub(crate) cards: tokio::sync::Mutex<crate::models::Cards>,
    /// Has the leader told at once.
    urgent: Arc<Notify>,
}

impl Service {
    pub(crate) fn new(name: ServiceName, urgent: Arc<Notify>) -> Self {
        let histogram = || Histogram::new(exponential_buckets(0.005, 2.0, 17));
        Self {
            name,
            state: Mutex::default(),
            first_byte: histogram(),
            latency: histogram(),
            cards: tokio::sync::Mutex::default(),
            urgent,
        }
    }

    pub(crate) fn update(&self, route: Route) {
        let mut state = lock(&self.state);
        for endpoint in &route.endpoints {
            let replica = state.replicas.entry((endpoint.job, endpoint.epoch));
            replica.or_insert_with(|| Arc::new(Replica::new(endpoint)));
        }
        state.balancer.update(micros(Instant::now()), route);
        state.wake();
    }

    pub(crate) fn lists(&self, model: &str) -> bool {
        let state = lock(&self.state);
        state
            .balancer
            .route()
            .models
            .iter()
            .any(|listed| listed == model)
    }

    /// True for a name of the service itself, which replicas may not know.
    pub(crate) fn is_called(&self, model: &str) -> bool {
        let name = &self.name;
        model == name.name || model.split_once('/') == Some((&name.user, &name.name))
    }

    /// Adds what is new since the last time, and the replicas that it holds.
    pub(crate) fn report(&self, report: &mut GatewayReport) {
        let (mut state, now, before) = (lock(&self.state), Instant::now(), report.holds.len());
        let counts = state.balancer.report(micros(now), &mut report.holds);
        state.wake();
        let held = report.holds[before..]
            .iter()
            .map(|one| (one.job, one.epoch));
        let held = held.filter_map(|attempt| Some((attempt, state.replicas.remove(&attempt)?)));
        state.replicas = held.collect();
        (state.replicas.values()).for_each(|replica| replica.close_idle(now));
        report
            .counts
            .extend((counts != Counts::default()).then(|| Counts {
                service: self.name.clone(),
                ..counts
            }));
    }

    pub(crate) fn has_usage(&self) -> bool {
        !lock(&self.state).usage.is_empty()
    }

    pub(crate) fn take_usage(&self) -> impl Iterator<Item = KeyUsage> {
        let usage = std::mem::take(&mut lock(&self.state).usage);
        usage.into_iter().map(|(key, tokens)| KeyUsage {
            service: self.name.clone(),
            key,
            tokens,
        })
    }

    fn refusal(&self, why: Rejected) -> Refusal {
        let (name, short) = (&self.name, &self.name.name);
        let (code, what) = match why {
            Rejected::QueueFull => (
                "too_many_waiting",
                format!("{MAX_QUEUED} requests wait for a replica of {name}"),
            ),
            Rejected::NoReplica => ("no_replica", format!("no replica of {name} is ready")),
            Rejected::Overloaded => (
                "overloaded",
                format!("the replicas of {name} have stayed busy"),
            ),
        };
        Refusal::unavailable(code, format!("{what}; `berth why {short}` tells why"))
    }
}

/// One request, from its arrival to the end of its response.
pub(crate) struct Visit {
    pub(crate) service: Arc<Service>,
    key: Option<Arc<AccessKey>>,
    ticket: Ticket,
    came: Instant,
    /// As far as it is known.
    decision: Decision,
    pub(crate) replica: Option<Arc<Replica>>,
    /// Serves the next request if this one is answered to its end.
    pub(crate) connection: Option<Connection>,
    pub(crate) is_whole: bool,
    pub(crate) outcome: Outcome,
    /// Of the prompt and of the output, as the response has stated them.
    pub(crate) tokens: Option<(u64, u64)>,
}

impl Visit {
    pub(crate) fn new(service: Arc<Service>, key: Option<Arc<AccessKey>>, call: Call) -> Self {
        let (came, mut state) = (Instant::now(), lock(&service.state));
        let (ticket, decision) = state.balancer.arrive(micros(came), call);
        state.wake();
        if state.balancer.queued() == 1 && state.balancer.route().endpoints.is_empty() {
            service.urgent.notify_one();
        }
        drop(state);
        Self {
            service,
            key,
            ticket,
            came,
            decision,
            replica: None,
            connection: None,
            is_whole: false,
            outcome: Outcome::Abandoned,
            tokens: None,
        }
    }

    /// Waits for a replica. With an `alias`, also returns the replica's name for that model, if it has another.
    pub(crate) async fn place(
        &mut self,
        alias: Option<&str>,
    ) -> Result<(Arc<Replica>, Option<String>), Refusal> {
        loop {
            match self.decision {
                Decision::Queued => self.decision = Box::pin(self.wait()).await,
                Decision::Reject(why) => return Err(self.service.refusal(why)),
                Decision::Send(attempt) => {
                    let state = lock(&self.service.state);
                    let replica = state.replicas.get(&attempt).cloned();
                    let replica =
                        replica.ok_or_else(|| self.service.refusal(Rejected::NoReplica))?;
                    let name = alias.and_then(|alias| state.balancer.rename(self.ticket, alias));
                    self.replica = Some(Arc::clone(&replica));
                    return Ok((replica, name.map(str::to_owned)));
                }
            }
        }
    }

    async fn wait(&self) -> Decision {
        let decided = Arc::new(Notify::new());
        loop {
            {
                let (mut state, now) = (lock(&self.service.state), micros(Instant::now()));
                if now >= state.ticked + TICK.as_micros() as Micros / 2 {
                    state.ticked = now;
                    state.balancer.tick(now);
                    state.wake();
                }
                match state.balancer.decision(self.ticket) {
                    Decision::Queued => state.waiting.insert(self.ticket, Arc::clone(&decided)),
                    decision => return decision,
                };
            }
            let _ = tokio::time::timeout(TICK, decided.notified()).await;
        }
    }

    /// Nothing of the request has reached its replica.
    pub(crate) fn retry(&mut self, is_unreachable: bool) {
        let (mut state, now) = (lock(&self.service.state), micros(Instant::now()));
        self.decision = state.balancer.retry(now, self.ticket, is_unreachable);
        self.replica = None;
        state.wake();
    }

    /// Its replica does not have the state that it refers to. False if there is no other to ask.
    pub(crate) fn ask_another(&mut self) -> bool {
        let (mut state, now) = (lock(&self.service.state), micros(Instant::now()));
        let Some(decision) = state.balancer.ask_another(now, self.ticket) else {
            return false;
        };
        (self.decision, self.replica, self.connection) = (decision, None, None);
        state.wake();
        true
    }

    /// Later requests with one of these ids go to the same replica.
    pub(crate) fn remember<'i>(&self, ids: impl Iterator<Item = &'i [u8]>) {
        for id in ids.map(crate::affinity::hash) {
            lock(&self.service.state).balancer.remember(self.ticket, id);
        }
    }

    pub(crate) fn first_byte(&self) {
        (self.service.first_byte).observe(self.came.elapsed().as_secs_f64());
    }

    /// The first token of a stream has come, or the first byte of any other successful response.
    pub(crate) fn respond(&self, is_stream: bool) {
        let (mut state, now) = (lock(&self.service.state), micros(Instant::now()));
        if let Some(latency) = state.balancer.respond(now, self.ticket, is_stream) {
            self.service.latency.observe(latency as f64 / 1e6);
        }
        state.wake();
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let now = Instant::now();
        if let Some((replica, connection)) = self.replica.as_ref().zip(self.connection.take())
            && self.is_whole
        {
            replica.put_back(connection, now);
        }
        let mut state = lock(&self.service.state);
        let end = state.balancer.end(micros(now), self.ticket, self.outcome);
        state.ended[end as usize] += 1;
        state.waiting.remove(&self.ticket);
        state.wake();
        if self.replica.is_some() {
            let (input, output) = self.tokens.unwrap_or_default();
            let tokens = TokenCounts {
                requests: 1,
                counted: u64::from(self.tokens.is_some()),
                input,
                output,
            };
            let name = self.key.as_ref().map_or("", |key| &key.name);
            match state.usage.get_mut(name) {
                Some(sum) => sum.add(&tokens),
                None => drop(state.usage.insert(name.to_owned(), tokens)),
            }
        }
    }
}
