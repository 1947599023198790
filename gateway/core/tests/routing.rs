//! Tests the load balancer against simulated replicas in virtual time.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_routing::{
    HashedPrompt, LoadBalancer, MAX_QUEUED, Micros, RejectReason, ReplicaAffinity, ReplicaOutcome,
    RequestInfo, RequestTicket, RoutingDecision, SECOND, prefix_lengths,
};
use berth_types::JobId;
use berth_types::gateway::{ReplicaEndpoint, ServiceRoute};

fn route(replicas: u64) -> ServiceRoute {
    let endpoint = |job| ReplicaEndpoint {
        job: JobId(job),
        ..ReplicaEndpoint::default()
    };
    ServiceRoute {
        within_ms: 2_000,
        hold_ms: 60_000,
        endpoints: (1..=replicas).map(endpoint).collect(),
        ..ServiceRoute::default()
    }
}

fn balancer(route: ServiceRoute) -> LoadBalancer {
    let mut balancer = LoadBalancer::default();
    balancer.update(0, route);
    balancer
}

fn chosen_replica(decision: RoutingDecision) -> u64 {
    let RoutingDecision::Send((job, _)) = decision else {
        panic!("{decision:?}")
    };
    job.0
}

/// Sends a request that ends immediately, and returns its replica.
fn round_trip(
    balancer: &mut LoadBalancer,
    now: Micros,
    request: RequestInfo,
    outcome: impl Fn(u64) -> ReplicaOutcome,
) -> u64 {
    let (ticket, decision) = balancer.arrive(now, request);
    let outcome = outcome(chosen_replica(decision));
    if outcome == ReplicaOutcome::Served {
        balancer.record_response(now, ticket, false);
    }
    balancer.end(now, ticket, outcome);
    chosen_replica(decision)
}

fn stream() -> RequestInfo {
    RequestInfo {
        is_stream: true,
        ..RequestInfo::default()
    }
}

fn conversation(name: u64, tokens: u32) -> RequestInfo {
    let hashes = prefix_lengths(tokens)
        .map(|length| name << 32 | u64::from(length))
        .collect();
    RequestInfo {
        prompt: HashedPrompt { tokens, hashes },
        ..RequestInfo::default()
    }
}

/// Replicas that each run `slots` requests at once and queue the rest.
struct SimulatedService {
    balancer: LoadBalancer,
    slots: usize,
    now: Micros,
    requests: BTreeMap<RequestTicket, (bool, Micros)>,
    waiting: BTreeMap<u64, VecDeque<RequestTicket>>,
    running: BTreeSet<(Micros, RequestTicket, u64)>,
    served: BTreeMap<u64, usize>,
    max_queued: u32,
    rng_state: u64,
}

impl SimulatedService {
    fn new(replicas: u64, slots: usize) -> Self {
        Self {
            balancer: balancer(route(replicas)),
            slots,
            now: 0,
            requests: BTreeMap::new(),
            waiting: BTreeMap::new(),
            running: BTreeSet::new(),
            served: BTreeMap::new(),
            max_queued: 0,
            rng_state: 1,
        }
    }

    fn sample_exponential(&mut self, mean: Micros) -> Micros {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (-((self.rng_state >> 11) as f64 / (1u64 << 53) as f64).ln() * mean as f64) as Micros
    }

    fn arrive(&mut self, request: RequestInfo, duration: Micros) {
        let is_stream = request.is_stream;
        let (ticket, decision) = self.balancer.arrive(self.now, request);
        self.requests.insert(ticket, (is_stream, duration));
        if decision != RoutingDecision::Queued {
            self.waiting
                .entry(chosen_replica(decision))
                .or_default()
                .push_back(ticket);
        }
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            for ticket in Vec::from_iter(self.balancer.take_decided()) {
                let chosen = chosen_replica(self.balancer.decision(ticket));
                self.waiting.entry(chosen).or_default().push_back(ticket);
            }
            let has_slot =
                |job: u64| self.running.iter().filter(|entry| entry.2 == job).count() < self.slots;
            let mut queues = self.waiting.iter_mut().filter(|(job, _)| has_slot(**job));
            let Some((job, ticket)) =
                queues.find_map(|(job, queue)| Some((*job, queue.pop_front()?)))
            else {
                break;
            };
            let (is_stream, duration) = self.requests[&ticket];
            self.running.insert((self.now + duration, ticket, job));
            if is_stream {
                self.balancer.record_response(self.now, ticket, true);
            }
        }
        self.max_queued = self.max_queued.max(self.balancer.queued());
    }

    fn run_until(&mut self, end: Micros) {
        while let Some((end_time, ticket, job)) =
            self.running.first().copied().filter(|first| first.0 <= end)
        {
            self.running.pop_first();
            self.now = end_time;
            self.balancer.record_response(end_time, ticket, false);
            self.balancer.end(end_time, ticket, ReplicaOutcome::Served);
            *self.served.entry(job).or_default() += 1;
            self.settle();
        }
    }

    /// Runs until all requests are answered, and returns the elapsed seconds.
    fn finish(&mut self) -> f64 {
        let start = self.now;
        self.run_until(Micros::MAX);
        assert_eq!((self.balancer.in_flight(), self.balancer.queued()), (0, 0));
        (self.now - start) as f64 / SECOND as f64
    }
}

#[test]
fn new_replicas_take_the_backlog() {
    for (request, warm_up) in [
        (stream(), 0),
        (stream(), 20),
        (conversation(1, 4), 0),
        (RequestInfo::default(), 40),
    ] {
        let mut service = SimulatedService::new(1, 4);
        (0..warm_up).for_each(|_| service.arrive(request.clone(), 2 * SECOND));
        service.finish();
        service.served.clear();
        (0..200).for_each(|_| service.arrive(request.clone(), 2 * SECOND));
        service.balancer.update(service.now, route(4));
        service.settle();
        assert!(service.finish() <= 32.0, "{request:?}");
        assert!(
            service.served.values().all(|count| *count >= 35),
            "{:?}",
            service.served
        );
    }
}

#[test]
fn silent_replica_gets_full_batch_but_not_whole_backlog() {
    for request in [stream(), conversation(1, 4)] {
        let mut service = balancer(route(1));
        (0..1_000).for_each(|_| _ = service.arrive(0, request.clone()));
        assert_eq!(service.in_flight(), 16);
        service.tick(30 * SECOND);
        assert_eq!(service.in_flight(), 128);
    }
}

#[test]
fn measured_limit_preserves_throughput_for_varied_lengths() {
    for slots in [1, 6, 64] {
        for request in [stream(), conversation(1, 4), RequestInfo::default()] {
            let mut service = SimulatedService::new(2, slots);
            let mut work = 0;
            // Start with light traffic, which must not produce a limit.
            for _ in 0..300 {
                let duration = service.sample_exponential(3 * SECOND);
                let pause = service.sample_exponential(2 * SECOND);
                service.arrive(request.clone(), duration);
                service.run_until(service.now + pause);
            }
            service.finish();
            for _ in 0..1_900 {
                let duration = service.sample_exponential(3 * SECOND);
                work += duration;
                service.arrive(request.clone(), duration);
            }
            let ideal_s = (work / SECOND) as f64 / (2 * slots) as f64;
            let elapsed_s = service.finish();
            assert!(
                elapsed_s < 1.1 * ideal_s + 30.0,
                "{slots} {request:?}: {elapsed_s} for {ideal_s}"
            );
        }
    }
}

#[test]
fn requests_are_not_queued_without_saturation() {
    let mut service = SimulatedService::new(1, usize::MAX);
    for burst in [10, 100, 1_000] {
        (0..burst).for_each(|_| service.arrive(RequestInfo::default(), 30 * SECOND));
        assert_eq!((service.finish(), service.max_queued), (30.0, 0));
    }
}

#[test]
fn polls_bypass_queue_and_count_as_light() {
    let mut service = SimulatedService::new(1, 4);
    service.arrive(stream(), 2 * SECOND);
    service.finish();
    let poll = RequestInfo {
        kind: 7,
        ..RequestInfo::default()
    };
    (0..100).for_each(|_| service.arrive(stream(), 2 * SECOND));
    assert!(service.balancer.queued() > 50);
    for _ in 0..10 {
        round_trip(&mut service.balancer, service.now, poll.clone(), |_| {
            ReplicaOutcome::Served
        });
    }
    let counts = service.balancer.report(service.now, &mut Vec::new());
    assert_eq!((counts.requests, counts.light), (111, 9));
}

#[test]
fn streams_miss_target_while_waiting_and_other_requests_only_by_queueing() {
    let mut service = SimulatedService::new(1, 2);
    (0..12).for_each(|_| service.arrive(stream(), 9 * SECOND));
    assert_eq!(
        service.balancer.report(3 * SECOND, &mut Vec::new()).missed,
        10
    );
    service.finish();
    assert_eq!(
        service.balancer.report(service.now, &mut Vec::new()).missed,
        0
    );

    let mut service = SimulatedService::new(1, 4);
    for (burst, missed) in [
        (4, 0..=0),
        (4, 0..=0),
        (40, 20..=36),
        (40, 32..=36),
        (4, 0..=0),
    ] {
        (0..burst).for_each(|_| service.arrive(RequestInfo::default(), 9 * SECOND));
        service.finish();
        let counts = service.balancer.report(service.now, &mut Vec::new());
        assert!(
            missed.contains(&counts.missed),
            "{burst}: {}",
            counts.missed
        );
    }
}

#[test]
fn queue_is_bounded_in_length_and_wait() {
    let mut empty = balancer(route(0));
    let tickets: Vec<_> = (0..MAX_QUEUED)
        .map(|_| empty.arrive(0, RequestInfo::default()).0)
        .collect();
    assert_eq!(
        empty.arrive(0, RequestInfo::default()).1,
        RoutingDecision::Reject(RejectReason::QueueFull)
    );
    empty.tick(59 * SECOND);
    assert_eq!(empty.take_decided().count(), 0);
    empty.tick(60 * SECOND);
    assert_eq!(Vec::from_iter(empty.take_decided()), tickets);
    assert_eq!(
        empty.decision(tickets[0]),
        RoutingDecision::Reject(RejectReason::NoReplica)
    );

    // A full queue overrides the measured limit, but not `max_concurrency`.
    for (max_concurrency, last) in [
        (None, RoutingDecision::Queued),
        (Some(2), RoutingDecision::Reject(RejectReason::QueueFull)),
    ] {
        let mut busy = balancer(ServiceRoute {
            max_concurrency,
            ..route(1)
        });
        let arrivals: Vec<_> = (0..3_000).map(|_| busy.arrive(0, stream())).collect();
        assert_eq!(
            (busy.queued() as usize, arrivals[2_999].1),
            (MAX_QUEUED, last)
        );
        busy.tick(899 * SECOND);
        assert_eq!(busy.queued() as usize, MAX_QUEUED);
        busy.tick(900 * SECOND);
        assert_eq!(
            busy.decision(arrivals[2_000].0),
            RoutingDecision::Reject(RejectReason::Overloaded)
        );
    }
}

#[test]
fn failing_replica_is_ejected_probed_and_restored() {
    for error in [ReplicaOutcome::Failed, ReplicaOutcome::Unavailable] {
        let mut service = balancer(route(3));
        let mut count_at_first = |from: u64, fails: bool| {
            let outcome = |job| {
                if job == 1 && fails {
                    error
                } else {
                    ReplicaOutcome::Served
                }
            };
            let chosen = (from..from + 1_000).map(|number| {
                round_trip(
                    &mut service,
                    number * SECOND / 10,
                    RequestInfo::default(),
                    outcome,
                )
            });
            chosen.filter(|job| *job == 1).count()
        };
        assert!((5..10).contains(&count_at_first(0, true)));
        assert!(count_at_first(1_000, false) > 200);
    }
}

#[test]
fn replica_failing_every_other_request_is_ejected() {
    let mut service = balancer(route(3));
    let toggle = std::cell::Cell::new(false);
    let mut sent_to_flaky = 0;
    for number in 0..3_000 {
        let outcome = |job| {
            if job == 1 && toggle.replace(!toggle.get()) {
                ReplicaOutcome::Failed
            } else {
                ReplicaOutcome::Served
            }
        };
        sent_to_flaky += usize::from(
            round_trip(
                &mut service,
                number * SECOND / 10,
                RequestInfo::default(),
                outcome,
            ) == 1,
        );
    }
    assert!(sent_to_flaky < 60, "{sent_to_flaky}");
}

#[test]
fn client_errors_and_failures_on_all_replicas_leave_service_available() {
    let mut service = balancer(route(3));
    for _ in 0..50 {
        round_trip(&mut service, 0, RequestInfo::default(), |_| {
            ReplicaOutcome::Invalid
        });
    }
    assert_eq!(service.ejected(), 0);
    for _ in 0..50 {
        round_trip(&mut service, 0, RequestInfo::default(), |_| {
            ReplicaOutcome::Failed
        });
    }
    let used = (0..9).map(|_| {
        round_trip(&mut service, 3 * SECOND, RequestInfo::default(), |_| {
            ReplicaOutcome::Served
        })
    });
    assert_eq!(BTreeSet::from_iter(used).len(), 3);
}

#[test]
fn conversation_stays_on_its_replica_unless_it_is_backlogged() {
    let mut service = balancer(route(3));
    let homes = [1, 2, 3].map(|name| {
        round_trip(&mut service, 0, conversation(name, 100), |_| {
            ReplicaOutcome::Served
        })
    });
    assert_eq!(BTreeSet::from(homes).len(), 3);
    for (name, tokens) in [(3, 200), (3, 300), (1, 200), (2, 4_000)] {
        let chosen = round_trip(&mut service, 0, conversation(name, tokens), |_| {
            ReplicaOutcome::Served
        });
        assert_eq!(chosen, homes[name as usize - 1]);
    }
    assert_eq!(
        chosen_replica(service.arrive(0, conversation(2, 50_000)).1),
        homes[1]
    );
    assert_ne!(
        chosen_replica(service.arrive(0, conversation(2, 4_100)).1),
        homes[1]
    );
}

#[test]
fn shared_prompt_is_spread_over_replicas() {
    let mut service = balancer(route(3));
    let mut counts = [0; 3];
    for _ in 0..30 {
        let (ticket, decision) = service.arrive(0, conversation(1, 8_000));
        service.record_response(0, ticket, true);
        counts[chosen_replica(decision) as usize - 1] += 1;
    }
    assert_eq!(counts, [10; 3]);
}

#[test]
fn ids_cookies_and_sessions_pin_a_request_while_its_replica_is_ready() {
    let pinned = |affinity: &ReplicaAffinity| RequestInfo {
        affinity: affinity.clone(),
        ..RequestInfo::default()
    };
    let mut service = balancer(route(1));
    let (ticket, _) = service.arrive(0, RequestInfo::default());
    service.pin_id(ticket, 77);
    let session = ReplicaAffinity {
        session: Some(5),
        ..ReplicaAffinity::default()
    };
    round_trip(&mut service, 0, pinned(&session), |_| {
        ReplicaOutcome::Served
    });
    let id = ReplicaAffinity {
        ids: vec![3, 77],
        ..ReplicaAffinity::default()
    };
    let cookie = ReplicaAffinity {
        replica: Some(JobId(1)),
        ..ReplicaAffinity::default()
    };
    let mut grown = route(9);
    service.update(0, grown.clone());
    for affinity in [&id, &cookie, &session] {
        assert_eq!(chosen_replica(service.arrive(0, pinned(affinity)).1), 1);
    }
    grown.endpoints.remove(0);
    service.update(0, grown.clone());
    for affinity in [&id, &cookie, &session] {
        assert_ne!(chosen_replica(service.arrive(0, pinned(affinity)).1), 1);
    }
    let at_another_gateway = balancer(grown).arrive(0, pinned(&session)).1;
    assert_eq!(service.arrive(0, pinned(&session)).1, at_another_gateway);
}

#[test]
fn unknown_id_is_tried_once_on_each_replica() {
    let mut service = balancer(route(3));
    let (ticket, first) = service.arrive(0, RequestInfo::default());
    let others = std::iter::from_fn(|| service.try_next_replica(0, ticket));
    let chosen: Vec<_> = [first]
        .into_iter()
        .chain(others)
        .map(chosen_replica)
        .collect();
    assert_eq!(
        (
            chosen.len(),
            BTreeSet::from_iter(chosen).len(),
            service.in_flight()
        ),
        (3, 3, 1)
    );
}

#[test]
fn model_is_routed_to_replicas_that_list_it() {
    let mut route = ServiceRoute {
        models: vec!["new".into(), "old".into()],
        ..route(3)
    };
    for (endpoint, model) in route.endpoints.iter_mut().zip(["old", "old", "new"]) {
        endpoint.models = vec![model.into()];
    }
    let mut service = balancer(route);
    for _ in 0..4 {
        let request = RequestInfo {
            model: Some("new".into()),
            ..RequestInfo::default()
        };
        assert_eq!(chosen_replica(service.arrive(0, request).1), 3);
    }
    let (ticket, _) = service.arrive(0, RequestInfo::default());
    assert_eq!(
        (
            service.replica_model_name(ticket, "chat"),
            service.replica_model_name(ticket, "old")
        ),
        (Some("old"), None)
    );
}

#[test]
fn hung_replica_loses_conversation_and_gets_one_probe_at_a_time() {
    let mut service = balancer(route(2));
    let mut now = 0;
    let hung = round_trip(&mut service, 0, conversation(1, 900), |_| {
        ReplicaOutcome::Served
    });
    for (request, expected) in [
        (conversation(1, 900), (1, 0)),
        (RequestInfo::default(), (2, 1)),
    ] {
        let mut timeouts = 0;
        for _ in 0..4 {
            let (ticket, decision) = service.arrive(now, request.clone());
            let hangs = chosen_replica(decision) == hung;
            timeouts = timeouts + u32::from(hangs);
            now = now + u64::from(hangs) * 10 * SECOND;
            service.end(
                now,
                ticket,
                if hangs {
                    ReplicaOutcome::Abandoned
                } else {
                    ReplicaOutcome::Served
                },
            );
        }
        assert_eq!((timeouts, service.ejected()), expected);
    }
    let later =
        (1..=9).map(|minute| service.arrive(now + minute * 60 * SECOND, RequestInfo::default()));
    assert_eq!(
        later
            .filter(|(_, decision)| chosen_replica(*decision) == hung)
            .count(),
        1
    );
}

#[test]
fn canary_is_ejected_for_failing_sessions_or_rejecting_valid_requests() {
    for (session, old, new, ejected) in [
        (None, ReplicaOutcome::Served, ReplicaOutcome::Invalid, 1),
        (None, ReplicaOutcome::Invalid, ReplicaOutcome::Invalid, 0),
        (Some(5), ReplicaOutcome::Served, ReplicaOutcome::Failed, 1),
        (Some(5), ReplicaOutcome::Served, ReplicaOutcome::Invalid, 0),
    ] {
        let mut service = balancer(route(1));
        let mut updated = route(2);
        let mut request = RequestInfo::default();
        updated.endpoints[1].is_canary = true;
        request.affinity.session = session;
        for second in 0..60 {
            if second == 20 {
                service.update(second * SECOND, updated.clone());
            }
            round_trip(&mut service, second * SECOND, request.clone(), |job| {
                if job == 1 { old } else { new }
            });
        }
        assert_eq!(service.ejected(), ejected, "{session:?} {old:?} {new:?}");
    }
}

#[test]
fn gateways_share_max_concurrency_by_age_and_drop_stale_peer_load() {
    let peer_route = |open, waited_ms| {
        let mut route = ServiceRoute {
            max_concurrency: Some(1),
            waited_ms,
            ..route(1)
        };
        route.endpoints[0].open = open;
        route
    };
    let mut first = balancer(peer_route(0, 0));
    let mut second = balancer(peer_route(1, 0));
    let running = first.arrive(0, stream()).0;
    let older = second.arrive(0, stream()).0;
    let now = 3 * SECOND;
    let newer = first.arrive(now, stream()).0;
    first.update(
        now,
        peer_route(0, second.report(now, &mut Vec::new()).waited_ms),
    );
    first.end(now, running, ReplicaOutcome::Served);
    second.update(
        now,
        peer_route(
            first.in_flight(),
            first.report(now, &mut Vec::new()).waited_ms,
        ),
    );
    assert_eq!(
        (
            first.decision(newer),
            chosen_replica(second.decision(older))
        ),
        (RoutingDecision::Queued, 1)
    );
    first.update(now, peer_route(1, 0));
    first.tick(now + 6 * SECOND);
    assert_eq!(chosen_replica(first.decision(newer)), 1);
}

#[test]
fn polls_count_as_replica_use_only_with_known_id() {
    let mut service = balancer(route(1));
    let (ticket, _) = service.arrive(0, RequestInfo::default());
    service.pin_id(ticket, 77);
    service.record_response(SECOND, ticket, false);
    service.end(SECOND, ticket, ReplicaOutcome::Served);
    let reported = [vec![], vec![], vec![77]].map(|ids| {
        let mut poll = RequestInfo::default();
        let mut endpoints = Vec::new();
        poll.kind = 7;
        poll.affinity.ids = ids;
        round_trip(&mut service, SECOND, poll, |_| ReplicaOutcome::Served);
        service.report(SECOND, &mut endpoints);
        endpoints[0].succeeded
    });
    assert_eq!(reported[1..], [0, 1]);
}
