//! MIG instances and replicas count against GPU limits.

use berth_pods::ObjectKind;
use serde_json::json;

use crate::cluster::{BridgeCluster, GPU, pod_requesting};

#[test]
fn gpu_limit_admits_slices_by_their_charge() {
    for (resource, admitted, milligpu) in [
        ("nvidia.com/mig-2g.20gb", 2, 2_000),
        ("amd.com/cpx_nps4", 2, 2_000),
        ("nvidia.com/gpu.shared", 6, 1_998),
        (GPU, 6, 1_998),
        ("rdma/hca", 8, 0),
    ] {
        let mut cluster = BridgeCluster::new(1, json!({ resource: "12" }));
        cluster.set_gpu_limit(2);
        (0..8).for_each(|pod| {
            cluster.create_pod(&format!("p{pod}"), pod_requesting(json!({ resource: "1" })))
        });
        assert_eq!(cluster.settle().len(), admitted, "{resource}");
        assert_eq!(
            cluster.masters.state.queues["vision"].used_milligpu,
            milligpu
        );
        cluster.restart_bridge();
        cluster.exit_pod("p0", 0);
        assert_eq!(cluster.settle().len(), admitted.min(7), "{resource}");
        assert_eq!(cluster.outcomes.len(), 1);
    }
}

#[test]
fn claimed_mig_device_is_charged_but_nic_is_not() {
    for (driver, admitted) in [("gpu.nvidia.com", 1), ("dra.net", 2)] {
        let mut cluster = BridgeCluster::new(1, json!({}));
        cluster.set_gpu_limit(1);
        let devices = ["a", "b"]
            .map(|name| json!({ "name": name, "attributes": { "type": { "string": "mig" } } }));
        let spec = json!({ "driver": driver, "nodeName": "n1", "pool": { "name": "n1" }, "devices": devices });
        cluster.patch(ObjectKind::Slice, "s", json!({ "spec": spec }));
        cluster.patch(ObjectKind::DeviceClass, "small", json!({}));
        for name in ["a", "b"] {
            let requests = json!([{ "name": "r", "exactly": { "deviceClassName": "small" } }]);
            cluster.patch(
                ObjectKind::Claim,
                name,
                json!({ "spec": { "devices": { "requests": requests } } }),
            );
            let mut pod = pod_requesting(json!({}));
            pod["spec"]["resourceClaims"] = json!([{ "name": "c", "resourceClaimName": name }]);
            cluster.create_pod(name, pod);
        }
        assert_eq!(cluster.settle().len(), admitted, "{driver}");
    }
}

#[test]
fn upgraded_cluster_charges_slices_only_if_enabled() {
    let mig = "nvidia.com/mig-2g.20gb";
    for (initial_version, setting, admitted) in
        [(0, None, 2), (0, Some(true), 1), (18, Some(false), 2)]
    {
        let mut cluster = BridgeCluster::new(1, json!({ mig: "4" }));
        cluster.masters.state.initial_version = initial_version;
        cluster.settings.charge_gpu_slices = setting;
        cluster.restart_bridge();
        cluster.set_gpu_limit(1);
        for name in ["a", "b"] {
            cluster.create_pod(name, pod_requesting(json!({ mig: "1" })));
        }
        assert_eq!(cluster.settle().len(), admitted, "{setting:?}");
    }
}

#[test]
fn slices_show_as_used_on_a_cluster_without_queues() {
    let mut cluster = BridgeCluster::new(1, json!({ GPU: "8" }));
    cluster.create_pod("a", pod_requesting(json!({ GPU: "1" })));
    cluster.settle();
    let queues = berth_state::query::queue_views(&cluster.masters.state, 0);
    assert_eq!(queues[0].used_milligpu, 500);
}
