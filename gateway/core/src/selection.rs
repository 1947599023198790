//! Selects a replica for a request.
//!
//! A request goes where its first token is expected soonest. A replica's cost is the prompt tokens that it has yet to
//! compute, minus the part of this prompt that it has cached. Without a prompt, this reduces to choosing the fewest
//! in-flight requests.

use std::collections::BTreeMap;

use crate::balancer::{LoadBalancer, TrackedRequest};
use crate::prefix::PrefixUse;
use crate::replica::ReplicaState;
use crate::{Micros, ReplicaAffinity, SECOND};

/// The cost of one in-flight request, in prompt tokens.
const IN_FLIGHT_COST_TOKENS: u64 = 8;
/// A cached prefix counts half after this many other tokens have gone to its replica, which may have evicted it.
const CACHE_DECAY_TOKENS: u64 = 2_000_000;
/// A cached prefix is ignored once its replica's in-flight requests exceed 1.5 times those of the least busy replica by
/// more than this.
const IMBALANCE_SLACK: u32 = 4;
/// A request yields to one at another gateway that is older by this margin. Each handover idles a replica until both
/// gateways have reported.
const YIELD_MARGIN: Micros = 2 * SECOND;
/// A canary that is still untried after this time also gets sessions, which the update would move anyway.
const CANARY_WAIT: Micros = 30 * SECOND;

pub(crate) enum ReplicaChoice {
    /// The replica's id, and the prompt tokens that it has probably cached.
    Replica(u32, u32),
    /// No replica has capacity for any request of this class.
    ClassFull,
    /// No replica that suits this particular request has capacity.
    Wait,
}

/// Mixes two numbers well enough for rendezvous hashing (the finaliser of SplitMix64).
fn mix(key: u64, salt: u64) -> u64 {
    let mut bits = key ^ salt.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

impl LoadBalancer {
    pub(crate) fn serves_model(&self, replica: &ReplicaState, model: &str) -> bool {
        let listed = if replica.models.is_empty() {
            &self.route.models
        } else {
            &replica.models
        };
        listed.iter().any(|listed| listed == model)
    }

    /// The ready replicas that could answer a request, whatever their load.
    pub(crate) fn candidates<'b>(
        &'b self,
        request: &'b TrackedRequest,
    ) -> impl Iterator<Item = (u32, &'b ReplicaState)> + Clone {
        let ready = self.replicas.iter().filter(|(_, replica)| replica.is_ready);
        // If no replica lists the model, each may give its own error.
        let model = request.info.model.as_deref().filter(|model| {
            ready
                .clone()
                .any(|(_, replica)| self.serves_model(replica, model))
        });
        ready
            .filter(move |(_, replica)| model.is_none_or(|model| self.serves_model(replica, model)))
            .filter(|(id, _)| !request.tried.contains(id))
            .map(|(id, replica)| (*id, replica))
    }

    /// `ignore_limit` overrides the measured limit, but not `max_concurrency`.
    pub(crate) fn choose(
        &self,
        now: Micros,
        request: &TrackedRequest,
        ignore_limit: bool,
    ) -> ReplicaChoice {
        let waited = self.updated_at.saturating_sub(request.arrived_at);
        if self.route.waited_ms.saturating_mul(1_000) > waited + YIELD_MARGIN {
            return ReplicaChoice::ClassFull;
        }
        let reachable = self
            .candidates(request)
            .filter(|(_, replica)| now >= replica.unreachable_until);
        let limit = self.classes.slots[request.class].limit(now, self.route.endpoints.len());
        let has_capacity = |replica: &ReplicaState| match self.route.max_concurrency {
            Some(max) => replica.concurrency() < max,
            None => ignore_limit || replica.pending[request.class] < limit,
        };
        let has_healthy = reachable
            .clone()
            .any(|(_, replica)| !replica.health.is_ejected());
        let usable = |replica: &ReplicaState| !has_healthy || !replica.health.is_ejected();
        let pinned = self.pinned_replica(&request.info.affinity, &reachable, usable);
        let may_try = |replica: &ReplicaState| {
            pinned.is_none()
                || replica
                    .canary_since
                    .is_some_and(|tokens_since| now >= tokens_since + CANARY_WAIT)
                    && !self.knows_any_id(&request.info.affinity.ids)
        };
        let mut trials = reachable.clone().filter(|(_, replica)| {
            replica.needs_trial(now) && has_capacity(replica) && may_try(replica)
        });
        if let Some((id, _)) = trials.next()
            && !request.is_light
        {
            return ReplicaChoice::Replica(id, 0);
        }
        if let Some((id, replica)) = pinned {
            return if has_capacity(replica) {
                ReplicaChoice::Replica(id, 0)
            } else {
                ReplicaChoice::Wait
            };
        }
        let available = reachable.filter(|(_, replica)| usable(replica) && has_capacity(replica));
        let Some(min_load) = available
            .clone()
            .map(|(_, replica)| replica.concurrency())
            .min()
        else {
            let is_restricted = request.info.model.is_some() || !request.tried.is_empty();
            let is_free = |replica: &ReplicaState| {
                replica.is_ready && usable(replica) && has_capacity(replica)
            };
            let is_full = || !self.replicas.values().any(is_free);
            return if !is_restricted || is_full() {
                ReplicaChoice::ClassFull
            } else {
                ReplicaChoice::Wait
            };
        };
        let prefixes = self.prefixes.longest_matches(&request.info.prompt);
        let costs = available.map(|(id, replica)| {
            let cached = self.cached_tokens(&prefixes, (id, replica), min_load);
            let work = replica.pending_tokens
                + IN_FLIGHT_COST_TOKENS * u64::from(replica.concurrency())
                + u64::from(request.info.prompt.tokens - cached);
            ((work, replica.last_ticket), id, cached)
        });
        costs.min().map_or(ReplicaChoice::Wait, |(_, id, cached)| {
            ReplicaChoice::Replica(id, cached)
        })
    }

    /// Estimates how many tokens of the prompt a replica has cached.
    fn cached_tokens(
        &self,
        prefixes: &BTreeMap<u32, (u32, PrefixUse)>,
        (id, replica): (u32, &ReplicaState),
        min_concurrency: u32,
    ) -> u32 {
        let Some((tokens, sent)) = prefixes.get(&id) else {
            return 0;
        };
        // The turns of a conversation do not overlap. A prefix that is in use is shared, and worth copying to an idle replica.
        let is_shared = min_concurrency == 0 && self.requests.contains_key(&sent.ticket);
        let max = min_concurrency.saturating_add(min_concurrency / 2 + IMBALANCE_SLACK);
        // A retry must not follow its prefix to the replica that has failed it.
        if is_shared || replica.concurrency() > max || replica.health.has_just_failed() {
            return 0;
        }
        let tokens_since = replica.sent_tokens - sent.replica_tokens;
        (u64::from(*tokens) * CACHE_DECAY_TOKENS / (CACHE_DECAY_TOKENS + tokens_since)) as u32
    }

    /// Finds the replica that has the request's state. Every gateway picks the same replica for a new session.
    fn pinned_replica<'b>(
        &self,
        affinity: &ReplicaAffinity,
        replicas: &(impl Iterator<Item = (u32, &'b ReplicaState)> + Clone),
        usable: impl Fn(&ReplicaState) -> bool,
    ) -> Option<(u32, &'b ReplicaState)> {
        let pinned_to = |key: &u64| {
            let pinned_id = self.affinities.get(key)?;
            replicas.clone().find(|(id, _)| id == pinned_id)
        };
        // An id works only on its own replica, even an ejected one. A session restarts elsewhere rather than keep
        // failing.
        affinity.ids.iter().find_map(pinned_to).or_else(|| {
            let usable = replicas.clone().filter(|(_, replica)| usable(replica));
            let by_job = |job| usable.clone().find(|(_, replica)| replica.attempt.0 == job);
            affinity.replica.and_then(by_job).or_else(|| {
                let session = affinity.session?;
                let current = pinned_to(&session)
                    .filter(|current| usable.clone().any(|entry| entry.0 == current.0));
                current.or_else(|| {
                    usable
                        .clone()
                        .max_by_key(|(_, replica)| mix(session, replica.attempt.0.0))
                })
            })
        })
    }
}
