//! Tests the scheduling guarantees over whole runs, and that their checkers detect violations.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_planner::policy::{Policy, Proposal};
use berth_planner::{ClusterSnapshot, PlanLimits, decide};
use berth_sim::cli::{Command, SimArgs};
use berth_sim::experiment::PreparedWorkload;
use berth_world::{guarantees, workload_sim};
use clap::Parser;
use rand_chacha::ChaCha8Rng;

use crate::run::{CLUSTER, EVICTION_JOBS, job_metric, report};

fn eight_gpus() -> String {
    CLUSTER.replace("gpus_per_node = 1", "gpus_per_node = 8")
}

#[test]
fn preemption_loses_no_work_for_any_checkpoint_behaviour() {
    for policy in ["learned", "srtf:preempt=yes", "las:queues=600"] {
        for (behaviour, restarts) in [
            ("--own-schedule 100", 1.0),
            ("--no-requeue 100", 0.0),
            ("--checkpoint-every never", 0.0),
        ] {
            let run = report(
                CLUSTER,
                EVICTION_JOBS,
                &format!("--policy {policy} --per-job jobs.out {behaviour}"),
            );
            assert_eq!(
                (
                    job_metric(&run, 0, "lost_gpu_s"),
                    job_metric(&run, 0, "restarts")
                ),
                (0.0, restarts),
                "{policy} {behaviour}"
            );
            assert!(
                job_metric(&run, 0, "end_s") >= 20_000.0,
                "{policy} {behaviour}"
            );
        }
    }
}

#[test]
fn earlier_job_wait_is_bounded_regardless_of_later_sweep_size() {
    for policy in ["learned", "sjf"] {
        for size in [100, 1_000] {
            let mut jobs =
                "0,0,u,before,8,300,completed,300\n1,5,u,long,2,90000,completed,90000\n".to_owned();
            jobs.extend(
                (2..size).map(|id| {
                    format!("{id},20,u,sweep,1,{},completed,1000\n", 900 + id * 37 % 600)
                }),
            );
            let run = report(
                &eight_gpus(),
                &jobs,
                &format!("--policy {policy} --per-job jobs.out --checkpoint-every never"),
            );
            let fifo_start_s = 300.0;
            let max_delay_s = 7_200.0;
            let longest_s = 1_500.0;
            assert!(
                job_metric(&run, 1, "queue_s") <= fifo_start_s + max_delay_s + longest_s,
                "{policy}, {size} jobs"
            );
        }
    }
}

/// Schedules like `fifo`. In each round it also plans with aggressive policies and the guarantees off, and records what
/// the checkers find.
struct ViolationProbe {
    violations: BTreeSet<String>,
}

impl Policy for ViolationProbe {
    fn name(&self) -> &str {
        "fifo"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut unguarded = view.clone();
        unguarded.state.cluster_version = berth_types::job_rules::GUARANTEES_SINCE - 1;
        let by_name = |name| berth_baselines::by_name(name).expect("a policy");
        for name in ["fifo:backfill=greedy", "sjf", "srtf:preempt=yes"] {
            let plan = decide(&mut *by_name(name), &unguarded, &PlanLimits::default());
            if let Err(violation) = guarantees::check(view, &plan) {
                self.violations
                    .extend(violation.split(':').next().map(str::to_owned));
            }
        }
        by_name("fifo").propose(view, rng)
    }
}

#[test]
fn checkers_detect_each_violated_guarantee() {
    let folder = tempfile::tempdir().unwrap();
    let [cluster, trace] =
        ["c.toml", "jobs.csv"].map(|name| folder.path().join(name).display().to_string());
    let mut jobs = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n".to_owned();
    jobs.extend((0..90).map(|id| {
        let gpus = if id == 10 { 8 } else { 1 };
        let run_s = 600 + id * 371 % 900;
        let expected_s = if id % 2 == 0 { run_s } else { 0 };
        format!(
            "{id},{},u{},f,{gpus},{run_s},completed,{expected_s}\n",
            id * 50,
            id / 70
        )
    }));
    std::fs::write(&cluster, eight_gpus()).unwrap();
    std::fs::write(&trace, jobs).unwrap();
    let Command::Run(options) = SimArgs::parse_from([
        "berth-sim",
        "run",
        "--policy",
        "fifo",
        "--trace",
        &trace,
        "--cluster",
        &cluster,
    ])
    .command
    else {
        panic!("it runs")
    };
    let mut setting = PreparedWorkload::open(&options.workload, "fifo")
        .unwrap()
        .config;
    Arc::make_mut(&mut Arc::make_mut(&mut setting.trace).jobs[10].spec).priority = 1;
    setting.guarantees = workload_sim::GuaranteeMode::Checked;
    let mut policy = ViolationProbe {
        violations: BTreeSet::new(),
    };
    workload_sim::run(&setting, &mut policy, &mut workload_sim::ignore_progress).unwrap();
    assert_eq!(
        Vec::from_iter(policy.violations),
        ["BACKFILL", "DELAY", "FAIR_SHARE", "PREEMPTION"]
    );
}
