//! The requests of one service at one gateway, from their arrival until they are sent to a replica.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::gateway::{Counts, Route};

use crate::prefix::{Prefixes, Sent};
use crate::recent::Recent;
use crate::replica::Replica;
use crate::request_class::{LANES, Lanes};
use crate::selection::Choice;
use crate::{Call, Decision, Micros, Rejected, SECOND, Ticket};

/// Most requests of one service that wait at a gateway.
pub const MAX_QUEUED: usize = 2_048;
/// Longest wait for replicas that are busy.
const MAX_BUSY_WAIT: Micros = 900 * SECOND;
/// A replica that has refused a connection is left alone for so long.
const UNREACHABLE: Micros = SECOND / 2;
/// What a stream adds to the cost of its replica until its first token, beside its prompt: it may be waiting for a slot.
const PENDING_STREAM_TOKENS: u32 = 256;
/// Requests that try a new replica: as many as a canary has to answer.
const TRIALS: u32 = 3;
/// What the leader has told of other gateways holds for so long.
const FRESH: Micros = 5 * SECOND;
/// Most replicas that are asked for the state of one request.
const MAX_ASKED: usize = 32;

/// A request at a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    pub(crate) replica: u32,
    pub(crate) since: Micros,
    /// In-flight requests and pending ones of its lane when it was sent, itself included.
    pub(crate) concurrency: u32,
    pub(crate) pending: u32,
    /// While it counts as pending, its part of [`Replica::pending_tokens`].
    tokens: Option<u32>,
    pub(crate) is_probe: bool,
    /// The time until its response began, and the part of that which counts against the target.
    pub(crate) response: Option<(Micros, Micros)>,
}

impl Placement {
    pub(crate) fn leave_pending(&mut self, lane: usize, replicas: &mut BTreeMap<u32, Replica>) {
        if let Some((tokens, replica)) = self.tokens.take().zip(replicas.get_mut(&self.replica)) {
            replica.pending[lane] -= 1;
            replica.pending_tokens -= u64::from(tokens);
        }
    }

    pub(crate) fn leave(mut self, lane: usize, replicas: &mut BTreeMap<u32, Replica>) {
        self.leave_pending(lane, replicas);
        if let Some(replica) = replicas.get_mut(&self.replica) {
            replica.open -= 1;
            replica.health.is_probed &= !self.is_probe;
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    Queued,
    Sent(Placement),
    Rejected(Rejected),
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) call: Call,
    pub(crate) came: Micros,
    pub(crate) lane: usize,
    pub(crate) is_light: bool,
    pub(crate) stage: Stage,
    pub(crate) has_missed: bool,
    /// Replicas that did not have its state.
    pub(crate) asked: Vec<u32>,
}

impl Request {
    pub(crate) fn miss(&mut self, counts: &mut Counts) {
        if !std::mem::replace(&mut self.has_missed, true) {
            counts.missed = counts.missed.saturating_add(1);
        }
    }
}

/// Routes the requests of one service.
///
/// Every request that [arrives](Self::arrive) must be [ended](Self::end). Any call may decide about requests that were queued, which
/// [`take_decided`](Self::take_decided) tells.
#[derive(Debug, Default)]
pub struct Balancer {
    pub(crate) route: Route,
    pub(crate) updated_at: Micros,
    /// By a number that is never used again.
    pub(crate) replicas: BTreeMap<u32, Replica>,
    next_replica: u32,
    pub(crate) requests: BTreeMap<Ticket, Request>,
    last_ticket: Ticket,
    /// By lane, oldest first.
    pub(crate) queue: BTreeSet<(usize, Ticket)>,
    decided: Vec<Ticket>,
    /// The last tick at which a replica had a request.
    busy_at: Micros,
    pub(crate) lanes: Lanes,
    pub(crate) prefixes: Prefixes,
    /// The replica that has the state behind an id or a session.
    pub(crate) holders: Recent<u64, u32, 65_536>,
    /// Since the last report.
    pub(crate) counts: Counts,
}

impl Balancer {
    /// The route that it goes by.
    pub fn route(&self) -> &Route {
        &self.route
    }

    /// Requests go by this route from now on. Those in flight stay where they are.
    pub fn update(&mut self, now: Micros, route: Route) {
        let mut numbers = BTreeMap::new();
        for (number, replica) in &mut self.replicas {
            (replica.is_ready, replica.elsewhere) = (false, 0);
            numbers.insert(replica.attempt, *number);
        }
        for endpoint in &route.endpoints {
            let attempt = (endpoint.job, endpoint.epoch);
            let number = numbers.entry(attempt).or_insert_with(|| {
                self.next_replica += 1;
                self.next_replica
            });
            let replica = self.replicas.entry(*number).or_insert_with(|| Replica {
                trials: TRIALS * u32::from(self.last_ticket.0 > 0),
                ..Replica::default()
            });
            (replica.attempt, replica.is_ready) = (attempt, true);
            replica.elsewhere = endpoint.open;
            replica.canary_since = endpoint
                .is_canary
                .then(|| replica.canary_since.unwrap_or(now));
            replica.models.clone_from(&endpoint.models);
        }
        (self.route, self.updated_at) = (route, now);
        self.dispatch(now);
    }

    /// Takes a new request.
    pub fn arrive(&mut self, now: Micros, call: Call) -> (Ticket, Decision) {
        self.last_ticket.0 += 1;
        let (ticket, lane) = (self.last_ticket, self.lanes.of(&call));
        let is_light = self.lanes.is_light(lane);
        self.lanes.all[lane].requests += 1;
        self.counts.requests = self.counts.requests.saturating_add(1);
        self.counts.light = self.counts.light.saturating_add(u32::from(is_light));
        let request = Request {
            call,
            came: now,
            lane,
            is_light,
            stage: Stage::Queued,
            has_missed: false,
            asked: Vec::new(),
        };
        self.requests.insert(ticket, request);
        self.enqueue(now, ticket, lane);
        (ticket, self.decision(ticket))
    }

    fn enqueue(&mut self, now: Micros, ticket: Ticket, lane: usize) {
        if self.queue.is_empty() && self.send(now, ticket, false).is_ok() {
            return;
        }
        self.queue.insert((lane, ticket));
        self.dispatch(now);
        if self.queue.len() > MAX_QUEUED {
            // Waiting inside a replica is better than being rejected.
            let oldest = self.queued_in(lane, Ticket::default()).unwrap_or(ticket);
            match self.send(now, oldest, true) {
                Ok(()) => self.dequeue(lane, oldest),
                Err(_) => self.reject(lane, ticket, Rejected::QueueFull),
            }
        }
        self.decided.retain(|decided| *decided != ticket);
    }

    /// The oldest queued request of a lane, from a ticket on.
    fn queued_in(&self, lane: usize, from: Ticket) -> Option<Ticket> {
        let mut queued = self
            .queue
            .range((lane, from)..(lane + 1, Ticket::default()));
        queued.next().map(|(_, ticket)| *ticket)
    }

    fn dequeue(&mut self, lane: usize, ticket: Ticket) {
        self.queue.remove(&(lane, ticket));
        self.decided.push(ticket);
    }

    fn reject(&mut self, lane: usize, ticket: Ticket, why: Rejected) {
        if let Some(request) = self.requests.get_mut(&ticket) {
            request.stage = Stage::Rejected(why);
        }
        self.dequeue(lane, ticket);
    }

    /// Sends queued requests for which there is room, the oldest of all lanes first.
    pub(crate) fn dispatch(&mut self, now: Micros) {
        if self.queue.is_empty() {
            return;
        }
        let mut heads = BTreeSet::new();
        let mut lane = 0;
        while lane < LANES
            && let Some((found, ticket)) = self.queue.range((lane, Ticket::default())..).next()
        {
            heads.insert((*ticket, *found));
            lane = found + 1;
        }
        while let Some((ticket, lane)) = heads.pop_first() {
            match self.send(now, ticket, false) {
                Ok(()) => self.dequeue(lane, ticket),
                Err(Choice::LaneFull) => continue,
                Err(_) => {}
            }
            heads.extend((self.queued_in(lane, Ticket(ticket.0 + 1))).map(|next| (next, lane)));
        }
    }

    fn send(&mut self, now: Micros, ticket: Ticket, overflows: bool) -> Result<(), Choice> {
        let request = self.requests.get(&ticket).ok_or(Choice::Wait)?;
        let (number, cached) = match self.choose(now, request, overflows) {
            Choice::Replica(number, cached) => (number, cached),
            other => return Err(other),
        };
        let may_probe = !self.knows(&request.call.affinity.ids);
        let (request, replica) = (self.requests.get_mut(&ticket))
            .zip(self.replicas.get_mut(&number))
            .ok_or(Choice::Wait)?;
        let (call, is_probe) = (&request.call, may_probe && replica.health.wants_probe(now));
        if is_probe {
            replica.health.back_off(now);
            replica.health.is_probed = true;
        }
        let uncached = call.prompt.tokens - cached;
        let tokens = uncached.saturating_add(PENDING_STREAM_TOKENS * u32::from(call.is_stream));
        replica.trials = replica.trials.saturating_sub(u32::from(!request.is_light));
        self.lanes.all[request.lane].first_sent.get_or_insert(now);
        replica.open += 1;
        replica.pending[request.lane] += 1;
        replica.pending_tokens += u64::from(tokens);
        replica.sent_tokens += u64::from(uncached);
        replica.last_ticket = self.last_ticket;
        if self.route.endpoints.len() > 1 {
            let sent = Sent {
                ticket,
                replica_tokens: replica.sent_tokens,
            };
            self.prefixes.insert(&call.prompt, number, sent);
        }
        if let Some(session) = call.affinity.session {
            self.holders.insert(session, number);
        }
        request.stage = Stage::Sent(Placement {
            replica: number,
            since: now,
            concurrency: replica.concurrency(),
            pending: replica.pending[request.lane],
            tokens: Some(tokens),
            is_probe,
            response: None,
        });
        Ok(())
    }

    /// What has been decided about a request so far.
    pub fn decision(&self, ticket: Ticket) -> Decision {
        match self.requests.get(&ticket).map(|request| request.stage) {
            Some(Stage::Sent(placement)) => (self.replicas.get(&placement.replica))
                .map_or(Decision::Queued, |replica| Decision::Send(replica.attempt)),
            Some(Stage::Rejected(why)) => Decision::Reject(why),
            Some(Stage::Queued) | None => Decision::Queued,
        }
    }

    /// The requests that have left the queue since the last call.
    pub fn take_decided(&mut self) -> impl Iterator<Item = Ticket> {
        self.decided.drain(..)
    }

    /// Requests that wait at the gateway.
    pub fn queued(&self) -> u32 {
        self.queue.len() as u32
    }

    /// For how long the oldest request has waited for `max_concurrency`. Nobody is to yield to a gateway that cannot reach replicas.
    pub(crate) fn waited(&self, now: Micros) -> Option<Micros> {
        self.route.max_concurrency?;
        let is_cut_off = |one: &Replica| one.unreachable_until > now.saturating_sub(FRESH);
        let mut ready = self.replicas.values().filter(|replica| replica.is_ready);
        ready.find(|replica| !is_cut_off(replica))?;
        let oldest = (0..LANES)
            .filter_map(|lane| self.queued_in(lane, Ticket::default()))
            .min()?;
        Some(now.saturating_sub(self.requests.get(&oldest)?.came))
    }

    /// In-flight requests at replicas.
    pub fn in_flight(&self) -> u32 {
        self.replicas.values().map(|replica| replica.open).sum()
    }

    /// Ready replicas that are ejected.
    pub fn ejected(&self) -> u32 {
        let ready = self.replicas.values().filter(|replica| replica.is_ready);
        ready.filter(|replica| replica.health.is_ejected()).count() as u32
    }

    /// When the oldest request arrived that is not over.
    pub fn oldest(&self) -> Option<Micros> {
        self.requests.values().next().map(|request| request.came)
    }

    /// The name by which the replica of a request knows the model `name`; `None` if it lists that name, or none.
    pub fn rename(&self, ticket: Ticket, name: &str) -> Option<&str> {
        let Stage::Sent(placement) = self.requests.get(&ticket)?.stage else {
            return None;
        };
        let replica = self.replicas.get(&placement.replica)?;
        let first = replica.models.first().or(self.route.models.first());
        first
            .filter(|_| !self.lists(replica, name))
            .map(String::as_str)
    }

    /// True if one of these ids has come from a replica of this service.
    pub fn knows(&self, ids: &[u64]) -> bool {
        ids.iter().any(|id| self.holders.get(id).is_some())
    }

    /// Later requests with this id go to the replica of this one.
    pub fn remember(&mut self, ticket: Ticket, id: u64) {
        let Some(request) = self.requests.get(&ticket) else {
            return;
        };
        // An id that the client has brought names something that any replica knows, or it is remembered already.
        if let Stage::Sent(placement) = request.stage
            && !request.call.affinity.ids.contains(&id)
        {
            self.holders.insert(id, placement.replica);
        }
    }

    /// A request has not reached its replica, and is routed again. With `is_unreachable`, that replica is left alone for a while.
    pub fn retry(&mut self, now: Micros, ticket: Ticket, is_unreachable: bool) -> Decision {
        if let Some(request) = self.requests.get_mut(&ticket)
            && let Stage::Sent(placement) = request.stage
        {
            let lane = request.lane;
            request.stage = Stage::Queued;
            placement.leave(lane, &mut self.replicas);
            if let Some(replica) =
                (self.replicas.get_mut(&placement.replica)).filter(|_| is_unreachable)
            {
                replica.unreachable_until = now + UNREACHABLE;
            }
            self.enqueue(now, ticket, lane);
        }
        self.decision(ticket)
    }

    /// The replica of a follow-up request does not have its state. Routes it to the next, or returns `None` if there is none to ask.
    pub fn ask_another(&mut self, now: Micros, ticket: Ticket) -> Option<Decision> {
        let request = self.requests.get_mut(&ticket)?;
        let Stage::Sent(placement) = request.stage else {
            return None;
        };
        request.asked.push(placement.replica);
        let request = self.requests.get(&ticket)?;
        let is_known = |id| self.holders.get(id) == Some(&placement.replica);
        let has_another = request.asked.len() < MAX_ASKED
            && !request.call.affinity.ids.iter().any(is_known)
            && self.candidates(request).next().is_some();
        has_another.then(|| self.retry(now, ticket, false))
    }

    /// Lets time pass: backoffs end, and requests that have waited for too long are rejected.
    pub fn tick(&mut self, now: Micros) {
        if now > self.updated_at + FRESH {
            self.route.waited_ms = 0;
            (self.replicas.values_mut()).for_each(|replica| replica.elsewhere = 0);
        }
        self.dispatch(now);
        // A single-threaded server fails its readiness probe while it works on a long request.
        let is_busy = self.route.hold_ms > 0
            && (self.route.waited_ms > 0
                || self.replicas.values().any(|one| one.concurrency() > 0));
        let (longest, why) = match is_busy {
            true => (MAX_BUSY_WAIT, Rejected::Overloaded),
            false => (
                self.route.hold_ms.saturating_mul(1_000),
                Rejected::NoReplica,
            ),
        };
        if is_busy {
            self.busy_at = now;
        }
        for lane in 0..LANES {
            while let Some(ticket) = self.queued_in(lane, Ticket::default())
                && let Some(request) = self.requests.get(&ticket)
            {
                // The wait for a new replica begins when the last one has gone.
                let since = request.came.max(if is_busy { 0 } else { self.busy_at });
                if now.saturating_sub(since) < longest {
                    break;
                }
                self.reject(lane, ticket, why);
            }
        }
    }
}
