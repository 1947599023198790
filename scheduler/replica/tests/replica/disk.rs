//! Tests of leadership while a master's disk hangs.

use std::collections::VecDeque;

use berth_api::Response;

use crate::cluster::{ReplicaCluster, gang};

#[test]
fn leader_with_hung_disk_hands_over_and_later_catches_up() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    let follower = cluster.follower();
    cluster.hung_disk = Some((leader, VecDeque::new()));
    let submit = cluster.submit_request(gang(1));
    let calls = [leader, follower].map(|master| cluster.send_request(master, submit.clone()));
    // The leader hands over once a flush has taken a second.
    cluster.run(1_700);
    assert_ne!(cluster.leader(), leader);
    let jobs = calls.map(|call| match cluster.replies.remove(&call) {
        Some(Response::Submitted { job, .. }) => job,
        other => panic!("{other:?}"),
    });
    assert_eq!(jobs[0], jobs[1], "both calls have the same submission key");
    assert!(cluster.replicas[&leader].disk_stalled_ms().is_some());

    cluster.resume_disk();
    cluster.run(500);
    let state = cluster.replicas[&leader].state();
    assert!(state.jobs.contains_key(&jobs[0]));
    assert_eq!(cluster.replicas[&leader].disk_stalled_ms(), None);
}

#[test]
fn single_master_resumes_when_its_disk_recovers() {
    let mut cluster = ReplicaCluster::new(1);
    let leader = cluster.leader();
    cluster.hung_disk = Some((leader, VecDeque::new()));
    let submit = cluster.submit_request(gang(1));
    let call = cluster.send_request(leader, submit.clone());
    // No other master can take over, so the call waits until its timeout of 8 s.
    cluster.run(3_000);
    assert!(!cluster.replies.contains_key(&call));
    cluster.run(6_000);
    match cluster.replies.remove(&call) {
        Some(Response::Error(error)) => assert_eq!(error.reason, "DISK_TAKES_NOTHING"),
        other => panic!("{other:?}"),
    }

    let call = cluster.send_request(leader, submit);
    cluster.resume_disk();
    cluster.run(100);
    let reply = cluster.replies.remove(&call);
    assert!(
        matches!(reply, Some(Response::Submitted { .. })),
        "{reply:?}"
    );
}
