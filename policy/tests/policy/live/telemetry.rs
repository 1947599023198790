//! What the learned policy makes of a GPU that gets too hot.

use berth_api::{Request, Response};
use berth_baselines::by_name;
use berth_policy::Guard;
use berth_types::{NodeId, PolicyChange, PolicyMode};

use super::master::{Master, gang};

/// Nodes of so many GPUs each, and the learned policy decides.
fn live(nodes: &[u16]) -> Master {
    let configured = by_name("fifo").expect("it is listed");
    let mut master = Master::new(Box::new(Guard::timeless(configured)), nodes);
    master.ask(Request::ChangePolicy {
        change: PolicyChange::Mode(PolicyMode::Live),
        reason: "a test".into(),
        user: "ann".into(),
    });
    master
}

#[test]
fn where_all_gpus_are_slow_jobs_start_and_grow_all_the_same() {
    let mut master = live(&[4, 4]);
    let gpus = |node| (0..4).map(move |gpu| (node, gpu));
    master.hot = [1, 2].into_iter().flat_map(gpus).collect();
    master.run(5_000);
    let job = master.submit(gang("bert", 1, 4));
    master.run(5_000);
    assert_eq!(master.workers(job), 1);
    master.run(300_000);
    assert_eq!(master.workers(job), 4);
}

#[test]
fn a_job_leaves_a_gpu_that_holds_it_up_and_that_is_told() {
    for is_hot in [true, false] {
        let mut master = live(&[4, 4]);
        let job = master.submit(gang("bert", 1, 4));
        let nodes = |master: &Master| -> Vec<NodeId> {
            let record = master.replica.state().job(job).expect("it runs");
            let tasks = record.attempt.iter().flat_map(|attempt| &attempt.tasks);
            tasks.map(|task| task.placement.node).collect()
        };
        master.run(300_000);
        let before = nodes(&master);
        assert_eq!(before, [before[0]; 4], "it was seen to scale");
        master.hot = is_hot
            .then_some((before[0].0.into(), 2))
            .into_iter()
            .collect();
        master.run(130_000);
        let after = nodes(&master);
        assert_eq!(after, [after[0]; 4]);
        assert_eq!(after != before, is_hot, "{before:?}, {after:?}");
        let Response::PolicyExplained(why) = master.ask(Request::ExplainPolicy { job }) else {
            panic!("it has decided about the job");
        };
        let says = "restarts with 4 workers; thermal throttling limits it to 40 % of its speed";
        assert_eq!(why.learned == says, is_hot, "{}", why.learned);
    }
}

#[test]
fn a_job_that_needs_a_node_with_a_hot_gpu_gets_it() {
    let mut master = live(&[4]);
    let first = master.submit(gang("bert", 1, 2));
    master.hot = vec![(1, 3)];
    master.run(130_000);
    let job = master.submit(gang("bert", 4, 4));
    master.run(5_000);
    assert_eq!(master.workers(job), 0, "the first holds some");
    let user = "ann".into();
    master.ask(Request::Cancel { job: first, user });
    master.run(5_000);
    assert_eq!(master.workers(job), 4);
}

#[test]
fn a_job_of_unknown_speed_is_not_stopped_for_a_hot_gpu() {
    // The guard would set such a decision right.
    let mut master = Master::new(by_name("flow").expect("it is listed"), &[4]);
    master.reports = false;
    let job = master.submit(gang("bert", 4, 4));
    master.run(5_000);
    master.submit(gang("waits", 1, 1));
    master.hot = vec![(1, 0)];
    master.run(300_000);
    assert_eq!(master.workers(job), 4);
}
