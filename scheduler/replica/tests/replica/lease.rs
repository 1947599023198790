//! Tests that a node is fenced only once its lease has certainly expired.

use crate::cluster::{ReplicaCluster, gang};

#[test]
fn directive_to_silent_node_postpones_fencing() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.run(3_000);
    cluster.submit(cluster.leader(), gang(1));
    for (ms, fenced) in [(10_000, false), (3_000, true)] {
        cluster.run(ms);
        let node = cluster.state().nodes.values().next().unwrap();
        assert_eq!((node.lost, node.fenced), (true, fenced));
    }
}
