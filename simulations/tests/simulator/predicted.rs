//! Tests that durations are predicted from finished jobs, without access to true durations.

use std::sync::Arc;

use berth_types::{GpuInfo, JobSpec, NodeSpec};
use berth_world::workload_sim::{
    JobTruth, RecordedEnd, RecordedRun, RuntimeVisibility, SimCluster, SimOutcome, SimSettings,
    TraceJob, WorkloadTrace,
};

use crate::support::{gpu_workers, simulate};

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
    TraceJob {
        key: key.into(),
        submit_ms,
        spec: Arc::new(JobSpec {
            name: key.into(),
            user: "u".into(),
            groups: vec![gpu_workers(1, 1)].into(),
            ..JobSpec::default()
        }),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        }),
    }
}

/// Jobs whose names differ only in their number form a family. One job of each family finishes before two long and two
/// short ones arrive.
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

fn run_policy(policy: &str, visibility: RuntimeVisibility) -> SimOutcome {
    let mut setting = SimSettings::new(Arc::new(cluster()), Arc::new(trace()));
    setting.checks = true;
    setting.runtime_visibility = visibility;
    simulate(&setting, policy)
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
    // `long-1` is already running when the short jobs arrive, so they overtake it only by evicting it.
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
        let outcome = run_policy(policy, RuntimeVisibility::Unknown);
        assert_eq!(completion_order(&outcome), expected, "{policy}");
    }
}

#[test]
fn predictions_ignore_true_durations() {
    let uses_oracle = |policy: &str| {
        let blind = run_policy(policy, RuntimeVisibility::Unknown);
        let informed = run_policy(policy, RuntimeVisibility::Oracle);
        blind.hash != informed.hash
    };
    assert!(!uses_oracle("sjf:durations=predicted"));
    assert!(!uses_oracle("srtf:preempt=yes,durations=predicted"));
    assert!(uses_oracle("srtf:preempt=yes"));
}
