//! Tests that a lost node is fenced (its tasks are taken to have stopped) only once its lease has certainly expired.

use crate::cluster::{ReplicaCluster, gang};

#[test]
fn directive_to_silent_node_postpones_fencing() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.add_node(1);
    cluster.run(3_000);
    // Fencing takes 11 s: a lease of 8 s and a margin of 3 s. The launch renews the lease, so they count from here
    // rather than from the node's last report.
    cluster.submit(gang(1));
    for (ms, fenced) in [(10_000, false), (3_000, true)] {
        cluster.run(ms);
        let node = cluster.state().nodes.values().next().unwrap();
        assert!(node.lost);
        assert_eq!(node.fenced, fenced, "after another {ms} ms");
    }
}
