//! Tests of the balancer and the autoscaler together, on synthetic requests.

use std::ops::Range;

use berth_routing::SECOND;
use berth_scaling::autoscaler::{ServiceAutoscaler, ServiceConditions, TickSummary};
use berth_scaling::network::ScalerNetwork;
use berth_scaling::random::ScalingRng;
use berth_serving::scalers::{ServiceDemand, ServingWorkload};
use berth_serving::{
    BLOCK_TOKENS, LlmRequest, RoutingPolicy, ServerModel, ServingConfig, ServingOutcome,
    reactive_decision, simulate,
};
use berth_types::gateway::{BucketStats, RequestCounts};

const SERVER: ServerModel = ServerModel {
    slots: 4,
    prefill_rate: 10_000.0,
    token_s: 0.02,
    cache_tokens: 1_000_000,
};
const BIG_SERVER: ServerModel = ServerModel {
    slots: 64,
    ..SERVER
};

fn config((min_replicas, max_replicas): (u32, u32), measured_s: Range<u64>) -> ServingConfig {
    ServingConfig {
        server: SERVER,
        router: RoutingPolicy::Berth,
        replica_range: (min_replicas, max_replicas),
        initial_replicas: min_replicas,
        startup: 20 * SECOND,
        ttft_target: 2 * SECOND,
        miss_budget: 0.01,
        client_timeout: 60 * SECOND,
        from: 0,
        measured: measured_s.start * SECOND..measured_s.end * SECOND,
    }
}

fn run_reactive(config: &ServingConfig, requests: Vec<LlmRequest>) -> ServingOutcome {
    let autoscaler = ServiceAutoscaler::default();
    simulate(config, requests.into_iter(), autoscaler, reactive_decision)
}

/// A period of steady load.
#[derive(Clone, Copy, Debug)]
struct LoadPhase {
    seconds: u64,
    requests_per_s: f64,
    mean_output_tokens: u32,
}

fn phase(seconds: u64, requests_per_s: f64, mean_output_tokens: u32) -> LoadPhase {
    LoadPhase {
        seconds,
        requests_per_s,
        mean_output_tokens,
    }
}

/// Random arrivals in consecutive phases.
fn poisson(phases: &[LoadPhase]) -> Vec<LlmRequest> {
    let mut rng = ScalingRng::new(1, 0);
    let mut requests = Vec::new();
    let mut from = 0;
    for phase in phases {
        let arrivals = 0..(phase.seconds as f64 * phase.requests_per_s) as usize;
        requests.extend(arrivals.map(|_| LlmRequest {
            arrival: from + (rng.uniform() * (phase.seconds * SECOND) as f64) as u64,
            input_tokens: 100,
            output_tokens: (f64::from(phase.mean_output_tokens) * (0.5 + rng.uniform())) as u32,
            blocks: Vec::new(),
        }));
        from += phase.seconds * SECOND;
    }
    requests.sort_by_key(|request| request.arrival);
    requests
}

#[test]
fn lone_request_waits_for_prefill_unless_cached() {
    let request = |arrival| LlmRequest {
        arrival,
        input_tokens: 4 * BLOCK_TOKENS,
        output_tokens: 100,
        blocks: vec![1, 2, 3, 4],
    };
    let requests = vec![request(0), request(10 * SECOND)];
    let outcome = run_reactive(&config((1, 1), 0..3_600), requests);
    let is_near = |actual: f64, expected: f64| (actual - expected).abs() < 1e-3;
    // The first request computes 2,048 tokens and the second only one, at 10,000 tokens a second.
    assert!(is_near(outcome.mean_ttft_s, 0.2049 / 2.0), "{outcome:?}");
    assert!(is_near(outcome.cache_hit_rate, 0.5), "{outcome:?}");
    assert!(is_near(outcome.replica_hours, 1.0), "{outcome:?}");
    assert_eq!(outcome.miss_rate, 0.0);
}

#[test]
fn replicas_follow_load_regardless_of_history() {
    // Three requests a second of 150 tokens fill four replicas.
    let day = phase(900, 3.0, 150);
    let evening = phase(900, 0.1, 150);
    let idle = phase(600, 0.0, 1);
    let few_tiny = phase(600, 1.0, 1);
    let many_tiny = phase(600, 200.0, 1);
    let rare_long = phase(600, 0.02, 3_000);
    for night in [idle, few_tiny, many_tiny, rare_long] {
        let requests = poisson(&[night, day, evening]);
        let during = |seconds: Range<u64>| {
            let mut requests = requests.clone();
            requests.retain(|request| request.arrival < seconds.end * SECOND);
            let outcome = run_reactive(&config((1, 16), seconds.clone()), requests);
            let mean_replicas = outcome.replica_hours * 3_600.0 / seconds.count() as f64;
            (mean_replicas, outcome.miss_rate)
        };
        // The autoscaler gets the first 300 s of the day and of the evening to settle.
        let (replicas, missed) = during(900..1_500);
        assert!((4.5..8.5).contains(&replicas), "{night:?}: {replicas}");
        assert!(missed < 0.03, "{night:?}: {missed}");
        let (evening_replicas, _) = during(1_800..2_400);
        assert!(evening_replicas < 1.5, "{night:?}: {evening_replicas}");
    }
}

#[derive(Clone, Copy, PartialEq)]
enum OutputLengths {
    Equal,
    Random,
}

/// Runs a steady load on servers with one slot. Also returns the autoscaler's last estimate of a replica's requests per
/// minute, which is really about 120.
fn on_serial_server(rate: f64, within_ms: u64, lengths: OutputLengths) -> (ServingOutcome, f64) {
    // The 25 decode steps after the first token take half a second.
    const OUTPUT_TOKENS: u32 = 26;
    let mut requests = poisson(&[phase(1_500, rate, OUTPUT_TOKENS)]);
    if lengths == OutputLengths::Equal {
        for request in &mut requests {
            request.output_tokens = OUTPUT_TOKENS;
        }
    }
    let config = ServingConfig {
        server: ServerModel { slots: 1, ..SERVER },
        ttft_target: within_ms * 1_000,
        initial_replicas: 2 * rate as u32,
        ..config((1, 64), 300..1_500)
    };
    let mut capacity = 0.0;
    let outcome = simulate(
        &config,
        requests.into_iter(),
        ServiceAutoscaler::default(),
        |autoscaler, tick, summary| {
            capacity = summary.params.replica_rpm;
            reactive_decision(autoscaler, tick, summary)
        },
    );
    (outcome, capacity)
}

#[test]
fn serial_server_capacity_matches_its_completion_rate() {
    use OutputLengths::{Equal, Random};
    for (rate, lengths) in [(1.5, Equal), (6.0, Equal), (6.0, Random), (20.0, Random)] {
        let (outcome, capacity) = on_serial_server(rate, 2_000, lengths);
        assert!((105.0..125.0).contains(&capacity), "{rate}: {capacity}");
        assert!(outcome.miss_rate < 0.01, "{rate}: {outcome:?}");
    }
}

#[test]
fn sustained_misses_add_replicas_without_a_backlog() {
    // The load fills three replicas, and a request misses if it waits at all.
    let (outcome, _) = on_serial_server(6.0, 100, OutputLengths::Random);
    assert!(outcome.miss_rate < 0.02, "{outcome:?}");
    // A third of an hour is measured.
    let mean_replicas = 3.0 * outcome.replica_hours;
    assert!(mean_replicas < 11.0, "{outcome:?}");
}

#[test]
fn failed_requests_add_no_replicas() {
    // Of 100 requests, 20 miss. If only 80 were answered, those 20 failed. If all were, they were late.
    for (answered, expected_replicas) in [(80, 2), (100, 3)] {
        let mut autoscaler = ServiceAutoscaler::default();
        let inputs = ServiceConditions {
            replica_range: (2, 8),
            miss_budget: 0.01,
            latency_target_s: 1.0,
            ready: 2,
            desired: 2,
            ..ServiceConditions::default()
        };
        let counts = RequestCounts {
            requests: 100,
            missed: 20,
            answered: vec![BucketStats {
                requests: answered,
                late: 0,
                busy_us: 100_000 * u64::from(answered),
            }],
            ..RequestCounts::default()
        };
        let decisions = (0..12).map(|tick| {
            autoscaler.record_report(&counts);
            let summary = autoscaler.end_tick(tick, &inputs);
            reactive_decision(&mut autoscaler, tick, &summary)
        });
        assert_eq!(decisions.max(), Some(expected_replicas));
    }
}

#[test]
fn backlog_adds_replicas_before_any_request_ends() {
    // Each request takes at least 1,000 s, far beyond the 240 s that are measured.
    let requests = poisson(&[phase(1, 400.0, 100_000)]);
    let config = ServingConfig {
        client_timeout: u64::MAX,
        ..config((1, 8), 0..240)
    };
    assert!(run_reactive(&config, requests).starts >= 4);
}

#[test]
fn prefix_routing_beats_least_requests_on_conversations() {
    let mut rng = ScalingRng::new(2, 0);
    let mut requests = Vec::new();
    for conversation in 0..600u64 {
        let arrival = rng.uniform() * 1_000.0;
        let first_blocks = rng.log_uniform(2.0, 80.0) as u64;
        // Each turn repeats the conversation so far, and adds two blocks.
        for turn in 0..4u64 {
            let blocks = first_blocks + 2 * turn;
            requests.push(LlmRequest {
                arrival: ((arrival + 40.0 * turn as f64) * SECOND as f64) as u64,
                input_tokens: blocks as u32 * BLOCK_TOKENS,
                output_tokens: 200,
                blocks: (0..blocks).map(|n| (conversation << 16) | n).collect(),
            });
        }
    }
    requests.sort_by_key(|request| request.arrival);

    let run = |router| {
        let config = ServingConfig {
            server: BIG_SERVER,
            router,
            ttft_target: 10 * SECOND,
            ..config((4, 4), 0..1_200)
        };
        run_reactive(&config, requests.clone())
    };
    let berth = run(RoutingPolicy::Berth);
    let least_requests = run(RoutingPolicy::LeastRequests);
    assert!(
        berth.mean_ttft_s < 0.6 * least_requests.mean_ttft_s
            && berth.p99_ttft_s < least_requests.p99_ttft_s,
        "{berth:?} {least_requests:?}"
    );
}

#[test]
fn scalers_are_compared_at_equal_misses() {
    let minutes: Vec<_> = (0..120)
        .map(|minute| 100.0 + 60.0 * (f64::from(minute) / 10.0).sin())
        .collect();
    let lengths = poisson(&[phase(100, 1.0, 300)]);
    let demand = ServiceDemand {
        replicas: 4.0,
        startup: 30 * SECOND,
        ttft_target: 5 * SECOND,
        miss_budget: 0.02,
    };
    let workload = ServingWorkload::new((&minutes, 60.0), &lengths, SERVER, demand, 0);
    for name in ["hpa", "kpa"] {
        let outcome = workload.outcome(name, &ScalerNetwork::zeros()).unwrap();
        assert!((outcome.miss_rate - 0.02).abs() < 0.002, "{outcome:?}");
        // One hour is measured, in which the load keeps about four replicas busy.
        assert!((3.0..8.0).contains(&outcome.replica_hours), "{outcome:?}");
    }
}

#[test]
fn new_leader_keeps_replicas_until_it_has_seen_the_load() {
    // The first tick is almost idle, which must not cause a scale-down just before the load arrives.
    let requests = poisson(&[phase(9, 0.2, 150), phase(51, 3.0, 150)]);
    let config = ServingConfig {
        initial_replicas: 8,
        ..config((1, 8), 0..60)
    };
    let outcome = run_reactive(&config, requests);
    assert_eq!((outcome.starts, outcome.miss_rate), (0, 0.0));
}

#[test]
fn periodic_bursts_leave_measured_capacity_steady() {
    const INPUT_TOKENS: u32 = 12_000;
    const MEAN_OUTPUT_TOKENS: f64 = 350.0;
    const BURST_RPM: f64 = 4_800.0;
    // The first four bursts.
    const SETTLING_TICKS: usize = 240;

    // A one-minute burst every ten minutes for two hours, with exponentially distributed output lengths.
    let mut requests = poisson(&[phase(60, BURST_RPM / 60.0, 0), phase(540, 0.0, 0)].repeat(12));
    let mut rng = ScalingRng::new(3, 0);
    for request in &mut requests {
        request.input_tokens = INPUT_TOKENS;
        request.output_tokens = 1 + (-MEAN_OUTPUT_TOKENS * (1.0 - rng.uniform()).ln()) as u32;
    }
    let config = ServingConfig {
        server: BIG_SERVER,
        ttft_target: 20 * SECOND,
        initial_replicas: 100,
        ..config((1, 400), 0..7_200)
    };
    let mut measured = Vec::new();
    let decide = |_: &mut ServiceAutoscaler, _, summary: &TickSummary| {
        measured.push(summary.params.replica_rpm);
        // Scale as a perfect forecast would.
        summary.capacity.map_or(config.initial_replicas, |measure| {
            (BURST_RPM / measure.rpm) as u32
        })
    };
    let autoscaler = ServiceAutoscaler::default();
    simulate(&config, requests.into_iter(), autoscaler, decide);

    let (requests_per_s, _) = BIG_SERVER.throughput(f64::from(INPUT_TOKENS), MEAN_OUTPUT_TOKENS);
    let actual = 60.0 * requests_per_s;
    for capacity in &measured[SETTLING_TICKS..] {
        assert!(
            (0.8..1.4).contains(&(capacity / actual)),
            "{capacity} of {actual}"
        );
    }
}
