//! Tests the built-in clusters that read their node lists from the traces.

use berth_sim::cluster;

#[test]
fn published_clusters_have_their_published_size() {
    for (name, nodes, gpus) in [
        ("openb", 1_213, 6_212),
        ("venus", 133, 1_064),
        ("philly-vc", 352, 2_816),
        ("lingjun", 847, 6_776),
    ] {
        let cluster = cluster::open(name).unwrap().cluster;
        assert_eq!(cluster.nodes.len(), nodes, "{name}");
        assert_eq!(cluster.milligpu(), gpus * 1_000, "{name}");
    }
}
