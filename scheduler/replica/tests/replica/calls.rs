//! Tests of client calls: idempotence, the loss of the leader or of the majority, and the size limit.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::Replica;
use berth_types::{ArraySpec, ErrorKind, IndexRanges, JobFilter, RequestId};

use crate::cluster::{ReplicaCluster, drain_request, gang};

#[test]
fn submission_key_is_idempotent_across_masters() {
    let mut cluster = ReplicaCluster::new(3);
    let follower = cluster.follower();
    let key = cluster.submission_key();
    let request = Request::Submit {
        key,
        spec: Arc::new(gang(1)),
    };
    let first = cluster.call(request.clone());
    let Response::Submitted {
        job,
        duplicate: false,
    } = first
    else {
        panic!("{first:?}")
    };
    assert_eq!(
        cluster.request(follower, request),
        Response::Submitted {
            job,
            duplicate: true
        }
    );

    // The same key with another spec is rejected.
    let other = Request::Submit {
        key,
        spec: Arc::new(gang(2)),
    };
    let Response::Error(error) = cluster.request(follower, other) else {
        panic!("expected an error")
    };
    assert_eq!(error.kind, ErrorKind::AlreadyExists);
}

#[test]
fn calls_survive_the_loss_of_the_leader() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    let follower = cluster.follower();
    let submission = cluster.send_submission(follower, gang(1));

    // The leader dies before it receives the call.
    cluster.replicas.remove(&leader);
    cluster.run(2_000);
    assert!(matches!(
        cluster.replies[&submission],
        Response::Submitted {
            duplicate: false,
            ..
        }
    ));
    let Response::Jobs { jobs, .. } =
        cluster.request(follower, Request::ListJobs(JobFilter::default()))
    else {
        panic!("expected a job list")
    };
    assert_eq!(jobs.len(), 1);
}

#[test]
fn calls_waiting_at_followers_are_served_right_after_election() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.remove(&leader);
    let followers: Vec<_> = cluster.replicas.keys().copied().collect();
    let mut calls = Vec::new();
    for follower in followers {
        calls.push(cluster.send_submission(follower, gang(1)));
    }
    while !cluster.replicas.values().any(Replica::is_serving) {
        cluster.run(20);
    }

    // This is far shorter than a follower's retry interval.
    cluster.run(100);
    for call in calls {
        let reply = cluster.replies.get(&call);
        assert!(
            matches!(reply, Some(Response::Submitted { .. })),
            "{reply:?}"
        );
    }
}

#[test]
fn calls_fail_as_unavailable_without_a_majority() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.retain(|id, _| *id == leader);
    let write = cluster.send_submission(leader, gang(1));
    let read = cluster.send_request(leader, Request::Status);
    // Calls time out after 8 s.
    cluster.run(10_000);
    for id in [write, read] {
        let Response::Error(error) = &cluster.replies[&id] else {
            panic!("expected an error")
        };
        assert_eq!(error.kind, ErrorKind::Unavailable);
    }
}

#[test]
fn oversized_request_is_rejected() {
    let mut cluster = ReplicaCluster::new(1);
    let leader = cluster.leader();
    cluster.add_node(1);
    let error = cluster.expect_error(drain_request("n1", &"x".repeat(900_000)));
    assert_eq!(error.reason, "REQUEST_TOO_LARGE");
    assert!(cluster.replicas[&leader].is_serving());
}

#[test]
fn request_id_reaches_agents_from_a_later_leader() {
    let mut array = gang(1);
    array.array = Some(Box::new(ArraySpec {
        indices: IndexRanges::from_sorted(0..2),
        ..ArraySpec::default()
    }));
    for spec in [gang(1), array] {
        let mut cluster = ReplicaCluster::new(3);
        let key = cluster.submission_key();
        let spec = Arc::new(spec);
        let response = cluster.call(Request::Submit { key, spec });
        let Response::Submitted { job, .. } = response else {
            panic!("{response:?}")
        };
        cluster.change_leader();
        cluster.add_node(1);
        cluster.heartbeat_and_run([1], 1_000);

        let expected = Some(RequestId::from_key(key));
        assert_eq!(cluster.job(job).request_id, expected);
        assert_eq!(cluster.take_launches(1)[0].request_id, expected);
    }
}
