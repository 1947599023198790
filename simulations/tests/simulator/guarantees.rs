//! Tests the scheduling guarantees over whole runs, and that their checkers detect violations.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_planner::policy::{Policy, Proposal};
use berth_planner::{ClusterSnapshot, PlanLimits, decide};
use berth_types::cluster_version::GUARANTEES_SINCE;
use berth_world::{guarantees, workload_sim};
use rand_chacha::ChaCha8Rng;

use crate::run::{CLUSTER, EVICTION_JOBS, job_metric, report};
use crate::support::{CSV_HEADER, open_workload, write};

fn eight_gpus() -> String {
    CLUSTER.replace("gpus_per_node = 1", "gpus_per_node = 8")
}

#[test]
fn preemption_loses_no_work_for_any_checkpoint_behaviour() {
    for policy in ["learned", "srtf:preempt=yes", "las:queues=600"] {
        // Job 0 needs 20,000 s. It may be preempted only if it saves checkpoints and can be requeued.
        for (behaviour, restarts) in [
            ("--own-schedule 100", 1.0),
            ("--no-requeue 100", 0.0),
            ("--checkpoint-every never", 0.0),
        ] {
            let options = format!("--policy {policy} --per-job jobs.out {behaviour}");
            let run = report(CLUSTER, EVICTION_JOBS, &options);
            assert_eq!(job_metric(&run, 0, "lost_gpu_s"), 0.0, "{options}");
            assert_eq!(job_metric(&run, 0, "restarts"), restarts, "{options}");
            assert!(job_metric(&run, 0, "end_s") >= 20_000.0, "{options}");
        }
    }
}

#[test]
fn earlier_job_wait_is_bounded_regardless_of_later_sweep_size() {
    for policy in ["learned", "sjf"] {
        for size in [100, 1_000] {
            // One job fills the node for 300 s. A long job queues behind it, followed by a sweep of shorter ones.
            let mut jobs =
                "0,0,u,before,8,300,completed,300\n1,5,u,long,2,90000,completed,90000\n".to_owned();
            for id in 2..size {
                // Run times are scattered between 900 and 1,500 s.
                let run_s = 900 + id * 37 % 600;
                jobs += &format!("{id},20,u,sweep,1,{run_s},completed,1000\n");
            }
            let options = format!("--policy {policy} --per-job jobs.out --checkpoint-every never");
            let run = report(&eight_gpus(), &jobs, &options);

            // The long job may be overtaken for two hours. After that, it waits only for jobs that are already running.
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
#[derive(Default)]
struct ViolationProbe {
    violations: BTreeSet<String>,
}

impl Policy for ViolationProbe {
    fn name(&self) -> &str {
        "fifo"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut unguarded = view.clone();
        // The planner enforces no guarantees at older cluster versions.
        unguarded.state.cluster_version = GUARANTEES_SINCE - 1;
        let by_name = |name| berth_baselines::by_name(name).expect("the policy exists");
        for name in ["fifo:backfill=greedy", "sjf", "srtf:preempt=yes"] {
            let plan = decide(&mut *by_name(name), &unguarded, &PlanLimits::default());
            if let Err(violation) = guarantees::check(view, &plan)
                && let Some(code) = violation.split(':').next()
            {
                self.violations.insert(code.to_owned());
            }
        }
        by_name("fifo").propose(view, rng)
    }
}

#[test]
fn checkers_detect_each_violated_guarantee() {
    const URGENT_GANG: usize = 10;
    // An overloaded node, with an urgent gang that small jobs can overtake, a second user who arrives late, and
    // estimates for only half of the jobs.
    let mut jobs = CSV_HEADER.to_owned();
    for id in 0..90usize {
        let submit_s = id * 50;
        let user = id / 70;
        let gpus = if id == URGENT_GANG { 8 } else { 1 };
        let run_s = 600 + id * 371 % 900;
        let expected_s = if id.is_multiple_of(2) { run_s } else { 0 };
        jobs += &format!("{id},{submit_s},u{user},f,{gpus},{run_s},completed,{expected_s}\n");
    }
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), "c.toml", &eight_gpus());
    write(folder.path(), "jobs.csv", &jobs);
    let mut setting = open_workload(folder.path(), "fifo").config;
    let gang = &mut Arc::make_mut(&mut setting.trace).jobs[URGENT_GANG];
    Arc::make_mut(&mut gang.spec).priority = 1;
    setting.guarantees = workload_sim::GuaranteeMode::Checked;

    let mut policy = ViolationProbe::default();
    workload_sim::run(&setting, &mut policy, &mut workload_sim::ignore_progress).unwrap();
    assert_eq!(
        Vec::from_iter(policy.violations),
        ["BACKFILL", "DELAY", "FAIR_SHARE", "PREEMPTION"]
    );
}
