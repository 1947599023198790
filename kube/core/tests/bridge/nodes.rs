//! What pods take, which nodes suit them, and what the masters are told of a node.

use berth_pods::Kind;
use berth_types::pods::Kubelet;
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, reported, told, with};

fn kubelet(lab: &mut Lab) -> Kubelet {
    reported(&lab.decide()).clone()
}

fn of_others(requests: Value) -> Value {
    json!({ "spec": { "schedulerName": "default-scheduler", "nodeName": "n1", "containers": [asks(requests)] } })
}

#[test]
#[rustfmt::skip]
fn requests_add_up_as_the_kubelet_has_it() {
    let sidecar = with(asks(json!({ "cpu": "500m" })), &json!({ "restartPolicy": "Always" }));
    for (spec, expected) in [
        (json!({ "containers": [asks(json!({ "cpu": "0.1", "memory": "1.5Gi" }))] }), (100, 3 << 29)),
        (json!({ "containers": [asks(json!({ "cpu": "100u", "memory": "129e6" }))] }), (1, 129_000_000)),
        (json!({ "containers": [asks(json!({ "memory": "1500m" })), asks(json!({ "memory": "2k" }))] }), (0, 2_002)),
        (json!({ "containers": [asks(json!({ "memory": "99E" }))] }), (0, u64::MAX)),
        (json!({ "initContainers": [sidecar] }), (1_500, 0)),
        (json!({ "initContainers": [asks(json!({ "cpu": "2" })), sidecar] }), (2_000, 0)),
        (json!({ "initContainers": [sidecar, asks(json!({ "cpu": "2" }))] }), (2_500, 0)),
        (json!({ "resources": { "requests": { "cpu": "4" } }, "overhead": { "cpu": "250m" } }), (4_250, 0)),
    ] {
        let mut lab = Lab::new();
        lab.pod("a", json!({ "spec": spec }));
        let asked = lab.decide().submissions[0].groups[0].resources.clone();
        assert_eq!((asked.millicpu, asked.mem_bytes), expected, "{spec}");
    }
}

#[test]
#[rustfmt::skip]
fn a_node_suits_or_the_pod_is_told_why_not() {
    let taint = |key, effect| json!({ "spec": { "taints": [{ "key": key, "value": "v", "effect": effect }] } });
    let term = |key, operator, value| json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": [value] }] });
    let near = |terms| json!({ "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } } } });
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
        (json!({}), near(json!([term("zone", "In", "b"), term("cores", "Lt", "10")])), ""),
        (json!({}), near(json!([term("other", "NotIn", "b")])), ""),
        (json!({}), near(json!([term("cores", "Gt", "8"), {}])), "node affinity"),
        (json!({}), json!({ "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] }), "volume is out of reach"),
        (json!({}), json!({ "containers": [asks(json!({ "rdma/hca": "2" }))] }), "rdma/hca"),
        (surplus, json!({ "containers": [asks(json!({ "nvidia.com/gpu": "1" }))] }), "more GPUs than its agent"),
    ] {
        let mut lab = Lab::new();
        lab.put(Kind::VolumeClaim, "data", json!({ "spec": { "volumeName": "v" }, "status": { "phase": "Bound" } }));
        lab.put(Kind::Volume, "v", json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term("zone", "In", "b")] } } } }));
        lab.node(node.clone());
        lab.pod("a", json!({ "spec": pod }));
        assert_eq!(kubelet(&mut lab).selectors.len(), usize::from(expected.is_empty()), "{node} {pod}");
        lab.accept(1, false);
        assert!(told(&lab.decide()).contains(expected), "{node} {pod}");
    }
}

#[test]
fn what_others_hold_is_not_offered() {
    let mut lab = Lab::new();
    let resized = json!({ "status": {
        "conditions": [{ "type": "PodResizePending", "reason": "Infeasible" }],
        "containerStatuses": [{ "name": "main", "allocatedResources": { "cpu": "1" } }],
    } });
    lab.pod("daemon", of_others(json!({ "cpu": "2" })));
    lab.pod("greedy", with(of_others(json!({ "cpu": "1k" })), &resized));
    lab.pod(
        "done",
        with(
            of_others(json!({ "cpu": "4" })),
            &json!({ "status": { "phase": "Succeeded" } }),
        ),
    );
    let part = json!({ "name": "part", "attributes": { "type": { "string": "mig" }, "parentUUID": { "string": "GPU-0" } } });
    let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": [part] });
    lab.put(Kind::Slice, "parts", json!({ "spec": spec }));
    let results = ["gpu-1", "part"]
        .map(|own| json!({ "driver": "gpu.nvidia.com", "pool": "n1", "device": own }));
    lab.put(
        Kind::Claim,
        "theirs",
        json!({ "status": { "allocation": { "devices": { "results": results } } } }),
    );
    let own = kubelet(&mut lab);
    assert_eq!(
        (own.millicpu, own.picks_gpus, own.taken_gpus),
        (5_000, false, vec![0, 2])
    );
}

#[test]
fn a_device_plugin_gets_no_pod_while_it_might_pick_the_wrong_gpu() {
    for (is_out, has_plain_jobs, suits) in [(false, false, 1), (true, false, 0), (false, true, 0)] {
        let mut lab = Lab::new();
        (
            lab.work.nodes[0].gpus[0].is_out,
            lab.work.nodes[0].has_plain_jobs,
        ) = (is_out, has_plain_jobs);
        lab.node(json!({ "status": { "capacity": { "nvidia.com/gpu": "4" }, "allocatable": { "nvidia.com/gpu": "3" } } }));
        lab.pod("theirs", of_others(json!({ "nvidia.com/gpu": "1" })));
        lab.pod(
            "a",
            json!({ "spec": { "containers": [asks(json!({ "nvidia.com/gpu": "1" }))] } }),
        );
        let own = kubelet(&mut lab);
        assert_eq!(
            (own.picks_gpus, own.taken_gpus.len(), own.selectors.len()),
            (true, 2, suits)
        );
    }
}

#[test]
fn autoscalers_are_not_called_for_a_quota() {
    for (code, reason) in [("Resources", "Unschedulable"), ("QOSGrpGRES", "Waiting")] {
        let mut lab = Lab::new();
        lab.pod("a", json!({}));
        let id = lab.accept(1, false).id;
        lab.work.reasons.push((id, code.into(), "words".into()));
        assert!(
            told(&lab.decide()).contains(&format!("\"{reason}\" \"job 1 waits: {code}: words"))
        );
    }
}
