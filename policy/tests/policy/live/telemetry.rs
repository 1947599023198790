//! Tests of how the learned policy reacts to thermally throttled GPUs.
//!
//! `hot_gpus` holds `(node, GPU index)`, with nodes numbered from 1. A hot GPU runs at 40 % of its clock.

use berth_api::{Request, Response};
use berth_types::{NodeId, PolicyMode};

use super::master::{TestMaster, gang};
use super::rollout::{guarded_master, set_mode};

/// A master with the learned policy in live mode. `nodes` holds each node's GPU count.
fn live_master(nodes: &[u16]) -> TestMaster {
    let mut master = guarded_master(nodes);
    set_mode(&mut master, PolicyMode::Live);
    master
}

#[test]
fn jobs_start_and_grow_when_all_gpus_are_throttled() {
    let mut master = live_master(&[4, 4]);
    let gpus = |node| (0..4).map(move |gpu| (node, gpu));
    master.hot_gpus = [1, 2].into_iter().flat_map(gpus).collect();
    master.advance(5_000);
    let job = master.submit(gang("bert", 1, 4));
    master.advance(5_000);
    assert_eq!(master.workers(job), 1, "the job has not been measured yet");
    master.advance(300_000);
    assert_eq!(master.workers(job), 4);
}

#[test]
fn job_leaves_a_throttled_gpu_with_an_explanation() {
    for is_hot in [true, false] {
        let mut master = live_master(&[4, 4]);
        let job = master.submit(gang("bert", 1, 4));
        let nodes = |master: &TestMaster| -> Vec<NodeId> {
            let record = &master.replica.state().jobs[&job];
            let tasks = record.attempt.iter().flat_map(|attempt| &attempt.tasks);
            tasks.map(|task| task.placement.node).collect()
        };
        master.advance(300_000);
        let before = nodes(&master);
        assert_eq!(before, [before[0]; 4], "the job has grown to fill a node");

        if is_hot {
            let NodeId(node) = before[0];
            master.hot_gpus = vec![(node.into(), 2)];
        }
        master.advance(130_000);
        let after = nodes(&master);
        assert_eq!(after, [after[0]; 4]);
        assert_eq!(after != before, is_hot, "{before:?}, {after:?}");
        let Response::PolicyExplained(explanation) = master.call(Request::ExplainPolicy { job })
        else {
            panic!("the policy has no decision for the job");
        };
        let expected = "restarts with 4 workers; thermal throttling limits it to 40 % of its speed";
        let decision = &explanation.learned;
        assert_eq!(decision == expected, is_hot, "{decision}");
    }
}

#[test]
fn job_gets_a_hot_gpu_if_it_needs_the_whole_node() {
    let mut master = live_master(&[4]);
    let first = master.submit(gang("bert", 1, 2));
    master.hot_gpus = vec![(1, 3)];
    master.advance(130_000);
    let job = master.submit(gang("bert", 4, 4));
    master.advance(5_000);
    assert_eq!(master.workers(job), 0, "the first job still holds GPUs");
    let user = "ann".into();
    master.call(Request::Cancel { job: first, user });
    master.advance(5_000);
    assert_eq!(master.workers(job), 4);
}

#[test]
fn job_of_unknown_speed_is_not_stopped_for_a_hot_gpu() {
    // Run without the guard, which would mask a wrong decision.
    let mut master = TestMaster::new(crate::policy("flow"), &[4]);
    master.reports_progress = false;
    let job = master.submit(gang("bert", 4, 4));
    master.advance(5_000);
    master.submit(gang("waits", 1, 1));
    master.hot_gpus = vec![(1, 0)];
    master.advance(300_000);
    assert_eq!(master.workers(job), 4);
}
