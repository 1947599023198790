//! MIG instances and replicas count against GPU limits.

use berth_pods::Kind;
use serde_json::json;

use crate::cluster::{Cluster, GPU, requesting};

#[test]
fn a_limit_admits_as_many_slices_as_it_has_gpus_for() {
    for (resource, admitted, milligpu) in [
        ("nvidia.com/mig-2g.20gb", 2, 2_000),
        ("amd.com/cpx_nps4", 2, 2_000),
        ("nvidia.com/gpu.shared", 6, 1_998),
        (GPU, 6, 1_998),
        ("rdma/hca", 8, 0),
    ] {
        let mut cluster = Cluster::new(1, json!({ resource: "12" }));
        cluster.limit(2);
        (0..8)
            .for_each(|pod| cluster.pod(&format!("p{pod}"), requesting(json!({ resource: "1" }))));
        assert_eq!(cluster.settle().len(), admitted, "{resource}");
        assert_eq!(
            cluster.masters.state.queues["vision"].used_milligpu,
            milligpu
        );
        cluster.restart_bridge();
        cluster.exit("p0", 0);
        assert_eq!(cluster.settle().len(), admitted.min(7), "{resource}");
        assert_eq!(cluster.outcomes.len(), 1);
    }
}

#[test]
fn a_claimed_mig_device_counts_and_a_nic_does_not() {
    for (driver, admitted) in [("gpu.nvidia.com", 1), ("dra.net", 2)] {
        let mut cluster = Cluster::new(1, json!({}));
        cluster.limit(1);
        let devices = ["a", "b"]
            .map(|name| json!({ "name": name, "attributes": { "type": { "string": "mig" } } }));
        let spec = json!({ "driver": driver, "nodeName": "n1", "pool": { "name": "n1" }, "devices": devices });
        cluster.patch(Kind::Slice, "s", json!({ "spec": spec }));
        cluster.patch(Kind::DeviceClass, "small", json!({}));
        for name in ["a", "b"] {
            let requests = json!([{ "name": "r", "exactly": { "deviceClassName": "small" } }]);
            cluster.patch(
                Kind::Claim,
                name,
                json!({ "spec": { "devices": { "requests": requests } } }),
            );
            let mut pod = requesting(json!({}));
            pod["spec"]["resourceClaims"] = json!([{ "name": "c", "resourceClaimName": name }]);
            cluster.pod(name, pod);
        }
        assert_eq!(cluster.settle().len(), admitted, "{driver}");
    }
}

#[test]
fn an_upgraded_cluster_charges_slices_only_on_request() {
    let mig = "nvidia.com/mig-2g.20gb";
    for (initial_version, setting, admitted) in
        [(0, None, 2), (0, Some(true), 1), (18, Some(false), 2)]
    {
        let mut cluster = Cluster::new(1, json!({ mig: "4" }));
        cluster.masters.state.initial_version = initial_version;
        cluster.settings.charge_gpu_slices = setting;
        cluster.restart_bridge();
        cluster.limit(1);
        for name in ["a", "b"] {
            cluster.pod(name, requesting(json!({ mig: "1" })));
        }
        assert_eq!(cluster.settle().len(), admitted, "{setting:?}");
    }
}

#[test]
fn slices_show_as_used_on_a_cluster_without_queues() {
    let mut cluster = Cluster::new(1, json!({ GPU: "8" }));
    cluster.pod("a", requesting(json!({ GPU: "1" })));
    cluster.settle();
    let queues = berth_state::query::queue_views(&cluster.masters.state, 0);
    assert_eq!(queues[0].used_milligpu, 500);
}
