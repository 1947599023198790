//! The effects of node and GPU failures, boot delays, degraded GPUs, interference and stragglers.

use berth_types::{LostNodePolicy, TimeClass};
use berth_world::workload_sim::{
    ColocationSpeeds, GpuInterference, JobOverhead, NodeFaultRates, SimSettings, StragglerConfig,
};

use super::fixtures::{cluster, job, run_fifo, sim_config, times, with_spec, with_workers};

/// One job, a node that fails about every second, and a second node that never fails.
fn flaky_node_config(run_ms: u64, rule: LostNodePolicy, overhead: JobOverhead) -> SimSettings {
    let trace_job = with_spec(job("a", 0, 1_000, run_ms), |spec| {
        spec.restart.on_lost_node = rule;
    });
    let mut config = sim_config(cluster(&[1, 2]), vec![trace_job]);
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
        let outcome = run_fifo(&flaky_node_config(20_000, rule, overhead));
        let job = &outcome.jobs[0];
        // The ledger counts milli-GPU milliseconds, and the job has 1,000 milli-GPUs.
        let lost_ms = job.ledger[TimeClass::Rework] / 1_000;
        let restarts = u64::from(job.restarts);
        assert!(restarts > 0, "{rule:?}");
        // Each restart loses less than one checkpoint interval.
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
    let outcome = run_fifo(&config);
    let job = &outcome.jobs[0];
    assert_eq!(job.ledger[TimeClass::Rework], 0);
    assert_eq!(job.ledger[TimeClass::Productive], 1_000 * 20_000);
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
    let outcome = run_fifo(&config);
    // Both jobs run on n1, one after the other, before n0 is up.
    assert_eq!(
        times(&outcome),
        [(Some(500), Some(510)), (Some(510), Some(520))]
    );
    let nodes: Vec<usize> = outcome.timeline.iter().map(|span| span.node).collect();
    assert_eq!(nodes, [1, 1], "indices follow the cluster, not boot order");
}

#[test]
fn degraded_gpu_slows_whole_gang_until_it_recovers() {
    let gang = with_workers(job("gang", 0, 1_000, 10_000), 2);
    let mut config = sim_config(cluster(&[1, 1]), vec![gang]);
    let faults = NodeFaultRates {
        degrades_every_ms: 1_000,
        degraded_ms: 1_000,
        degraded_per_mille: 500,
        ..NodeFaultRates::default()
    };
    config.faults.by_node.insert("n1".into(), faults);
    let outcome = run_fifo(&config);
    let end_ms = outcome.jobs[0].end_ms.unwrap();
    // Half speed for half of the time averages 75%, so about 13,300 ms are expected.
    assert!(
        (11_000..19_000).contains(&end_ms),
        "the gang should be slowed for part of its run: {end_ms} ms"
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
    let failures = run_fifo(&config).warnings.failures.len();
    // Each of the 16 GPUs fails about every 2 s, for 100 s.
    assert!((720..880).contains(&failures), "{failures} failures");
}

#[test]
fn colocated_jobs_slow_each_other_while_they_overlap() {
    let jobs = vec![job("a", 0, 500, 100), job("b", 40, 500, 100)];
    let mut config = sim_config(cluster(&[1]), jobs);
    let half = ColocationSpeeds {
        default: 0.5,
        ..ColocationSpeeds::default()
    };
    config.faults.interference = GpuInterference {
        other_gpus: half.clone(),
        ..GpuInterference::default()
    };
    let together = run_fifo(&config);
    // Each job does 40 ms of work alone. Its other 60 ms take 120 ms at half speed.
    assert_eq!(
        times(&together),
        [(Some(0), Some(160)), (Some(40), Some(200))]
    );

    // Speeds for one pair of jobs apply only on the GPU model that they are given for.
    let pair = ("a".to_owned(), "b".to_owned());
    let mut uneven = half;
    uneven.by_pair.insert(pair, 0.25);
    let by_gpu = &mut config.faults.interference.by_gpu;
    by_gpu.insert("h100".to_owned(), uneven.clone());
    assert_eq!(run_fifo(&config), together, "the cluster has no h100");

    let by_gpu = &mut config.faults.interference.by_gpu;
    by_gpu.insert("a100".to_owned(), uneven);
    assert_eq!(
        times(&run_fifo(&config)),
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
    assert_eq!(run_fifo(&config).jobs[0].end_ms, Some(400));
}

#[test]
fn run_with_only_unschedulable_jobs_ends_despite_node_churn() {
    let mut config = sim_config(cluster(&[1]), vec![job("large", 0, 9_000, 10)]);
    config.faults.default = NodeFaultRates {
        fails_every_ms: 50,
        repair_ms: 50,
        ..NodeFaultRates::default()
    };
    assert_eq!(run_fifo(&config).unfinished, 1);
}
