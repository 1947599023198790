//! The choice of a replica for one request.
//!
//! A request goes where it expects its first token soonest: the cost of a replica is the prompt tokens that it has yet to compute,
//! less the part of this prompt that it has cached. Without a prompt, that leaves the fewest in-flight requests.

use std::collections::BTreeMap;

use crate::balancer::{Balancer, Request};
use crate::prefix::Sent;
use crate::replica::Replica;
use crate::{Affinity, Micros, SECOND};

/// What an in-flight request adds to the cost of its replica, in prompt tokens.
const OPEN_TOKENS: u64 = 8;
/// A cached prefix counts half once so many other tokens have gone to its replica, which may have evicted it.
const CACHE_TOKENS: u64 = 2_000_000;
/// A cached prefix counts while its replica has at most so many more in-flight requests than 1.5 times the least busy one.
const SLACK: u32 = 4;
/// A request yields to one at another gateway that is so much older. Each change of turn idles a replica until both have reported.
const OVERTAKING: Micros = 2 * SECOND;
/// A canary that is still untried after so long gets sessions, which the update would move anyway.
const CANARY_WAIT: Micros = 30 * SECOND;

pub(crate) enum Choice {
    /// The number of a replica, and the tokens of the prompt that it has probably cached.
    Replica(u32, u32),
    /// No replica has room for any request of this lane.
    LaneFull,
    /// No replica that suits this request has room.
    Wait,
}

/// Mixes two numbers well enough for rendezvous hashing (the finaliser of SplitMix64).
fn mix(one: u64, other: u64) -> u64 {
    let mut bits = one ^ other.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

impl Balancer {
    pub(crate) fn lists(&self, replica: &Replica, model: &str) -> bool {
        let listed = match replica.models.is_empty() {
            true => &self.route.models,
            false => &replica.models,
        };
        listed.iter().any(|listed| listed == model)
    }

    /// The ready replicas that could answer a request, whatever their load.
    pub(crate) fn candidates<'b>(
        &'b self,
        request: &'b Request,
    ) -> impl Iterator<Item = (u32, &'b Replica)> + Clone {
        let ready = (self.replicas.iter()).filter(|(_, replica)| replica.is_ready);
        // If no replica lists the model, each may give its own error.
        let model = (request.call.model.as_deref())
            .filter(|model| (ready.clone()).any(|(_, replica)| self.lists(replica, model)));
        ready
            .filter(move |(_, replica)| model.is_none_or(|model| self.lists(replica, model)))
            .filter(|(number, _)| !request.asked.contains(number))
            .map(|(number, replica)| (*number, replica))
    }

    /// With `overflows`, a measured limit is ignored.
    pub(crate) fn choose(&self, now: Micros, request: &Request, overflows: bool) -> Choice {
        let waited = self.updated_at.saturating_sub(request.came);
        if self.route.waited_ms.saturating_mul(1_000) > waited + OVERTAKING {
            return Choice::LaneFull;
        }
        let reachable =
            (self.candidates(request)).filter(|(_, replica)| now >= replica.unreachable_until);
        let limit = self.lanes.all[request.lane].limit(now, self.route.endpoints.len());
        let has_room = |replica: &Replica| match self.route.max_concurrency {
            Some(most) => replica.concurrency() < most,
            None => overflows || replica.pending[request.lane] < limit,
        };
        let has_healthy = (reachable.clone()).any(|(_, replica)| !replica.health.is_ejected());
        let usable = |replica: &Replica| !has_healthy || !replica.health.is_ejected();
        let pinned = self.pinned(&request.call.affinity, &reachable, usable);
        let may_try = |replica: &Replica| {
            pinned.is_none()
                || (replica.canary_since).is_some_and(|since| now >= since + CANARY_WAIT)
                    && !self.knows(&request.call.affinity.ids)
        };
        let mut trials = (reachable.clone()).filter(|(_, replica)| {
            replica.wants_trial(now) && has_room(replica) && may_try(replica)
        });
        if let Some((number, _)) = trials.next().filter(|_| !request.is_light) {
            return Choice::Replica(number, 0);
        }
        if let Some((number, replica)) = pinned {
            return match has_room(replica) {
                true => Choice::Replica(number, 0),
                false => Choice::Wait,
            };
        }
        let open = reachable.filter(|(_, replica)| usable(replica) && has_room(replica));
        let Some(least) = open.clone().map(|(_, replica)| replica.concurrency()).min() else {
            let is_special = request.call.model.is_some() || !request.asked.is_empty();
            let is_free = |one: &Replica| one.is_ready && usable(one) && has_room(one);
            let is_full = || !self.replicas.values().any(is_free);
            return match !is_special || is_full() {
                true => Choice::LaneFull,
                false => Choice::Wait,
            };
        };
        let prefixes = self.prefixes.longest(&request.call.prompt);
        let costs = open.map(|(number, replica)| {
            let cached = self.cached(&prefixes, (number, replica), least);
            let work = replica.pending_tokens
                + OPEN_TOKENS * u64::from(replica.concurrency())
                + u64::from(request.call.prompt.tokens - cached);
            ((work, replica.last_ticket), number, cached)
        });
        (costs.min()).map_or(Choice::Wait, |(_, number, cached)| {
            Choice::Replica(number, cached)
        })
    }

    /// The tokens of a prompt that count as cached at a replica.
    fn cached(
        &self,
        prefixes: &BTreeMap<u32, (u32, Sent)>,
        (number, replica): (u32, &Replica),
        least_concurrency: u32,
    ) -> u32 {
        let Some((tokens, sent)) = prefixes.get(&number) else {
            return 0;
        };
        // The turns of a conversation do not overlap. A prefix that is in use is shared, and worth copying to an idle replica.
        let is_shared = least_concurrency == 0 && self.requests.contains_key(&sent.ticket);
        let most = least_concurrency.saturating_add(least_concurrency / 2 + SLACK);
        // A retry must not follow its prefix to the replica that has failed it.
        if is_shared || replica.concurrency() > most || replica.health.has_just_failed() {
            return 0;
        }
        let since = replica.sent_tokens - sent.replica_tokens;
        (u64::from(*tokens) * CACHE_TOKENS / (CACHE_TOKENS + since)) as u32
    }

    /// The replica that has the state of a request. A new session gets the same one from every gateway.
    fn pinned<'b>(
        &self,
        affinity: &Affinity,
        replicas: &(impl Iterator<Item = (u32, &'b Replica)> + Clone),
        usable: impl Fn(&Replica) -> bool,
    ) -> Option<(u32, &'b Replica)> {
        let holder = |key: &u64| {
            let holder = self.holders.get(key)?;
            replicas.clone().find(|(number, _)| number == holder)
        };
        // An id is of no use anywhere else. A session starts anew rather than keep failing.
        affinity.ids.iter().find_map(holder).or_else(|| {
            let usable = replicas.clone().filter(|(_, replica)| usable(replica));
            let named = |job| usable.clone().find(|(_, replica)| replica.attempt.0 == job);
            affinity.replica.and_then(named).or_else(|| {
                let session = affinity.session?;
                let known =
                    holder(&session).filter(|known| usable.clone().any(|one| one.0 == known.0));
                known.or_else(|| {
                    (usable.clone()).max_by_key(|(_, one)| mix(session, one.attempt.0.0))
                })
            })
        })
    }
}
