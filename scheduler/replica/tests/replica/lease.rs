//! A node is fenced only once its lease is certainly over.

use crate::cluster::{Cluster, gang};

#[test]
fn a_directive_to_a_silent_node_postpones_its_fencing() {
    let mut cluster = Cluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.run(3_000);
    cluster.submit(cluster.leader(), gang(1));
    for (ms, fenced) in [(10_000, false), (3_000, true)] {
        cluster.run(ms);
        let node = cluster.state().nodes.values().next().unwrap();
        assert_eq!((node.lost, node.fenced), (true, fenced));
    }
}
