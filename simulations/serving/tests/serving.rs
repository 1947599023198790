//! The balancer and the autoscaler together, on requests of the tests' own making.

use berth_routing::SECOND;
use berth_scaling::autoscaler::{Autoscaler, Facts, Review};
use berth_scaling::network::Network;
use berth_scaling::random::Random;
use berth_serving::scalers::{Demand, Workload};
use berth_serving::{BLOCK_TOKENS, Request, Router, Server, Setup, by_rule, play};
use berth_types::gateway::{Answered, Counts};

const SERVER: Server = Server {
    slots: 4,
    prefill_rate: 10_000.0,
    token_s: 0.02,
    cache_tokens: 1_000_000,
};

fn setup(range: (u32, u32), seconds: std::ops::Range<u64>) -> Setup {
    Setup {
        server: SERVER,
        router: Router::Berth,
        range,
        first: range.0,
        start: 20 * SECOND,
        within: 2 * SECOND,
        budget: 0.01,
        patience: 60 * SECOND,
        from: 0,
        judged: seconds.start * SECOND..seconds.end * SECOND,
    }
}

/// Phases of so many seconds, requests a second and output tokens.
fn poisson(phases: &[(u64, f64, u32)]) -> Vec<Request> {
    let (mut random, mut requests, mut from) = (Random::new(1, 0), Vec::new(), 0);
    for (seconds, rate, output) in phases {
        let arrivals = 0..(*seconds as f64 * rate) as usize;
        requests.extend(arrivals.map(|_| Request {
            at: from + (random.share() * (seconds * SECOND) as f64) as u64,
            input: 100,
            output: (f64::from(*output) * (0.5 + random.share())) as u32,
            blocks: Vec::new(),
        }));
        from += seconds * SECOND;
    }
    requests.sort_by_key(|request| request.at);
    requests
}

#[test]
fn a_lone_request_takes_its_prompt_and_its_cache_saves_that() {
    let request = |at| Request {
        at,
        input: 4 * BLOCK_TOKENS,
        output: 100,
        blocks: vec![1, 2, 3, 4],
    };
    let requests = [request(0), request(10 * SECOND)].into_iter();
    let outcome = play(
        &setup((1, 1), 0..3_600),
        requests,
        Autoscaler::default(),
        by_rule,
    );
    assert!(
        (outcome.mean_s - 0.2049 / 2.0).abs() < 1e-3 && (outcome.cache_hits - 0.5).abs() < 1e-3,
        "{outcome:?}"
    );
    assert!(
        (outcome.replica_hours - 1.0).abs() < 1e-3 && outcome.missed == 0.0,
        "{outcome:?}"
    );
}

#[test]
fn a_load_gets_its_replicas_whatever_came_before_and_gives_them_back() {
    // Three requests a second of 150 tokens fill four replicas.
    for night in [
        (600, 0.0, 1),
        (600, 1.0, 1),
        (600, 200.0, 1),
        (600, 0.02, 3_000),
    ] {
        let requests = poisson(&[night, (900, 3.0, 150), (900, 0.1, 150)]);
        let during = |seconds: std::ops::Range<u64>| {
            let end = seconds.end * SECOND;
            let requests = requests.iter().filter(|request| request.at < end).cloned();
            let outcome = play(
                &setup((1, 16), seconds.clone()),
                requests,
                Autoscaler::default(),
                by_rule,
            );
            (
                outcome.replica_hours * 3_600.0 / seconds.count() as f64,
                outcome.missed,
            )
        };
        let (day, evening) = (during(900..1_500), during(1_800..2_400));
        assert!(
            (4.5..8.5).contains(&day.0) && day.1 < 0.03,
            "{night:?}: {day:?}"
        );
        assert!(evening.0 < 1.5, "{night:?}: {evening:?}");
    }
}

/// The outcome of a steady load on a server with one slot and 120 requests a minute, and its last measured capacity.
fn on_serial_server(
    rate: f64,
    within_ms: u64,
    has_equal_lengths: bool,
) -> (berth_serving::Outcome, f64) {
    let mut requests = poisson(&[(1_500, rate, 26)]);
    if has_equal_lengths {
        requests.iter_mut().for_each(|request| request.output = 26);
    }
    let setup = Setup {
        server: Server { slots: 1, ..SERVER },
        within: within_ms * 1_000,
        first: 2 * rate as u32,
        ..setup((1, 64), 300..1_500)
    };
    let mut capacity = 0.0;
    let outcome = play(
        &setup,
        requests.into_iter(),
        Autoscaler::default(),
        |autoscaler, tick, review| {
            capacity = review.terms.each;
            by_rule(autoscaler, tick, review)
        },
    );
    (outcome, capacity)
}

#[test]
fn a_serial_server_is_credited_with_what_it_completes() {
    for (rate, has_equal_lengths) in [(1.5, true), (6.0, true), (6.0, false), (20.0, false)] {
        let (outcome, capacity) = on_serial_server(rate, 2_000, has_equal_lengths);
        assert!(
            (105.0..125.0).contains(&capacity) && outcome.missed < 0.01,
            "{rate}: {capacity} {outcome:?}"
        );
    }
}

#[test]
fn sustained_misses_add_replicas_without_a_backlog() {
    // The load fills three replicas, and a request misses if it waits at all.
    let (outcome, _) = on_serial_server(6.0, 100, false);
    assert!(
        outcome.missed < 0.02 && 3.0 * outcome.replica_hours < 11.0,
        "{outcome:?}"
    );
}

#[test]
fn failed_requests_add_no_replicas() {
    for (answered, expected) in [(80, 2), (100, 3)] {
        let mut autoscaler = Autoscaler::default();
        let facts = Facts {
            range: (2, 8),
            budget: 0.01,
            within_s: 1.0,
            ready: 2,
            wanted: 2,
            ..Facts::default()
        };
        let answered = vec![Answered {
            requests: answered,
            late: 0,
            busy_us: 100_000 * u64::from(answered),
        }];
        let counts = Counts {
            requests: 100,
            missed: 20,
            answered,
            ..Counts::default()
        };
        let decisions = (0..12).map(|tick| {
            autoscaler.count(&counts);
            let review = autoscaler.review(tick, &facts);
            by_rule(&mut autoscaler, tick, &review)
        });
        assert_eq!(decisions.max(), Some(expected));
    }
}

#[test]
fn a_backlog_adds_replicas_although_no_request_has_ended() {
    let requests = poisson(&[(1, 400.0, 100_000)]).into_iter();
    let setup = Setup {
        patience: u64::MAX,
        ..setup((1, 8), 0..240)
    };
    assert!(play(&setup, requests, Autoscaler::default(), by_rule).starts >= 4);
}

#[test]
fn conversations_get_their_first_token_sooner_than_by_fewest_requests() {
    let (mut random, mut requests) = (Random::new(2, 0), Vec::new());
    for conversation in 0..600u64 {
        let (at, first) = (random.share() * 1_000.0, random.magnitude(2.0, 80.0) as u64);
        requests.extend((0..4).map(|turn| {
            Request {
                at: ((at + 40.0 * turn as f64) * SECOND as f64) as u64,
                input: (first + 2 * turn) as u32 * BLOCK_TOKENS,
                output: 200,
                blocks: (0..first + 2 * turn)
                    .map(|block| conversation << 16 | block)
                    .collect(),
            }
        }));
    }
    requests.sort_by_key(|request| request.at);
    let [berth, fewest] = [Router::Berth, Router::LeastRequests].map(|router| {
        let server = Server {
            slots: 64,
            ..SERVER
        };
        let setup = Setup {
            server,
            router,
            within: 10 * SECOND,
            ..setup((4, 4), 0..1_200)
        };
        play(
            &setup,
            requests.iter().cloned(),
            Autoscaler::default(),
            by_rule,
        )
    });
    assert!(
        berth.mean_s < 0.6 * fewest.mean_s && berth.p99_s < fewest.p99_s,
        "{berth:?} {fewest:?}"
    );
}

#[test]
fn scalers_are_compared_at_equal_misses() {
    let minutes =
        Vec::from_iter((0..120).map(|minute| 100.0 + 60.0 * (f64::from(minute) / 10.0).sin()));
    let lengths = poisson(&[(100, 1.0, 300)]);
    let demand = Demand {
        replicas: 4.0,
        start: 30 * SECOND,
        within: 5 * SECOND,
        budget: 0.02,
    };
    let workload = Workload::new((&minutes, 60.0), &lengths, SERVER, demand, 0);
    for name in ["hpa", "kpa"] {
        let outcome = workload.outcome(name, &Network::zeros()).unwrap();
        assert!(
            (outcome.missed - 0.02).abs() < 0.002 && (3.0..8.0).contains(&outcome.replica_hours),
            "{outcome:?}"
        );
    }
}

#[test]
fn a_new_leader_keeps_the_replicas_until_it_has_seen_the_load() {
    let requests = poisson(&[(9, 0.2, 150), (51, 3.0, 150)]).into_iter();
    let setup = Setup {
        first: 8,
        ..setup((1, 8), 0..60)
    };
    let outcome = play(&setup, requests, Autoscaler::default(), by_rule);
    assert_eq!((outcome.starts, outcome.missed), (0, 0.0));
}

#[test]
fn bursts_by_a_timer_leave_the_measured_capacity_steady() {
    let server = Server {
        slots: 64,
        ..SERVER
    };
    let mut requests = poisson(&[(60, 80.0, 0), (540, 0.0, 0)].repeat(12));
    let mut random = Random::new(3, 0);
    for request in &mut requests {
        request.input = 12_000;
        request.output = 1 + (-350.0 * (1.0 - random.share()).ln()) as u32;
    }
    let setup = Setup {
        server,
        within: 20 * SECOND,
        first: 100,
        ..setup((1, 400), 0..7_200)
    };
    let mut measured = Vec::new();
    let decide = |_: &mut Autoscaler, _, review: &Review| {
        measured.push(review.terms.each);
        // As a perfect forecast would.
        review
            .measure
            .map_or(100, |one| (4_800.0 / one.each) as u32)
    };
    play(&setup, requests.into_iter(), Autoscaler::default(), decide);
    let truth = 60.0 * server.throughput(12_000.0, 350.0).0;
    for each in &measured[240..] {
        assert!((0.8..1.4).contains(&(each / truth)), "{each} of {truth}");
    }
}
