//! Tests that durations are predicted from finished jobs, without access to true durations.

use std::sync::Arc;

use berth_baselines::by_name;
use berth_types::{GpuInfo, GroupSpec, JobSpec, MILLI, NodeSpec, WorkerResources};
use berth_world::workload_sim::{
    JobTruth, RecordedEnd, RecordedRun, RuntimeVisibility, SimCluster, SimOutcome, SimSettings,
    TraceJob, WorkloadTrace, run,
};

fn cluster() -> SimCluster {
    SimCluster {
        name: "one GPU".into(),
        nodes: vec![NodeSpec {
            name: "n0".into(),
            millicpu: 64_000,
            mem_bytes: 256 << 30,
            gpus: vec![GpuInfo {
                uuid: "GPU-0".into(),
                model: "a100".into(),
                mem_bytes: 40 << 30,
                nvlink_group: 0,
                numa: 0,
            }],
            ..NodeSpec::default()
        }],
        ..SimCluster::default()
    }
}

fn job(key: &str, submit_ms: u64, run_ms: u64) -> TraceJob {
    let group = GroupSpec {
        name: "w".into(),
        command: vec!["train".into()],
        min_workers: 1,
        max_workers: 1,
        gang: true,
        resources: WorkerResources {
            milligpu: MILLI,
            ..WorkerResources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    TraceJob {
        key: key.into(),
        submit_ms,
        spec: Arc::new(JobSpec {
            name: key.into(),
            user: "u".into(),
            groups: vec![group],
            ..JobSpec::default()
        }),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        }),
    }
}

/// One job of each family finishes before two long and two short ones arrive.
fn trace() -> WorkloadTrace {
    WorkloadTrace {
        name: "families".into(),
        jobs: vec![
            job("long-0", 0, 20_000),
            job("short-0", 1, 1_000),
            job("long-1", 100_000, 20_000),
            job("long-2", 100_001, 20_000),
            job("short-1", 100_002, 1_000),
            job("short-2", 100_003, 1_000),
        ],
    }
}

fn run_policy(policy: &str, foresight: RuntimeVisibility) -> SimOutcome {
    let mut setting = SimSettings::new(Arc::new(cluster()), Arc::new(trace()));
    setting.checks = true;
    setting.runtime_visibility = foresight;
    let mut policy = by_name(policy).expect("it is a policy");
    run(
        &setting,
        &mut *policy,
        &mut berth_world::workload_sim::ignore_progress,
    )
    .expect("it runs")
}

fn completion_order(outcome: &SimOutcome) -> Vec<&str> {
    let mut jobs: Vec<_> = outcome.jobs.iter().collect();
    jobs.sort_by_key(|job| job.end_ms);
    jobs.into_iter().map(|job| job.key.as_str()).collect()
}

#[test]
fn family_history_predicts_short_jobs() {
    let by_arrival = [
        "long-0", "short-0", "long-1", "long-2", "short-1", "short-2",
    ];
    let short_first = [
        "long-0", "short-0", "long-1", "short-1", "short-2", "long-2",
    ];
    let evicting = [
        "long-0", "short-0", "short-1", "short-2", "long-1", "long-2",
    ];
    for (policy, expected) in [
        ("sjf", by_arrival),
        ("srtf", by_arrival),
        ("sjf:durations=predicted", short_first),
        ("srtf:durations=predicted", short_first),
        ("srtf:preempt=yes", by_arrival),
        ("srtf:preempt=yes,durations=predicted", evicting),
    ] {
        assert_eq!(
            completion_order(&run_policy(policy, RuntimeVisibility::Unknown)),
            expected,
            "{policy}"
        );
    }
}

#[test]
fn predictions_ignore_true_durations() {
    for policy in [
        "sjf:durations=predicted",
        "srtf:preempt=yes,durations=predicted",
    ] {
        let blind = run_policy(policy, RuntimeVisibility::Unknown);
        assert_eq!(
            blind.hash,
            run_policy(policy, RuntimeVisibility::Oracle).hash,
            "{policy}"
        );
    }
    let srtf_hash = |foresight| run_policy("srtf:preempt=yes", foresight).hash;
    assert_ne!(
        srtf_hash(RuntimeVisibility::Unknown),
        srtf_hash(RuntimeVisibility::Oracle)
    );
}
