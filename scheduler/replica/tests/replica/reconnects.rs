//! Tests of agents that reconnect while the log and their node disagree. No task may run twice, share a GPU, or be
//! awaited for ever.

use std::collections::VecDeque;

use berth_types::{Epoch, JobId, JobState, NodeSpec};

use crate::cluster::{
    FIRST_BOOT, ReplicaCluster, SECOND_BOOT, cancel_request, checkpoint_verified, exit, gang, node,
    running, task_key, terminated,
};
use crate::scripted_agents::{run_with_heartbeats, send_events, take_launched};

fn one_gpu_node(name: &str) -> NodeSpec {
    let mut spec = node(name);
    spec.gpus.truncate(1);
    spec
}

/// Rank 0 was launched on n1 in session 1, and rank 1 on n2 in session 2.
fn gang_on_two_nodes(milligpu: u32) -> (ReplicaCluster, JobId) {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect_as(1, one_gpu_node("n1"), FIRST_BOOT, Vec::new());
    cluster.connect_as(2, one_gpu_node("n2"), FIRST_BOOT, Vec::new());
    let mut spec = gang(2);
    spec.groups[0].resources.milligpu = milligpu;
    let job = cluster.submit(spec);
    assert_eq!(take_launched(&mut cluster, 1), [task_key(job, 1, 0)]);
    assert_eq!(take_launched(&mut cluster, 2), [task_key(job, 1, 1)]);
    (cluster, job)
}

#[test]
fn rebooted_node_does_not_relaunch_task_in_same_attempt() {
    for start_was_reported in [false, true] {
        let mut cluster = ReplicaCluster::new(1);
        cluster.add_node(1);
        let job = cluster.submit(gang(1));
        assert_eq!(take_launched(&mut cluster, 1), [task_key(job, 1, 0)]);
        if start_was_reported {
            cluster.report(1, task_key(job, 1, 0), running());
        }
        cluster.connect(2, "n1", SECOND_BOOT, Vec::new());
        run_with_heartbeats(&mut cluster, &[2], 3_000);
        assert_eq!(take_launched(&mut cluster, 2), [task_key(job, 2, 0)]);
    }
}

#[test]
fn stopping_attempt_does_not_wait_for_launch_lost_with_leader() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.add_node(1);
    let job = cluster.submit(gang(1));
    cluster.replicas.remove(&cluster.leader());
    cluster.run(2_000);
    cluster.expect_done(cancel_request(job, "ada"));
    assert_eq!(cluster.job(job).state, JobState::Stopping);
    cluster.connect(2, "n1", FIRST_BOOT, Vec::new());
    assert_eq!(take_launched(&mut cluster, 2), []);
    assert!(cluster.state().job(job).is_none(), "the job should end");
}

#[test]
fn late_rank_does_not_resume_from_checkpoint_of_same_attempt() {
    let (mut cluster, job) = gang_on_two_nodes(1_000);
    cluster.report(1, task_key(job, 1, 0), running());
    send_events(&mut cluster, 1, vec![checkpoint_verified(job, 10)]);
    assert_eq!(cluster.state().jobs[&job].checkpoints.len(), 1);
    // Node n2 reconnects without its task, so rank 1 is launched again.
    cluster.connect_as(3, one_gpu_node("n2"), FIRST_BOOT, Vec::new());
    let launches = cluster.take_launches(3).into_iter();
    let checkpoints = Vec::from_iter(launches.map(|task| (task.key, task.resume_from.len())));
    assert_eq!(checkpoints, [(task_key(job, 1, 1), 0)]);
}

/// Asserts that nothing starts on an abandoned task's GPU until the task has stopped. The lost node n1 returns with its
/// task while the entry from `give_up`, which abandons the task, still waits for the leader's disk.
fn assert_gpu_is_vacated_first(milligpu: u32, give_up: impl FnOnce(&mut ReplicaCluster, JobId)) {
    let (mut cluster, job) = gang_on_two_nodes(milligpu);
    let old_task = task_key(job, 1, 0);
    cluster.report(1, old_task, running());
    cluster.report(2, task_key(job, 1, 1), running());
    run_with_heartbeats(&mut cluster, &[2], 6_000);
    assert_eq!(cluster.job(job).state, JobState::Fencing);

    cluster.hung_disk = Some((cluster.leader(), VecDeque::new()));
    give_up(&mut cluster, job);
    cluster.connect_as(
        3,
        one_gpu_node("n1"),
        FIRST_BOOT,
        vec![(old_task, running())],
    );
    cluster.resume_disk();
    // A job for each node, ahead of a gang that restarts.
    let mut urgent = gang(1);
    urgent.priority += 1;
    cluster.submit(urgent.clone());
    cluster.submit(urgent);
    assert_eq!(take_launched(&mut cluster, 3), []);
    // A pod needs no launch, so the node must not take placements either.
    let returned = cluster.state().node_named("n1").unwrap();
    assert!(returned.lost && returned.jobs.is_empty(), "{returned:?}");
    assert!(
        cluster.closed.contains_key(&3),
        "the session should be closed, to get a new inventory"
    );

    cluster.connect_as(
        4,
        one_gpu_node("n1"),
        FIRST_BOOT,
        vec![(old_task, running())],
    );
    run_with_heartbeats(&mut cluster, &[2, 4], 2_000);
    let mut stops = cluster.directives[&4]
        .iter()
        .flat_map(|directive| &directive.stop);
    assert!(stops.any(|stop| (stop.job, stop.through) == (job, Epoch(1))));
    assert_eq!(
        take_launched(&mut cluster, 4),
        [],
        "the old task has the GPU"
    );
    cluster.report(4, old_task, terminated());
    assert_eq!(take_launched(&mut cluster, 4).len(), 1);
}

#[test]
fn nothing_starts_on_the_gpu_of_a_task_that_was_cancelled_as_its_node_returned() {
    // The task has a whole GPU, or part of one.
    for milligpu in [1_000, 600] {
        assert_gpu_is_vacated_first(milligpu, |cluster, job| {
            cluster.send_request(cluster.leader(), cancel_request(job, "ada"));
        });
    }
}

#[test]
fn nothing_starts_on_the_gpu_of_a_task_whose_peer_failed_as_its_node_returned() {
    assert_gpu_is_vacated_first(1_000, |cluster, job| {
        cluster.report(2, task_key(job, 1, 1), exit(1));
    });
}
