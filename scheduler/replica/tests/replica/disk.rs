//! Disks that hang: who leads then.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_api::{Request, Response};

use crate::cluster::{Cluster, gang};

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_follows_when_it_goes_on() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.hung = Some((leader, VecDeque::new()));
    let key = cluster.key();
    let submit = Request::Submit {
        key,
        spec: Arc::new(gang(1)),
    };
    let calls = [leader, follower].map(|master| cluster.call(master, submit.clone()));
    cluster.run(1_700);
    assert_ne!(cluster.leader(), leader);
    let jobs = calls.map(|call| match cluster.replies.remove(&call) {
        Some(Response::Submitted { job, .. }) => job,
        other => panic!("{other:?}"),
    });
    assert_eq!(jobs[0], jobs[1]);
    assert!(cluster.replicas[&leader].disk_hangs_for_ms().is_some());
    cluster.unhang();
    cluster.run(500);
    let state = cluster.replicas[&leader].state();
    assert!(state.jobs.contains_key(&jobs[0]));
    assert_eq!(cluster.replicas[&leader].disk_hangs_for_ms(), None);
}

#[test]
fn a_single_master_goes_on_where_its_disk_does() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.leader();
    cluster.hung = Some((leader, VecDeque::new()));
    let key = cluster.key();
    let spec = Arc::new(gang(1));
    let call = cluster.call(leader, Request::Submit { key, spec });
    cluster.run(3_000);
    assert!(!cluster.replies.contains_key(&call));
    cluster.run(6_000);
    match cluster.replies.remove(&call) {
        Some(Response::Error(error)) => assert_eq!(error.reason, "DISK_TAKES_NOTHING"),
        other => panic!("{other:?}"),
    }
    let spec = Arc::new(gang(1));
    let call = cluster.call(leader, Request::Submit { key, spec });
    cluster.unhang();
    cluster.run(100);
    let reply = cluster.replies.remove(&call);
    assert!(
        matches!(reply, Some(Response::Submitted { .. })),
        "{reply:?}"
    );
}
