//! Tests of the estimates that a leader derives from jobs' reports, and of how `flow` and `learned` size jobs by them.

use berth_planner::estimate::WorkerConfiguration;

use super::master::{TestMaster, gang};

fn master_with(policy: &str, gpus_per_node: &[u16]) -> TestMaster {
    TestMaster::new(crate::policy(policy), gpus_per_node)
}

#[test]
fn estimate_matches_the_speed_that_a_job_reports() {
    let mut master = master_with("fifo", &[2, 2]);
    let job = master.submit(gang("bert-1", 2, 2));
    master.advance(40_000);
    // A pending job triggers a scheduling round.
    master.submit(gang("other", 4, 4));
    master.advance(1_000);

    let snapshot = master.last_snapshot.take().expect("a round has run");
    let estimate = snapshot
        .estimates
        .get(&job)
        .expect("the job has an estimate");
    let speed = estimate.speed.as_ref().expect("the speed was measured");
    let configuration = |nodes, workers| WorkerConfiguration {
        gpu_model: "a100",
        nodes,
        workers,
    };
    // In each step, both workers process 256 samples at 1 ms each, and then synchronise for 10 ms.
    let true_speed = 512.0 / 0.266;
    let goodput = speed.goodput(&configuration(1, 2)).unwrap();
    assert!((goodput / true_speed - 1.0).abs() < 0.05, "{goodput}");
    let smaller = speed.goodput(&configuration(1, 1));
    assert!(smaller.is_none_or(|smaller| smaller < goodput));
    assert!(speed.goodput(&configuration(2, 4)).unwrap() > goodput);
    assert!(!estimate.is_starting);
    let history = estimate.history.as_ref().expect("progress was reported");
    let elapsed_s = 41.0;
    assert!((history.progress / true_speed / elapsed_s - 1.0).abs() < 0.05);
    assert_eq!(snapshot.estimates.len(), 1, "a pending job has no estimate");
}

#[test]
fn flow_gives_a_lone_job_its_largest_size() {
    struct Case {
        reports: bool,
        borrow: bool,
        initial_workers: usize,
    }
    // A job that may not be resized starts at its largest size. A job without reports grows by borrowing.
    let cases = [
        Case {
            reports: true,
            borrow: true,
            initial_workers: 1,
        },
        Case {
            reports: true,
            borrow: false,
            initial_workers: 4,
        },
        Case {
            reports: false,
            borrow: true,
            initial_workers: 1,
        },
    ];
    for case in cases {
        let mut master = master_with("flow", &[4]);
        master.reports_progress = case.reports;
        let mut spec = gang("bert-1", 1, 4);
        spec.borrow = Some(case.borrow);
        let job = master.submit(spec);
        master.advance(5_000);
        assert_eq!(
            master.workers(job),
            case.initial_workers,
            "before any measurement"
        );
        master.advance(180_000);
        assert_eq!(master.workers(job), 4, "reports: {}", case.reports);
    }
}

#[test]
fn elastic_job_shrinks_for_jobs_of_other_shapes() {
    for (policy, wait_ms) in [("flow", 130_000), ("learned", 1_200_000)] {
        let mut master = master_with(policy, &[4, 4]);
        let elastic = master.submit(gang("bert-1", 1, 8));
        master.advance(300_000);
        assert_eq!(master.workers(elastic), 8, "{policy}: no other jobs");
        let [mut notebook, mut wide, mut labelled] = [(); 3].map(|()| gang("other", 1, 1));
        notebook.groups[0].resources.milligpu = 500;
        wide.groups[0].resources.milligpu = 2_000;
        labelled.groups[0].node_labels = [("disk".into(), "nvme".into())].into();
        for spec in [notebook, wide, labelled] {
            let other = master.submit(spec);
            master.advance(wait_ms);
            assert_eq!(master.workers(other), 1, "{policy}");
        }
        assert!(master.workers(elastic) > 0, "{policy}");
    }
}

#[test]
fn gpu_allocation_is_limited_by_cpus() {
    for policy in ["flow", "learned"] {
        let mut master = master_with(policy, &[4, 4]);
        let mut cpu_heavy = gang("bert-1", 1, 8);
        // Only two such workers fit into a node's 64 CPUs.
        cpu_heavy.groups[0].resources.millicpu = 24_000;
        let first_job = master.submit(cpu_heavy.clone());
        master.advance(300_000);
        assert_eq!(master.workers(first_job), 4, "{policy}: two on each node");
        let modest = master.submit(gang("gpt", 1, 1));
        cpu_heavy.priority = 1;
        let second = master.submit(cpu_heavy);
        master.advance(1_200_000);
        for job in [first_job, second, modest] {
            assert!(master.workers(job) > 0, "{policy}: {job:?}");
        }
    }
}

#[test]
fn running_job_count_is_limited_by_cpus() {
    for policy in ["flow", "learned"] {
        let mut master = master_with(policy, &[4]);
        let mut spec = gang("eval", 1, 1);
        // A little more than a GPU's share of the node's 64 CPUs.
        spec.groups[0].resources.millicpu = 17_000;
        let jobs = [(); 4].map(|()| master.submit(spec.clone()));
        master.advance(130_000);
        let running = jobs.map(|job| master.workers(job)).iter().sum::<usize>();
        assert_eq!(running, 3, "{policy}");
    }
}

/// Slow tests, which `.config/nextest.toml` selects by this module's name.
mod full_size {
    use super::*;

    #[test]
    fn uncheckpointed_job_is_not_preempted_for_shorter_jobs() {
        for policy in ["flow", "learned"] {
            for checkpoints in [true, false] {
                let mut master = master_with(policy, &[4]);
                master.writes_checkpoints = checkpoints;
                let long = master.submit(gang("gpt", 4, 4));
                master.advance(3_600_000);
                let mut short = gang("eval", 1, 1);
                short.expected_ms = 300_000;
                master.submit(short);
                master.advance(1_200_000);
                let expected = if checkpoints { 0 } else { 4 };
                assert_eq!(
                    master.workers(long),
                    expected,
                    "{policy}, saves: {checkpoints}"
                );
            }
        }
    }
}
