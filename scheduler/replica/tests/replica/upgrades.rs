//! Tests that new commands and fields are used only once all masters are upgraded.

use berth_api::{Request, Response};
use berth_state::command::CLUSTER_VERSION;
use berth_types::{HealthOrder, MasterId, NodeSpec};

use crate::cluster::{FIRST_BOOT, ReplicaCluster, node};

#[test]
fn new_command_is_rejected_until_all_masters_are_upgraded() {
    let set_health = |cluster: &mut ReplicaCluster| {
        let request = Request::SetHealth {
            name: "n1".into(),
            gpu: None,
            order: HealthOrder::Return,
        };
        let call = cluster.send_request(cluster.leader(), request);
        // Such a call waits 2 s for the cluster version to rise, which is too long for `call`.
        cluster.run(4_000);
        cluster
            .replies
            .remove(&call)
            .expect("the call got no reply")
    };
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    cluster.add_node(1);
    let version = |cluster: &ReplicaCluster| cluster.state().cluster_version;
    assert_eq!(version(&cluster), 1);
    let refused = set_health(&mut cluster);
    assert!(
        matches!(&refused, Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED"),
        "{refused:?}"
    );

    // Upgrade the masters in stages. The cluster version rises only with the last one.
    let follower = cluster.follower();
    cluster.old_masters.remove(&follower);
    cluster.run(1_000);
    assert_eq!(version(&cluster), 1);
    cluster.old_masters.clear();
    cluster.run(1_000);
    assert_eq!(version(&cluster), CLUSTER_VERSION);
    let done = set_health(&mut cluster);
    assert!(matches!(done, Response::Done(_)), "{done:?}");
}

#[test]
fn new_node_fields_are_recorded_once_all_masters_are_upgraded() {
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    let spec = NodeSpec {
        metrics: "10.9.0.1:9400".into(),
        ..node("n1")
    };
    cluster.connect_as(1, spec, FIRST_BOOT, Vec::new());
    let metrics_after_heartbeat = |cluster: &mut ReplicaCluster| {
        cluster.heartbeat_and_run([1], 200);
        let node = cluster.state().node_named("n1").unwrap();
        node.spec.metrics.clone()
    };
    assert_eq!(metrics_after_heartbeat(&mut cluster), "");
    let next_event = cluster.state().next_event;
    assert_eq!(metrics_after_heartbeat(&mut cluster), "");
    assert_eq!(cluster.state().next_event, next_event, "registered twice");

    cluster.old_masters.clear();
    cluster.run(1_000);
    cluster.heartbeat_and_run([1], 200);
    assert_eq!(metrics_after_heartbeat(&mut cluster), "10.9.0.1:9400");
}
