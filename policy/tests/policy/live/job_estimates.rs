//! What a leader makes of jobs' reports, and what `flow` makes of that.

use berth_baselines::by_name;
use berth_planner::estimate::Configuration;

use super::master::{Master, gang};

fn under(policy: &str, nodes: &[u16]) -> Master {
    Master::new(by_name(policy).expect("it is listed"), nodes)
}

#[test]
fn a_job_that_reports_is_known_as_in_the_twin() {
    let mut master = under("fifo", &[2, 2]);
    let job = master.submit(gang("bert-1", 2, 2));
    master.run(40_000);
    // Something that waits makes the leader look.
    master.submit(gang("other", 4, 4));
    master.run(1_000);
    let view = master.view.take().expect("a round");
    let insight = view.insights.get(&job).expect("it reports");
    let speed = insight.speed.as_ref().expect("it was measured");
    let on = |nodes, workers| Configuration {
        gpu_model: "a100",
        nodes,
        workers,
    };
    // 256 samples at 1 ms each and 10 ms to synchronise.
    let true_speed = 512.0 / 0.266;
    let goodput = speed.goodput(&on(1, 2)).expect("it ran so");
    assert!((goodput / true_speed - 1.0).abs() < 0.05, "{goodput}");
    assert!(speed.goodput(&on(1, 1)) < Some(goodput));
    assert!(speed.goodput(&on(2, 4)) > Some(goodput));
    assert!(!insight.starting);
    let record = insight.record.as_ref().expect("it reports");
    assert!((record.done / true_speed / 41.0 - 1.0).abs() < 0.05);
    assert_eq!(view.insights.len(), 1, "who waits has shown nothing");
}

#[test]
fn flow_gives_a_job_that_reports_the_gpus_that_help_it() {
    // A job that may not be resized starts at its largest size. What the policy cannot judge is left to loans.
    for (reports, borrow, first, expected) in
        [(true, true, 1, 4), (true, false, 4, 4), (false, true, 1, 4)]
    {
        let mut master = under("flow", &[4]);
        master.reports = reports;
        let mut spec = gang("bert-1", 1, 4);
        spec.borrow = Some(borrow);
        let job = master.submit(spec);
        master.run(5_000);
        assert_eq!(master.workers(job), first, "nobody knows it yet");
        master.run(180_000);
        assert_eq!(master.workers(job), expected, "reports: {reports}");
    }
}

#[test]
fn jobs_of_other_shapes_get_room_beside_elastic_ones() {
    for (policy, wait_ms) in [("flow", 130_000), ("learned", 1_200_000)] {
        let mut master = under(policy, &[4, 4]);
        let elastic = master.submit(gang("bert-1", 1, 8));
        master.run(300_000);
        assert_eq!(master.workers(elastic), 8, "{policy}: it is alone");
        let [mut notebook, mut wide, mut labelled] = [(); 3].map(|()| gang("other", 1, 1));
        notebook.groups[0].resources.milligpu = 500;
        wide.groups[0].resources.milligpu = 2_000;
        labelled.groups[0].node_labels = [("disk".into(), "nvme".into())].into();
        for other in [notebook, wide, labelled] {
            let other = master.submit(other);
            master.run(wait_ms);
            assert_eq!(master.workers(other), 1, "{policy}");
        }
        assert!(master.workers(elastic) > 0, "{policy}");
    }
}

#[test]
fn nobody_gets_gpus_that_there_are_no_cpus_for() {
    for policy in ["flow", "learned"] {
        let mut master = under(policy, &[4, 4]);
        let mut greedy = gang("bert-1", 1, 8);
        // Two of them fill a node's 64.
        greedy.groups[0].resources.millicpu = 24_000;
        let first = master.submit(greedy.clone());
        master.run(300_000);
        assert_eq!(master.workers(first), 4, "{policy}: two on each node");
        let modest = master.submit(gang("gpt", 1, 1));
        greedy.priority = 1;
        let second = master.submit(greedy);
        master.run(1_200_000);
        for job in [first, second, modest] {
            assert!(master.workers(job) > 0, "{policy}: {job:?}");
        }
    }
}

#[test]
fn as_many_jobs_run_as_there_are_cpus_for() {
    for policy in ["flow", "learned"] {
        let mut master = under(policy, &[4]);
        let mut spec = gang("eval", 1, 1);
        // A little more than a GPU's share of the node's 64.
        spec.groups[0].resources.millicpu = 17_000;
        let jobs = [(); 4].map(|()| master.submit(spec.clone()));
        master.run(130_000);
        let running = jobs.map(|job| master.workers(job)).iter().sum::<usize>();
        assert_eq!(running, 3, "{policy}");
    }
}

mod full_size {
    use super::*;

    #[test]
    fn work_that_nobody_saved_is_not_thrown_away_for_shorter_jobs() {
        for policy in ["flow", "learned"] {
            for saves in [true, false] {
                let mut master = under(policy, &[4]);
                master.saves = saves;
                let long = master.submit(gang("gpt", 4, 4));
                master.run(3_600_000);
                let mut short = gang("eval", 1, 1);
                short.expected_ms = 300_000;
                master.submit(short);
                master.run(1_200_000);
                let expected = if saves { 0 } else { 4 };
                assert_eq!(master.workers(long), expected, "{policy}, saves: {saves}");
            }
        }
    }
}
