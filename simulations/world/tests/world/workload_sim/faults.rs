//! The cost of node failures, degraded GPUs, interference and stragglers.

use berth_types::{LostNodePolicy, TimeClass};
use berth_world::workload_sim::{
    ColocationSpeeds, GpuInterference, JobOverhead, NodeFaultRates, SimSettings, StragglerConfig,
    TraceJob,
};

use super::fixtures::{StrictFifo, cluster, job, run_sim, sim_config, times, with_spec};

/// One job, a node that fails about every second, and a second node that never fails.
fn flaky_node_config(run_ms: u64, rule: LostNodePolicy, overhead: JobOverhead) -> SimSettings {
    let set_rule = |spec: &mut berth_types::JobSpec| spec.restart.on_lost_node = rule;
    let mut config = sim_config(
        cluster(&[1, 2]),
        vec![with_spec(job("a", 0, 1_000, run_ms), set_rule)],
    );
    let faults = NodeFaultRates {
        fails_every_ms: 1_000,
        repair_ms: 10,
        ..NodeFaultRates::default()
    };
    config.faults.by_node.insert("n0".into(), faults);
    config.overheads.default = overhead;
    config
}

#[test]
fn node_failure_loses_work_since_last_checkpoint() {
    let overhead = JobOverhead {
        restart_ms: 30,
        checkpoint_every_ms: 100,
        ..JobOverhead::default()
    };
    for rule in [
        LostNodePolicy::Restart,
        LostNodePolicy::Fence,
        LostNodePolicy::Wait,
    ] {
        let outcome = run_sim(&flaky_node_config(20_000, rule, overhead), &mut StrictFifo).unwrap();
        let job = &outcome.jobs[0];
        let lost_ms = job.ledger[TimeClass::Rework] / 1_000;
        let restarts = u64::from(job.restarts);
        assert!(restarts > 0, "{rule:?}");
        assert!(
            lost_ms > 0 && lost_ms < 100 * restarts,
            "{lost_ms} ms in {restarts} restarts"
        );
        assert_eq!(job.ledger[TimeClass::Startup], 1_000 * 30 * restarts);
        assert_eq!(
            job.end_ms,
            Some(20_000 + 30 * restarts + lost_ms),
            "{rule:?}"
        );
    }
}

#[test]
fn continuous_checkpointing_costs_only_restarts() {
    let overhead = JobOverhead {
        restart_ms: 30,
        ..JobOverhead::default()
    };
    let config = flaky_node_config(20_000, LostNodePolicy::Restart, overhead);
    let outcome = run_sim(&config, &mut StrictFifo).unwrap();
    let job = &outcome.jobs[0];
    assert_eq!(
        (
            job.ledger[TimeClass::Rework],
            job.ledger[TimeClass::Productive]
        ),
        (0, 1_000 * 20_000)
    );
    assert_eq!(job.end_ms, Some(20_000 + 30 * u64::from(job.restarts)));
}

#[test]
fn jobs_wait_for_booting_nodes() {
    let mut config = sim_config(
        cluster(&[1, 1]),
        vec![job("a", 0, 1_000, 10), job("b", 0, 1_000, 10)],
    );
    config.faults.default = NodeFaultRates {
        cold: true,
        boot_ms: 500,
        ..NodeFaultRates::default()
    };
    let slow = NodeFaultRates {
        boot_ms: 800,
        ..config.faults.default
    };
    config.faults.by_node.insert("n0".into(), slow);
    config.timeline = true;
    let outcome = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(
        times(&outcome),
        [(Some(500), Some(510)), (Some(510), Some(520))]
    );
    let nodes: Vec<usize> = outcome.timeline.iter().map(|span| span.node).collect();
    assert_eq!(nodes, [1, 1], "by the cluster's order, whoever came first");
}

#[test]
fn degraded_gpu_slows_whole_gang_until_it_recovers() {
    let gang = with_spec(job("gang", 0, 1_000, 10_000), |spec| {
        spec.groups[0].min_workers = 2;
        spec.groups[0].max_workers = 2;
    });
    let mut config = sim_config(cluster(&[1, 1]), vec![gang]);
    let faults = NodeFaultRates {
        degrades_every_ms: 1_000,
        degraded_ms: 1_000,
        degraded_per_mille: 500,
        ..NodeFaultRates::default()
    };
    config.faults.by_node.insert("n1".into(), faults);
    let outcome = run_sim(&config, &mut StrictFifo).unwrap();
    let end_ms = outcome.jobs[0].end_ms.unwrap();
    assert!(
        (11_000..19_000).contains(&end_ms),
        "about two thirds of full speed: {end_ms} ms"
    );
    assert_eq!(outcome.jobs[0].restarts, 0);
}

#[test]
fn gpus_of_a_node_fail_independently() {
    let mut config = sim_config(cluster(&[1, 16]), vec![job("a", 0, 1_000, 100_000)]);
    let faults = NodeFaultRates {
        gpu_fails_every_ms: 1_000,
        gpu_repair_ms: 1_000,
        ..NodeFaultRates::default()
    };
    config.faults.by_node.insert("n1".into(), faults);
    let broken = run_sim(&config, &mut StrictFifo).unwrap().warnings.failures;
    assert!(
        (720..880).contains(&broken.len()),
        "each of 16 every 2 s for 100 s: {}",
        broken.len()
    );
}

#[test]
fn colocated_jobs_slow_each_other_while_they_overlap() {
    let jobs: Vec<TraceJob> = vec![job("a", 0, 500, 100), job("b", 40, 500, 100)];
    let mut config = sim_config(cluster(&[1]), jobs);
    let half = ColocationSpeeds {
        default: 0.5,
        ..ColocationSpeeds::default()
    };
    config.faults.interference = GpuInterference {
        other_gpus: half.clone(),
        ..GpuInterference::default()
    };
    let together = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(
        times(&together),
        [(Some(0), Some(160)), (Some(40), Some(200))]
    );
    let pair = ("a".to_owned(), "b".to_owned());
    let mut uneven = half;
    uneven.by_pair.insert(pair, 0.25);
    let interference = &mut config.faults.interference;
    interference
        .by_gpu
        .insert("h100".to_owned(), uneven.clone());
    let elsewhere = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(elsewhere, together, "these are no h100");
    let interference = &mut config.faults.interference;
    interference.by_gpu.insert("a100".to_owned(), uneven);
    let uneven = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(
        times(&uneven),
        [(Some(0), Some(240 + 10)), (Some(40), Some(240))],
        "a does 40, then 50 beside b, then 10 alone"
    );
}

#[test]
fn straggler_slows_its_attempt() {
    let mut config = sim_config(cluster(&[1]), vec![job("a", 0, 1_000, 100)]);
    config.faults.stragglers = StragglerConfig {
        per_mille: 1_000,
        speed_per_mille: 250,
    };
    let outcome = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(outcome.jobs[0].end_ms, Some(400));
}

#[test]
fn run_with_only_unschedulable_jobs_ends_despite_node_churn() {
    let mut config = sim_config(cluster(&[1]), vec![job("large", 0, 9_000, 10)]);
    config.faults.default = NodeFaultRates {
        fails_every_ms: 50,
        repair_ms: 50,
        ..NodeFaultRates::default()
    };
    let outcome = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(outcome.unfinished, 1);
}
