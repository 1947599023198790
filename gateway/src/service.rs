//! One service: its replicas, the requests that wait for one, and what is counted.
//!
//! Every count that goes up with a request comes down when a value is dropped, so none can leak, however the request ends.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use berth_api::gateway::{Answered, CROWDS, Counts};
use berth_types::ServiceName;
use berth_types::gateway::{Endpoint, Route};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::Notify;

use crate::refusal::Refusal;
use crate::replica::{Connection, Replica, lock};

/// Most requests that wait for a replica of one service.
pub(crate) const MOST_HELD: u32 = 2_048;
/// A request that waits looks again so often: a replica's rest may be over.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    InTime,
    Late,
    Failed,
    /// Its client left, or was at fault, before the target's time was over.
    Left,
}

pub(crate) const ENDS: [&str; 4] = ["in_time", "late", "failed", "left"];

#[derive(Default)]
pub(crate) struct State {
    pub(crate) route: Route,
    pub(crate) replicas: Vec<Arc<Replica>>,
    /// Not in the route any more, with requests that are still open.
    withdrawn: Vec<Arc<Replica>>,
    /// Since the last report.
    pub(crate) counts: Counts,
    /// By [`End`], since the start.
    pub(crate) ended: [u64; 4],
    turn: usize,
}

pub(crate) struct Service {
    pub(crate) name: ServiceName,
    pub(crate) state: Mutex<State>,
    pub(crate) first_byte: Histogram,
    changed: Notify,
    /// Has the leader told at once.
    urgent: Arc<Notify>,
}

impl Service {
    pub(crate) fn new(name: ServiceName, urgent: Arc<Notify>) -> Self {
        Self {
            name,
            state: Mutex::default(),
            first_byte: Histogram::new(exponential_buckets(0.005, 2.0, 17)),
            changed: Notify::new(),
            urgent,
        }
    }

    pub(crate) fn update(&self, route: Route) {
        let mut state = lock(&self.state);
        let mut known = std::mem::take(&mut state.replicas);
        known.append(&mut state.withdrawn);
        for endpoint in &route.endpoints {
            let at = known
                .iter()
                .position(|one| one.attempt == (endpoint.job, endpoint.epoch));
            let replica = at.map_or_else(
                || Arc::new(Replica::new(endpoint)),
                |at| known.swap_remove(at),
            );
            replica.elsewhere.store(endpoint.open, Ordering::Relaxed);
            state.replicas.push(replica);
        }
        (state.withdrawn, state.route) = (known, route);
        self.changed.notify_waiters();
    }

    /// What is new since the last time, and the replicas that it holds.
    pub(crate) fn report(&self, holds: &mut Vec<Endpoint>) -> Option<Counts> {
        let (mut state, now) = (lock(&self.state), Instant::now());
        state
            .withdrawn
            .retain(|replica| replica.open.load(Ordering::Relaxed) > 0);
        for replica in state.replicas.iter().chain(&state.withdrawn) {
            replica.close_idle(now);
            holds.push(Endpoint {
                job: replica.attempt.0,
                epoch: replica.attempt.1,
                address: String::new(),
                open: replica.open.load(Ordering::Relaxed),
            });
        }
        let held = state.counts.held;
        let counts = std::mem::replace(
            &mut state.counts,
            Counts {
                held,
                ..Counts::default()
            },
        );
        let service = self.name.clone();
        (counts != Counts::default()).then_some(Counts { service, ..counts })
    }

    /// The replica with the fewest open requests; equal ones take turns.
    fn choose(&self, now: Instant) -> Option<Seat> {
        let mut state = lock(&self.state);
        state.turn = state.turn.wrapping_add(1);
        let (before, after) = state
            .replicas
            .split_at(state.turn % state.replicas.len().max(1));
        let usable = after
            .iter()
            .chain(before)
            .filter(|replica| !replica.rests(now));
        let replica = Arc::clone(usable.min_by_key(|replica| replica.crowd())?);
        replica.open.fetch_add(1, Ordering::Relaxed);
        Some(Seat {
            crowd: replica.crowd(),
            replica,
            since: now,
            connection: None,
        })
    }
}

/// A request's place at a replica.
pub(crate) struct Seat {
    pub(crate) replica: Arc<Replica>,
    /// Itself included.
    crowd: u32,
    since: Instant,
    /// Serves the next request if this one is answered to its end.
    pub(crate) connection: Option<Connection>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.replica.open.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Held<'s>(&'s Service);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).counts.held -= 1;
    }
}

/// One request, from its coming to the end of its answer.
pub(crate) struct Visit {
    service: Arc<Service>,
    came: Instant,
    within: Duration,
    pub(crate) seat: Option<Seat>,
    /// When its answer began, and how that counts.
    pub(crate) answered: Option<(Instant, End)>,
    /// The replica has answered with success, so the time tells of its capacity.
    pub(crate) is_served: bool,
    /// The replica has said that it is full.
    pub(crate) is_shed: bool,
    is_whole: bool,
}

impl Visit {
    pub(crate) fn new(service: Arc<Service>, came: Instant) -> Self {
        let mut state = lock(&service.state);
        state.counts.requests = state.counts.requests.saturating_add(1);
        let within = Duration::from_millis(state.route.within_ms);
        drop(state);
        Self {
            service,
            came,
            within,
            seat: None,
            answered: None,
            is_served: false,
            is_shed: false,
            is_whole: false,
        }
    }

    /// Waits for a replica if there is none.
    pub(crate) async fn sit(&mut self) -> Result<Arc<Replica>, Refusal> {
        self.seat = None;
        let seat = match self.service.choose(Instant::now()) {
            Some(seat) => seat,
            None => Box::pin(self.wait()).await?,
        };
        Ok(Arc::clone(&self.seat.insert(seat).replica))
    }

    async fn wait(&self) -> Result<Seat, Refusal> {
        let (service, name) = (&*self.service, &self.service.name);
        {
            let mut state = lock(&service.state);
            if state.counts.held >= MOST_HELD {
                return Err(Refusal::unavailable(
                    "too_many_waiting",
                    format!("{MOST_HELD} requests wait for a replica of {name}"),
                ));
            }
            state.counts.held += 1;
            if state.counts.held == 1 {
                service.urgent.notify_one();
            }
        }
        let _held = Held(service);
        loop {
            let changed = service.changed.notified();
            if let Some(seat) = service.choose(Instant::now()) {
                return Ok(seat);
            }
            if self.came.elapsed() >= Duration::from_millis(lock(&service.state).route.hold_ms) {
                let message = format!(
                    "no replica of {name} is ready; `berth why {}` tells why",
                    name.name
                );
                return Err(Refusal::unavailable("no_replica", message));
            }
            let _ = tokio::time::timeout(LOOK_EVERY, changed).await;
        }
    }

    /// The first time counts, but for a failure.
    pub(crate) fn answer(&mut self, has_failed: bool) {
        if self.answered.is_some() && !has_failed {
            return;
        }
        let now = Instant::now();
        let end = match now - self.came {
            _ if has_failed => End::Failed,
            taken if taken > self.within => End::Late,
            _ => End::InTime,
        };
        if !has_failed {
            self.service
                .first_byte
                .observe((now - self.came).as_secs_f64());
        }
        self.answered = Some((now, end));
    }

    /// The answer has come to its end.
    pub(crate) fn finish(&mut self) {
        self.answer(false);
        self.is_whole = true;
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let now = Instant::now();
        let gave_up = if now - self.came > self.within {
            End::Late
        } else {
            End::Left
        };
        let (began, end) = self.answered.unwrap_or((now, gave_up));
        let mut state = lock(&self.service.state);
        state.ended[end as usize] += 1;
        state.counts.missed =
            (state.counts.missed).saturating_add(u32::from(matches!(end, End::Late | End::Failed)));
        let Some(seat) = &mut self.seat else {
            return;
        };
        if let Some(connection) = seat.connection.take().filter(|_| self.is_whole) {
            seat.replica.put_back(connection, now);
        }
        // Who is turned away alone has met something else than a crowd.
        let is_late = began - seat.since > self.within || self.is_shed && seat.crowd > 1;
        if self.is_served && end != End::Failed || is_late {
            let at = CROWDS
                .partition_point(|from| *from <= seat.crowd)
                .saturating_sub(1);
            let all = &mut state.counts.answered;
            all.resize(all.len().max(at + 1), Answered::default());
            all[at].requests += 1;
            all[at].late += u32::from(is_late);
            all[at].busy_us += (now - seat.since).as_micros() as u64;
        }
    }
}
