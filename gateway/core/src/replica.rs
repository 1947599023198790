//! What a balancer knows of one replica.

use berth_types::gateway::Endpoint;

use crate::outlier::Health;
use crate::request_class::LANES;
use crate::{Attempt, Micros, Ticket};

#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
    pub(crate) attempt: Attempt,
    /// False once it has left the route. It is kept until its last request ends.
    pub(crate) is_ready: bool,
    /// Empty if they are the service's.
    pub(crate) models: Vec<String>,
    /// In-flight requests of this gateway, and of all others as last told.
    pub(crate) open: u32,
    pub(crate) elsewhere: u32,
    /// Requests without a first token or response yet, by lane.
    pub(crate) pending: [u32; LANES],
    /// The work that those requests have yet to cause, in prompt tokens.
    pub(crate) pending_tokens: u64,
    /// Uncached prompt tokens of all requests so far, which push older prompts out of its cache.
    pub(crate) sent_tokens: u64,
    pub(crate) last_ticket: Ticket,
    /// It has refused a connection, and gets no request until then.
    pub(crate) unreachable_until: Micros,
    pub(crate) health: Health,
    /// Requests that it still gets whatever other replicas have cached, since it has joined under traffic and may be a canary.
    pub(crate) trials: u32,
    /// Since when an update waits for it to answer requests.
    pub(crate) canary_since: Option<Micros>,
    /// When it last began or finished a response, polls aside.
    pub(crate) answered_at: Option<Micros>,
    /// Since the last report.
    pub(crate) succeeded: u32,
    pub(crate) failed: u32,
}

impl Replica {
    /// In-flight requests of all gateways.
    pub(crate) fn concurrency(&self) -> u32 {
        self.open.saturating_add(self.elsewhere)
    }

    /// True if the next request is to show whether it works.
    pub(crate) fn wants_trial(&self, now: Micros) -> bool {
        match self.health.is_ejected() {
            true => self.health.wants_probe(now),
            false => self.trials > 0 && self.open == 0,
        }
    }

    pub(crate) fn report(&mut self) -> Endpoint {
        Endpoint {
            job: self.attempt.0,
            epoch: self.attempt.1,
            open: self.open,
            succeeded: std::mem::take(&mut self.succeeded),
            failed: std::mem::take(&mut self.failed),
            ejections: self.health.ejections,
            ..Endpoint::default()
        }
    }
}
