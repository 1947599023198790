//! An agent reconnects while the log and its node disagree: nothing runs twice, shares a GPU, or is awaited for ever.

use std::collections::VecDeque;

use berth_agent_protocol::TaskEvent;
use berth_api::Request;
use berth_types::{CheckpointRecord, Epoch, JobId, JobState, NodeSpec};

use crate::cluster::{Cluster, exit, gang, key, node, running};
use crate::scripted_agents::{launched, run_with_heartbeats, send};

fn one_gpu(name: &str) -> NodeSpec {
    let mut spec = node(name);
    spec.gpus.truncate(1);
    spec
}

fn cancel(job: JobId) -> Request {
    Request::Cancel {
        job,
        user: "ada".into(),
    }
}

/// Rank 0 was launched on n1 in session 1, and rank 1 on n2 in session 2.
fn gang_on_two_nodes(milligpu: u32) -> (Cluster, JobId) {
    let mut cluster = Cluster::new(1);
    cluster.connect_as(1, one_gpu("n1"), 7, Vec::new());
    cluster.connect_as(2, one_gpu("n2"), 7, Vec::new());
    let mut spec = gang(2);
    spec.groups[0].resources.milligpu = milligpu;
    let job = cluster.submit(cluster.leader(), spec);
    assert_eq!(launched(&mut cluster, 1), [key(job, 1, 0)]);
    assert_eq!(launched(&mut cluster, 2), [key(job, 1, 1)]);
    (cluster, job)
}

#[test]
fn a_rebooted_node_does_not_launch_its_task_again_in_the_same_attempt() {
    for start_was_reported in [false, true] {
        let mut cluster = Cluster::new(1);
        cluster.connect(1, "n1", 7, Vec::new());
        let job = cluster.submit(cluster.leader(), gang(1));
        assert_eq!(launched(&mut cluster, 1), [key(job, 1, 0)]);
        if start_was_reported {
            cluster.report(1, key(job, 1, 0), running());
        }
        cluster.connect(2, "n1", 8, Vec::new());
        run_with_heartbeats(&mut cluster, &[2], 3_000);
        assert_eq!(launched(&mut cluster, 2), [key(job, 2, 0)]);
    }
}

#[test]
fn a_stopping_attempt_does_not_wait_for_a_launch_that_was_lost_with_the_leader() {
    let mut cluster = Cluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    let job = cluster.submit(cluster.leader(), gang(1));
    cluster.replicas.remove(&cluster.leader());
    cluster.run(2_000);
    cluster.must(cancel(job));
    assert_eq!(cluster.job(job).state, JobState::Stopping);
    cluster.connect(2, "n1", 7, Vec::new());
    assert_eq!(launched(&mut cluster, 2), []);
    assert!(cluster.state().job(job).is_none(), "the job still stops");
}

#[test]
fn a_rank_that_is_launched_late_does_not_resume_from_its_own_attempt() {
    let (mut cluster, job) = gang_on_two_nodes(1_000);
    cluster.report(1, key(job, 1, 0), running());
    let record = CheckpointRecord {
        epoch: Epoch(1),
        step: 10,
        path: "/saved/step-10".into(),
        bytes: 1,
        manifest_sha256: "00".into(),
        save_ms: 1,
    };
    let saved = TaskEvent::CheckpointVerified {
        job,
        record,
        trains_on: false,
    };
    send(&mut cluster, 1, vec![saved]);
    assert_eq!(cluster.state().jobs[&job].checkpoints.len(), 1);
    cluster.connect_as(3, one_gpu("n2"), 7, Vec::new());
    let launches = cluster.told(3).into_iter().flat_map(|d| d.launch);
    let checkpoints = Vec::from_iter(launches.map(|task| (task.key, task.resume_from.len())));
    assert_eq!(checkpoints, [(key(job, 1, 1), 0)]);
}

/// Lost n1 returns with its task while the entry that gives the task up waits for the leader's disk.
fn assert_gpu_is_vacated_first(milligpu: u32, give_up: impl FnOnce(&mut Cluster, JobId)) {
    let (mut cluster, job) = gang_on_two_nodes(milligpu);
    let old_task = key(job, 1, 0);
    cluster.report(1, old_task, running());
    cluster.report(2, key(job, 1, 1), running());
    run_with_heartbeats(&mut cluster, &[2], 6_000);
    assert_eq!(cluster.job(job).state, JobState::Fencing);

    cluster.hung = Some((cluster.leader(), VecDeque::new()));
    give_up(&mut cluster, job);
    cluster.connect_as(3, one_gpu("n1"), 7, vec![(old_task, running())]);
    cluster.unhang();
    cluster.submit(cluster.leader(), gang(1));
    assert_eq!(launched(&mut cluster, 3), []);
    assert!(
        cluster.closed.contains_key(&3),
        "no new inventory is asked for"
    );

    cluster.connect_as(4, one_gpu("n1"), 7, vec![(old_task, running())]);
    run_with_heartbeats(&mut cluster, &[2, 4], 2_000);
    let mut stops = cluster.directives[&4].iter().flat_map(|d| &d.stop);
    assert!(stops.any(|stop| (stop.job, stop.through) == (job, Epoch(1))));
    assert_eq!(launched(&mut cluster, 4), [], "the old task has the GPU");
    cluster.report(4, old_task, exit(143));
    assert_eq!(launched(&mut cluster, 4).len(), 1);
}

#[test]
fn nothing_starts_on_the_gpu_of_a_task_that_was_cancelled_as_its_node_returned() {
    for milligpu in [1_000, 600] {
        assert_gpu_is_vacated_first(milligpu, |cluster, job| {
            cluster.call(cluster.leader(), cancel(job));
        });
    }
}

#[test]
fn nothing_starts_on_the_gpu_of_a_task_whose_peer_failed_as_its_node_returned() {
    assert_gpu_is_vacated_first(1_000, |cluster, job| {
        cluster.report(2, key(job, 1, 1), exit(1));
    });
}
