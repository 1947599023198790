//! Tests pod resource requests, node matching, and the node reports sent to the masters.

use berth_pods::ObjectKind;
use berth_types::pods::KubeletStatus;
use serde_json::{Value, json};

use crate::fixture::{BridgeFixture, condition_text, container_with, merged, reported_kubelet};

fn next_kubelet_report(fixture: &mut BridgeFixture) -> KubeletStatus {
    reported_kubelet(&fixture.decide()).clone()
}

fn foreign_pod(requests: Value) -> Value {
    json!({ "spec": { "schedulerName": "default-scheduler", "nodeName": "n1", "containers": [container_with(requests)] } })
}

#[test]
#[rustfmt::skip]
fn requests_are_summed_as_the_kubelet_does() {
    let sidecar = merged(container_with(json!({ "cpu": "500m" })), &json!({ "restartPolicy": "Always" }));
    for (spec, expected) in [
        (json!({ "containers": [container_with(json!({ "cpu": "0.1", "memory": "1.5Gi" }))] }), (100, 3 << 29)),
        (json!({ "containers": [container_with(json!({ "cpu": "100u", "memory": "129e6" }))] }), (1, 129_000_000)),
        (json!({ "containers": [container_with(json!({ "memory": "1500m" })), container_with(json!({ "memory": "2k" }))] }), (0, 2_002)),
        (json!({ "containers": [container_with(json!({ "memory": "99E" }))] }), (0, u64::MAX)),
        (json!({ "initContainers": [sidecar] }), (1_500, 0)),
        (json!({ "initContainers": [container_with(json!({ "cpu": "2" })), sidecar] }), (2_000, 0)),
        (json!({ "initContainers": [sidecar, container_with(json!({ "cpu": "2" }))] }), (2_500, 0)),
        (json!({ "resources": { "requests": { "cpu": "4" } }, "overhead": { "cpu": "250m" } }), (4_250, 0)),
    ] {
        let mut fixture = BridgeFixture::new();
        fixture.put_pod("a", json!({ "spec": spec }));
        let resources = fixture.decide().submissions[0].groups[0].resources.clone();
        assert_eq!((resources.millicpu, resources.mem_bytes), expected, "{spec}");
    }
}

#[test]
#[rustfmt::skip]
fn node_matches_or_pod_reports_reason() {
    let taint = |key, effect| json!({ "spec": { "taints": [{ "key": key, "value": "v", "effect": effect }] } });
    let term = |key, operator, value| json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": [value] }] });
    let node_affinity = |terms| json!({ "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } } } });
    let surplus = json!({ "status": { "capacity": { "nvidia.com/gpu": "5" }, "allocatable": { "nvidia.com/gpu": "5" } } });
    for (node, pod, expected) in [
        (taint("berth/only", "NoSchedule"), json!({}), ""),
        (taint("t", "PreferNoSchedule"), json!({}), ""),
        (taint("t", "NoSchedule"), json!({ "tolerations": [{ "operator": "Exists" }] }), ""),
        (taint("t", "NoSchedule"), json!({ "tolerations": [{ "key": "t", "value": "w" }] }), "taint t:NoSchedule"),
        (taint("t", "NoExecute"), json!({ "tolerations": [{ "key": "t", "value": "v", "effect": "NoSchedule" }] }), "taint t:NoExecute"),
        (json!({ "spec": { "unschedulable": true } }), json!({}), "cordoned"),
        (json!({ "status": { "conditions": [] } }), json!({}), "not ready"),
        (json!({}), json!({ "nodeSelector": { "zone": "b" } }), "zone=b"),
        (json!({}), node_affinity(json!([term("zone", "In", "b"), term("cores", "Lt", "10")])), ""),
        (json!({}), node_affinity(json!([term("other", "NotIn", "b")])), ""),
        (json!({}), node_affinity(json!([term("cores", "Gt", "8"), {}])), "node affinity"),
        (json!({}), json!({ "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] }), "volume is out of reach"),
        (json!({}), json!({ "containers": [container_with(json!({ "rdma/hca": "2" }))] }), "rdma/hca"),
        (surplus, json!({ "containers": [container_with(json!({ "nvidia.com/gpu": "1" }))] }), "more GPUs than its agent"),
    ] {
        let mut fixture = BridgeFixture::new();
        fixture.put(ObjectKind::VolumeClaim, "data", json!({ "spec": { "volumeName": "v" }, "status": { "phase": "Bound" } }));
        fixture.put(ObjectKind::Volume, "v", json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term("zone", "In", "b")] } } } }));
        fixture.put_node(node.clone());
        fixture.put_pod("a", json!({ "spec": pod }));
        assert_eq!(next_kubelet_report(&mut fixture).selectors.len(), usize::from(expected.is_empty()), "{node} {pod}");
        fixture.accept_job(1, false);
        assert!(condition_text(&fixture.decide()).contains(expected), "{node} {pod}");
    }
}

#[test]
fn resources_of_foreign_pods_are_not_offered() {
    let mut fixture = BridgeFixture::new();
    let resized = json!({ "status": {
        "conditions": [{ "type": "PodResizePending", "reason": "Infeasible" }],
        "containerStatuses": [{ "name": "main", "allocatedResources": { "cpu": "1" } }],
    } });
    fixture.put_pod("daemon", foreign_pod(json!({ "cpu": "2" })));
    fixture.put_pod(
        "greedy",
        merged(foreign_pod(json!({ "cpu": "1k" })), &resized),
    );
    fixture.put_pod(
        "done",
        merged(
            foreign_pod(json!({ "cpu": "4" })),
            &json!({ "status": { "phase": "Succeeded" } }),
        ),
    );
    let mig_device = json!({ "name": "part", "attributes": { "type": { "string": "mig" }, "parentUUID": { "string": "GPU-0" } } });
    let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": [mig_device] });
    fixture.put(ObjectKind::Slice, "parts", json!({ "spec": spec }));
    let results = ["gpu-1", "part"]
        .map(|device| json!({ "driver": "gpu.nvidia.com", "pool": "n1", "device": device }));
    fixture.put(
        ObjectKind::Claim,
        "theirs",
        json!({ "status": { "allocation": { "devices": { "results": results } } } }),
    );
    let kubelet = next_kubelet_report(&mut fixture);
    assert_eq!(
        (kubelet.millicpu, kubelet.picks_gpus, kubelet.taken_gpus),
        (5_000, false, vec![0, 2])
    );
}

#[test]
fn device_plugin_gets_no_pod_while_it_might_pick_the_wrong_gpu() {
    for (is_out, has_plain_jobs, matching) in
        [(false, false, 1), (true, false, 0), (false, true, 0)]
    {
        let mut fixture = BridgeFixture::new();
        (
            fixture.work.nodes[0].gpus[0].is_out,
            fixture.work.nodes[0].has_plain_jobs,
        ) = (is_out, has_plain_jobs);
        fixture.put_node(json!({ "status": { "capacity": { "nvidia.com/gpu": "4" }, "allocatable": { "nvidia.com/gpu": "3" } } }));
        fixture.put_pod("theirs", foreign_pod(json!({ "nvidia.com/gpu": "1" })));
        fixture.put_pod(
            "a",
            json!({ "spec": { "containers": [container_with(json!({ "nvidia.com/gpu": "1" }))] } }),
        );
        let kubelet = next_kubelet_report(&mut fixture);
        assert_eq!(
            (
                kubelet.picks_gpus,
                kubelet.taken_gpus.len(),
                kubelet.selectors.len()
            ),
            (true, 2, matching)
        );
    }
}

#[test]
fn quota_wait_does_not_trigger_autoscalers() {
    for (code, reason) in [("Resources", "Unschedulable"), ("QOSGrpGRES", "Waiting")] {
        let mut fixture = BridgeFixture::new();
        fixture.put_pod("a", json!({}));
        let id = fixture.accept_job(1, false).id;
        fixture.work.reasons.push((id, code.into(), "words".into()));
        assert!(
            condition_text(&fixture.decide())
                .contains(&format!("\"{reason}\" \"job 1 waits: {code}: words"))
        );
    }
}
