//! Claims for devices other than whole GPUs.

use berth_pods::{ApiVerb, BridgeActions, ObjectKind};
use serde_json::{Value, json};

use crate::fixture::{
    BridgeFixture, condition_text, container_with, merged, pod_job, reported_kubelet, verbs,
};

fn cel_selector(expression: &str) -> Value {
    json!({ "selectors": [{ "cel": { "expression": expression } }] })
}

/// The node has three NICs, of which the last two share a NUMA node.
pub(crate) fn fixture_with_nics() -> BridgeFixture {
    let mut fixture = BridgeFixture::new();
    let nics = (0..3).map(|index| {
        let attributes = json!({ "model": { "string": "CX7" }, "rdma": { "bool": true }, "k8s.io/numa": { "int": index.min(1) } });
        json!({ "name": format!("nic-{index}"), "attributes": attributes, "capacity": { "rate": { "value": "400G" } } })
    });
    let spec = json!({ "driver": "net", "nodeName": "n1", "pool": { "name": "n1" }, "devices": Vec::from_iter(nics) });
    fixture.put(ObjectKind::Slice, "nics", json!({ "spec": spec }));
    fixture.put(
        ObjectKind::DeviceClass,
        "nic",
        json!({ "spec": cel_selector("device.driver == 'net'") }),
    );
    fixture
}

pub(crate) fn claim(overrides: Value) -> Value {
    let request =
        json!({ "name": "r", "exactly": merged(json!({ "deviceClassName": "nic" }), &overrides) });
    json!({ "metadata": { "finalizers": ["resource.kubernetes.io/delete-protection"] }, "spec": { "devices": { "requests": [request] } } })
}

/// A claim with the alternatives `r/0`, `r/1` and so on.
fn first_available_claim(alternatives: &[Value]) -> Value {
    let named = alternatives.iter().enumerate().map(|(index, overrides)| {
        merged(
            json!({ "name": index.to_string(), "deviceClassName": "nic" }),
            overrides,
        )
    });
    let mut claim = claim(json!({}));
    claim["spec"]["devices"]["requests"] =
        json!([{ "name": "r", "firstAvailable": Vec::from_iter(named) }]);
    claim
}

pub(crate) fn pod_with_claim(name: &str) -> Value {
    json!({ "spec": { "resourceClaims": [{ "resourceClaimName": name }] } })
}

fn allocated_devices(decision: &BridgeActions) -> String {
    let results = decision
        .writes
        .iter()
        .filter_map(|write| write.body["status"]["allocation"]["devices"]["results"].as_array());
    results
        .flatten()
        .filter_map(|result| result["device"].as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
#[rustfmt::skip]
fn claim_gets_selected_devices_or_pod_reports_reason() {
    let aligned = json!({ "spec": { "devices": { "constraints": [{ "requests": ["r"], "matchAttribute": "k8s.io/numa" }] } } });
    let gpu = |expression| merged(cel_selector(expression), &json!({ "deviceClassName": "gpu.nvidia.com" }));
    for (claim, expected) in [
        (claim(json!({ "allocationMode": "All" })), "nic-0 nic-1 nic-2"),
        (merged(claim(json!({ "count": 2 })), &aligned), "nic-1 nic-2"),
        (claim(json!({ "count": 4 })), "not enough free devices of the class nic"),
        (claim(cel_selector("device.attributes['k8s.io'].numa in [-1, 1] && device.attributes[\"net\"].rdma")), "nic-1"),
        (claim(cel_selector("device.attributes['net'].absent == 1 || !(device.attributes['k8s.io'].numa < 1)")), "nic-1"),
        (claim(cel_selector("device.attributes['net'].model.lowerAscii().matches('^cx[78]$')")), "nic-0"),
        (claim(cel_selector("device.capacity['net'].rate.compareTo(quantity('0.4T')) >= 0")), "nic-0"),
        (claim(cel_selector("'rdma' in device.attributes['net'] && !has(device.attributes['net'].absent)")), "nic-0"),
        (claim(cel_selector("device.attributes['net'].absent != 1")), "no node-local device of the class nic"),
        (claim(cel_selector("device.driver.size() > 1")), "cannot evaluate at `size`"),
        (claim(cel_selector("1 + 1 == 2")), "cannot evaluate at `+`"),
        (claim(cel_selector(&"(".repeat(500))), "cannot evaluate at `(`"),
        (claim(gpu("device.attributes['gpu.nvidia.com'].uuid.startsWith('GPU')")), "gpu-0"),
        (claim(gpu("device.attributes['gpu.nvidia.com'].uuid == 'GPU-1'")), "must match every GPU"),
        (claim(gpu("device.attributes['gpu.nvidia.com'].index == 0")), "no GPU matches"),
        (first_available_claim(&[json!({ "count": 2 }), json!({})]), "nic-0 nic-1"),
        (merged(first_available_claim(&[json!({ "count": 3 }), json!({ "count": 2 })]), &aligned), "nic-1 nic-2"),
        (first_available_claim(&[json!({ "count": 5 }), json!({ "count": 4 })]), "not enough free devices"),
        (first_available_claim(&[json!({}), json!({ "deviceClassName": "absent" })]), "absent does not exist"),
        (first_available_claim(&[json!({}), gpu("true")]), "different numbers of whole GPUs"),
        (first_available_claim(&[gpu("true"), merged(gpu("true"), &json!({ "count": 2 }))]), "different numbers of whole GPUs"),
        (first_available_claim(&vec![json!({}); 65]), "more than 64 combinations"),
        (claim(merged(cel_selector("device.driver != 'net'"), &json!({ "deviceClassName": "any" }))), "only by the class gpu.nvidia.com"),
    ] {
        let mut fixture = fixture_with_nics();
        fixture.put(ObjectKind::DeviceClass, "any", json!({}));
        fixture.put(ObjectKind::Claim, "c", claim.clone());
        fixture.put_pod("a", pod_with_claim("c"));
        let mut decision = fixture.decide();
        if let Some(spec) = decision.submissions.first() {
            fixture.work.jobs.push(pod_job(1, spec, true));
            decision = fixture.decide();
        }
        assert!(allocated_devices(&decision) == expected || condition_text(&decision).contains(expected), "{claim}: {decision:?}");
    }
}

#[test]
fn pods_placed_at_once_get_different_devices() {
    let mut fixture = fixture_with_nics();
    for name in ["a", "b", "c", "d"] {
        fixture.put(ObjectKind::Claim, name, claim(json!({})));
        fixture.put_pod(name, pod_with_claim(name));
    }
    let specs = fixture.decide().submissions;
    fixture
        .work
        .jobs
        .extend((1..).zip(&specs).map(|(id, spec)| pod_job(id, spec, true)));
    let decision = fixture.decide();
    assert_eq!(allocated_devices(&decision), "nic-0 nic-1 nic-2");
    assert!(condition_text(&decision).contains("job 4 gives up"));
    assert!(reported_kubelet(&decision).selectors.is_empty());
}

#[test]
fn device_plugin_pod_is_bound_unless_its_device_is_double_allocated() {
    for (names, verb) in [
        (&["c"][..], ApiVerb::Bind),
        (&["c", "other"], ApiVerb::PatchStatus),
    ] {
        let mut fixture = fixture_with_nics();
        let gpus = json!({ "nvidia.com/gpu": "4" });
        fixture.put_node(json!({ "status": { "capacity": gpus, "allocatable": gpus } }));
        fixture.put(ObjectKind::Claim, "c", claim(json!({})));
        fixture.put_pod(
            "a",
            merged(
                pod_with_claim("c"),
                &json!({ "spec": { "containers": [container_with(gpus)] } }),
            ),
        );
        fixture.accept_job(1, true);
        let allocated = merged(claim(json!({})), &fixture.decide().writes[0].body);
        names
            .iter()
            .for_each(|name| fixture.put(ObjectKind::Claim, name, allocated.clone()));
        let decision = fixture.decide();
        assert_eq!(verbs(&decision), [(verb, "a")]);
        assert!(decision.writes[0].body["metadata"]["annotations"]["berth/gpus"].is_null());
    }
}

#[test]
fn uncreated_pods_are_sized_by_claim_templates() {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let mut fixture = fixture_with_nics();
    fixture.work.knows_workloads = true;
    for class in ["nic", "gpu.nvidia.com"] {
        let spec = claim(json!({ "deviceClassName": class, "count": 2 }));
        fixture.put(ObjectKind::ClaimTemplate, class, json!({ "spec": spec }));
    }
    let claims = ["nic", "gpu.nvidia.com"].map(|name| json!({ "resourceClaimTemplateName": name }));
    let worker =
        json!({ "spec": { "containers": [container_with(json!({}))], "resourceClaims": claims } });
    let spec = json!({ "startupPolicy": "LeaderReady", "leaderWorkerTemplate": { "size": 3, "workerTemplate": worker } });
    fixture.put(ObjectKind::LeaderWorkerSet, "w", json!({ "spec": spec }));
    let labels = json!({ key("name"): "w", key("size"): "3", key("worker-index"): "0" });
    fixture.put_pod("a", json!({ "metadata": { "labels": labels } }));
    let resources = &fixture.decide().submissions[0].groups[1].resources;
    assert_eq!((resources.devices(), resources.per_node), (2, 1));
}

#[test]
fn allocation_has_name_and_config_of_chosen_alternative() {
    for class in ["nic", "gpu.nvidia.com"] {
        let mut fixture = fixture_with_nics();
        fixture.put(
            ObjectKind::DeviceClass,
            class,
            json!({ "spec": { "config": [{}] } }),
        );
        let mut claim = first_available_claim(&["false", "true", "true"].map(|expression| {
            merged(
                cel_selector(expression),
                &json!({ "deviceClassName": class }),
            )
        }));
        claim["spec"]["devices"]["config"] =
            json!(["r", "r/0", "r/1"].map(|name| json!({ "requests": [name] })));
        fixture.put(ObjectKind::Claim, "c", claim);
        fixture.put_pod("a", pod_with_claim("c"));
        assert_eq!(
            fixture.accept_job(1, true).tasks[0].gpus.is_empty(),
            class == "nic"
        );
        let devices = &fixture.decide().writes[0].body["status"]["allocation"]["devices"];
        assert_eq!(devices["results"][0]["request"], "r/1");
        let config = [
            ("FromClass", "r/1"),
            ("FromClaim", "r"),
            ("FromClaim", "r/1"),
        ]
        .map(|(source, name)| json!({ "source": source, "requests": [name] }));
        assert_eq!(devices["config"], json!(config));
    }
}

/// The driver publishes `gpus` whole GPUs, and the last GPU for VFIO. Another scheduler has allocated `foreign_device`.
fn fixture_with_vfio(gpus: u32, foreign_device: &str) -> BridgeFixture {
    let mut fixture = BridgeFixture::new();
    let device = |kind: &str, index: u32| {
        let name = format!("{kind}-{index}");
        let address = format!("0000:0{index}:00.0");
        let attributes = json!({ "type": { "string": kind }, "uuid": { "string": name }, "resource.kubernetes.io/pciBusID": { "string": address } });
        json!({ "name": name, "attributes": attributes })
    };
    let devices: Vec<_> = (0..gpus)
        .map(|index| device("gpu", index))
        .chain([device("vfio", 3)])
        .collect();
    let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": devices });
    fixture.put(ObjectKind::Slice, "slice", json!({ "spec": spec }));
    let spec = cel_selector("device.attributes['gpu.nvidia.com'].type == 'vfio'");
    fixture.put(ObjectKind::DeviceClass, "vfio", json!({ "spec": spec }));
    let results = json!([{ "driver": "gpu.nvidia.com", "pool": "n1", "device": foreign_device }]);
    fixture.put(
        ObjectKind::Claim,
        "other",
        json!({ "status": { "allocation": { "devices": { "results": results } } } }),
    );
    fixture
}

#[test]
fn vfio_device_is_allocated_only_if_its_gpu_is_exclusive() {
    for (published, agent_gpus, foreign_device, expected) in [
        (4, 4, "gpu-0", "away from its Berth agent"),
        (3, 3, "gpu-0", "vfio-3"),
        (4, 0, "gpu-0", "vfio-3"),
        (4, 0, "gpu-3", "not enough free devices"),
    ] {
        let mut fixture = fixture_with_vfio(published, foreign_device);
        fixture.work.nodes[0].gpus.truncate(agent_gpus);
        fixture.put(
            ObjectKind::Claim,
            "c",
            claim(json!({ "deviceClassName": "vfio" })),
        );
        fixture.put_pod("a", pod_with_claim("c"));
        fixture.accept_job(1, true);
        let decision = fixture.decide();
        assert!(
            allocated_devices(&decision) == expected
                || condition_text(&decision).contains(expected),
            "{expected}: {decision:?}"
        );
    }
}

#[test]
fn gpu_with_allocated_vfio_device_is_withheld() {
    for (published, taken) in [(4, &[3][..]), (3, &[3]), (0, &[0, 1, 2, 3])] {
        assert_eq!(
            reported_kubelet(&fixture_with_vfio(published, "vfio-3").decide()).taken_gpus,
            taken
        );
    }
}

/// Creates a leader whose worker does not exist yet. The leader is bound to `node`, or pending if that is empty.
fn fixture_with_leader(worker: &Value, node: &str) -> BridgeFixture {
    let mut fixture = fixture_with_nics();
    fixture.work.knows_workloads = true;
    let all_nics = claim(json!({ "count": 3 }));
    fixture.put(ObjectKind::ClaimTemplate, "c", json!({ "spec": all_nics }));
    fixture.put(ObjectKind::Claim, "c", all_nics);
    let template: Value = worker
        .to_string()
        .replace("ClaimName", "ClaimTemplateName")
        .parse()
        .expect("JSON");
    let spec = json!({ "startupPolicy": "LeaderReady", "leaderWorkerTemplate": { "size": 2, "workerTemplate": template } });
    fixture.put(ObjectKind::LeaderWorkerSet, "w", json!({ "spec": spec }));
    fixture.put_pod(
        "a",
        lws_member("0", &json!({ "spec": { "nodeName": node } })),
    );
    fixture
}

fn lws_member(index: &str, pod: &Value) -> Value {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let labels = json!({ key("name"): "w", key("size"): "2", key("worker-index"): index });
    merged(json!({ "metadata": { "labels": labels } }), pod)
}

#[test]
fn restarted_bridge_reserves_ports_and_devices_of_late_pod() {
    let pod = |container| json!({ "spec": { "containers": [container] } });
    let port = json!({ "ports": [{ "hostPort": 80 }] });
    for (worker, reason) in [
        (pod(container_with(json!({ "rdma/hca": "1" }))), "rdma/hca"),
        (
            pod(merged(container_with(json!({})), &port)),
            "host port 80",
        ),
        (
            merged(pod(container_with(json!({}))), &pod_with_claim("c")),
            "the class nic",
        ),
    ] {
        let mut gang = fixture_with_leader(&worker, "").accept_job(1, true);
        let mut fixture = fixture_with_leader(&worker, "n1");
        fixture.work.jobs.push(gang.clone());
        fixture.put_pod("other", worker.clone());
        let selector = fixture.accept_job(2, true).tasks[0].pod.selector;
        let decision = fixture.decide();
        assert!(condition_text(&decision).contains(reason), "{decision:?}");
        assert!(!reported_kubelet(&decision).selectors.contains(&selector));
        fixture.put_pod("b", lws_member("1", &worker));
        gang.tasks[1].pod = fixture.decide().reports[0].takeovers[0].pod.clone();
        fixture.work.jobs.push(gang);
        let decision = fixture.decide();
        assert!(
            verbs(&decision) == [(ApiVerb::Bind, "b")] || !allocated_devices(&decision).is_empty(),
            "{decision:?}"
        );
    }
}

#[test]
fn failed_pods_adapter_is_reserved_while_placement_is_kept() {
    for (phase, verb) in [
        ("Failed", ApiVerb::PatchStatus),
        ("Succeeded", ApiVerb::Bind),
    ] {
        let mut fixture = fixture_with_nics();
        let bound = json!({ "spec": { "nodeName": "n1" } });
        let worker =
            json!({ "spec": { "containers": [container_with(json!({ "rdma/hca": "1" }))] } });
        fixture.work.knows_workloads = true;
        fixture.put_gang(2, &["a"], json!({}));
        fixture.put_gang(2, &["b"], worker.clone());
        let mut gang = fixture.accept_job(1, true);
        fixture.put_gang(2, &["a"], bound.clone());
        fixture.put_gang(
            2,
            &["b"],
            merged(bound, &json!({ "status": { "phase": phase } })),
        );
        fixture.put_pod("other", worker);
        let spec = fixture.decide().submissions.remove(0);
        let waiting = pod_job(2, &spec, false);
        fixture.work.jobs.push(pod_job(2, &spec, true));
        assert_eq!(verbs(&fixture.decide()), [(verb, "other")]);
        gang.tasks[1].has_ended = true;
        fixture.work.jobs.extend([gang, waiting.clone()]);
        assert!(
            reported_kubelet(&fixture.decide())
                .selectors
                .contains(&waiting.tasks[0].pod.selector)
        );
    }
}
