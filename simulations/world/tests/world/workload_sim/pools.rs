//! Pools follow the planned size after their boot delay and within their bounds, and never release a busy node.

use std::collections::BTreeSet;

use berth_planner::policy::{ClusterSnapshot, POOL_LABEL, Policy, Proposal, RemainingJobs};
use berth_world::workload_sim::{NodeFaultRates, SimOutcome, SimPoolConfig, SimSettings, TraceJob};
use rand_chacha::ChaCha8Rng;

use super::fixtures::{cluster, job, run_sim, sim_config, times};

/// Starts jobs in queue order, and sets the pool's size from a list of (time, size).
struct ScriptedPool(Vec<(u64, u32)>);

impl Policy for ScriptedPool {
    fn name(&self) -> &str {
        "sized"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let pool = &view.pools[0];
        assert!(pool.nodes + pool.provisioning <= pool.max_nodes);
        let Self(sizes) = self;
        let current = sizes.iter().rfind(|(at_ms, _)| *at_ms <= view.now_ms);
        let next = sizes.iter().find(|(at_ms, _)| *at_ms > view.now_ms);
        Proposal {
            remaining: RemainingJobs::InQueueOrder,
            pools: current
                .map(|(_, size)| ("p".to_owned(), *size))
                .into_iter()
                .collect(),
            wake_ms: next.map(|(at_ms, _)| *at_ms),
            ..Proposal::default()
        }
    }
}

/// Runs a [`ScriptedPool`] with this list of (time, size).
fn run_with_sizes(config: &SimSettings, sizes: &[(u64, u32)]) -> SimOutcome {
    run_sim(config, &mut ScriptedPool(sizes.to_vec())).expect("the simulation should succeed")
}

/// A pool of one-GPU nodes that can grow from one to three. A node boots in 100 ms, and costs 1 per second.
fn pool_config(limits: SimPoolConfig, jobs: Vec<TraceJob>) -> SimSettings {
    let mut cluster = cluster(&[1, 1, 1]);
    for node in &mut cluster.nodes {
        node.labels.insert(POOL_LABEL.to_owned(), "p".to_owned());
    }
    cluster.spare_nodes = cluster.nodes.split_off(1);
    cluster.pools = vec![SimPoolConfig {
        name: "p".to_owned(),
        boot_ms: 100,
        retry_ms: 40,
        price_per_hour: 3_600.0,
        ..limits
    }];
    sim_config(cluster, jobs)
}

/// The expected [`times`] of a one-second job that starts at `at_ms`.
fn start(at_ms: u64) -> (Option<u64>, Option<u64>) {
    (Some(at_ms), Some(at_ms + 1_000))
}

fn three_jobs() -> Vec<TraceJob> {
    ["a", "b", "c"].map(|key| job(key, 0, 1_000, 1_000)).into()
}

#[test]
fn nodes_join_after_boot_delay_and_are_billed_from_grant() {
    let config = pool_config(SimPoolConfig::default(), three_jobs());
    // Without a target, the one node runs the jobs in sequence.
    let fixed = run_with_sizes(&config, &[]);
    assert_eq!(fixed.jobs[2].end_ms, Some(3_000), "the pool must not grow");
    assert_eq!((fixed.nodes[0].node_ms, fixed.nodes[0].granted), (3_000, 0));

    // With a target of two, both nodes are billed until the last job ends at 2,000 ms.
    let grown = run_with_sizes(&config, &[(0, 2)]);
    assert_eq!(times(&grown), [start(0), start(100), start(1_000)]);
    let usage = &grown.nodes[0];
    assert_eq!(usage.node_ms, 2 * 2_000);
    assert_eq!((usage.peak_nodes, usage.granted), (2, 1));
    assert_eq!(usage.cost, 4.0, "at 3600 per hour");

    // A larger target is capped at three nodes.
    let capped = run_with_sizes(&config, &[(0, 99)]);
    assert_eq!(times(&capped), [start(0), start(100), start(100)]);
}

#[test]
fn pool_releases_only_idle_nodes() {
    let config = pool_config(SimPoolConfig::default(), three_jobs());
    // The target drops while all three jobs run. Each node is released when its job ends.
    let shrunk = run_with_sizes(&config, &[(0, 3), (500, 0)]);
    assert_eq!(times(&shrunk), [start(0), start(100), start(100)]);
    assert_eq!(shrunk.evictions, 0);
    let usage = &shrunk.nodes[0];
    assert_eq!((usage.node_ms, usage.granted), (1_000 + 2 * 1_100, 2));
}

#[test]
fn pool_keeps_its_minimum_size_and_grows_again() {
    let min_one = SimPoolConfig {
        min_nodes: 1,
        ..SimPoolConfig::default()
    };
    let mut jobs = three_jobs();
    jobs.push(job("d", 5_000, 1_000, 1_000));
    jobs.push(job("e", 5_000, 1_000, 1_000));
    let regrown = run_with_sizes(&pool_config(min_one, jobs), &[(0, 3), (500, 0), (5_000, 2)]);
    assert_eq!(times(&regrown)[3..], [start(5_000), start(5_100)]);
    let usage = &regrown.nodes[0];
    assert_eq!((usage.peak_nodes, usage.granted), (3, 3));
    // The first node is released at 1,000 ms. One stays until the end at 6,100 ms, and two last for one boot and
    // one job each.
    assert_eq!(usage.node_ms, 1_000 + 6_100 + 1_100 + 1_100);
}

#[test]
fn booting_node_can_be_released() {
    let config = pool_config(SimPoolConfig::default(), three_jobs());
    let outcome = run_with_sizes(&config, &[(0, 3), (50, 1)]);
    assert_eq!(outcome.jobs[2].end_ms, Some(3_000));
    assert_eq!(outcome.nodes[0].node_ms, 3_000 + 2 * 50);
}

#[test]
fn node_requests_beyond_the_quota_are_denied_and_retried() {
    let quota = SimPoolConfig {
        quota_nodes: Some(2),
        ..SimPoolConfig::default()
    };
    let limited = run_with_sizes(&pool_config(quota, three_jobs()), &[(0, 3)]);
    let usage = &limited.nodes[0];
    assert_eq!((usage.peak_nodes, usage.granted), (2, 1));
    // The request is repeated every 40 ms.
    assert!(usage.denied > 10, "only {} denials", usage.denied);
}

#[test]
fn randomly_denied_node_requests_are_retried() {
    let often_denied = SimPoolConfig {
        denied_per_mille: 700,
        ..SimPoolConfig::default()
    };
    let mut start_times = BTreeSet::new();
    for seed in 0..40 {
        let mut config = pool_config(often_denied.clone(), three_jobs());
        config.seed = seed;
        let first = run_with_sizes(&config, &[(0, 2)]);
        assert_eq!(first, run_with_sizes(&config, &[(0, 2)]));
        let start_ms = first.jobs[1].first_start_ms.unwrap();
        if start_ms < 1_000 {
            // The job is on a new node, which booted after a whole number of retries.
            assert_eq!((start_ms - 100) % 40, 0, "{start_ms}");
        }
        start_times.insert(start_ms);
    }
    assert!(start_times.len() > 3, "{start_times:?}");
}

#[test]
fn failed_node_still_counts_towards_pool_size() {
    let mut config = pool_config(SimPoolConfig::default(), three_jobs());
    config.faults.default = NodeFaultRates {
        fails_every_ms: 600,
        repair_ms: 50,
        ..NodeFaultRates::default()
    };
    for seed in 0..20 {
        config.seed = seed;
        let outcome = run_with_sizes(&config, &[(0, 3), (700, 1), (1_500, 3), (2_000, 0)]);
        assert!(outcome.nodes[0].peak_nodes <= 3);
    }
}
