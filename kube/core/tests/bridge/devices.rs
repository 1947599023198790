//! Claims for devices other than whole GPUs.

use berth_pods::{Decision, Kind, Verb};
use serde_json::{Value, json};

use crate::lab::{Lab, asks, job, reported, told, verbs, with};

fn cel(expression: &str) -> Value {
    json!({ "selectors": [{ "cel": { "expression": expression } }] })
}

/// The node has three NICs, of which the last two share a NUMA node.
pub(crate) fn lab() -> Lab {
    let mut lab = Lab::new();
    let nics = (0..3).map(|index| {
        let attributes = json!({ "model": { "string": "CX7" }, "rdma": { "bool": true }, "k8s.io/numa": { "int": index.min(1) } });
        json!({ "name": format!("nic-{index}"), "attributes": attributes, "capacity": { "rate": { "value": "400G" } } })
    });
    let spec = json!({ "driver": "net", "nodeName": "n1", "pool": { "name": "n1" }, "devices": Vec::from_iter(nics) });
    lab.put(Kind::Slice, "nics", json!({ "spec": spec }));
    lab.put(
        Kind::DeviceClass,
        "nic",
        json!({ "spec": cel("device.driver == 'net'") }),
    );
    lab
}

pub(crate) fn claim(more: Value) -> Value {
    let request =
        json!({ "name": "r", "exactly": with(json!({ "deviceClassName": "nic" }), &more) });
    json!({ "metadata": { "finalizers": ["resource.kubernetes.io/delete-protection"] }, "spec": { "devices": { "requests": [request] } } })
}

pub(crate) fn user(name: &str) -> Value {
    json!({ "spec": { "resourceClaims": [{ "resourceClaimName": name }] } })
}

fn allocated(decision: &Decision) -> String {
    let results = decision
        .writes
        .iter()
        .filter_map(|write| write.body["status"]["allocation"]["devices"]["results"].as_array());
    Vec::from_iter(
        results
            .flatten()
            .filter_map(|result| result["device"].as_str()),
    )
    .join(" ")
}

#[test]
#[rustfmt::skip]
fn a_claim_gets_what_it_selects_or_the_pod_is_told_why_not() {
    let aligned = json!({ "spec": { "devices": { "constraints": [{ "matchAttribute": "k8s.io/numa" }] } } });
    let gpu = |expression| with(cel(expression), &json!({ "deviceClassName": "gpu.nvidia.com" }));
    for (claim, expected) in [
        (claim(json!({ "allocationMode": "All" })), "nic-0 nic-1 nic-2"),
        (with(claim(json!({ "count": 2 })), &aligned), "nic-1 nic-2"),
        (claim(json!({ "count": 4 })), "not enough free devices of the class nic"),
        (claim(cel("device.attributes['k8s.io'].numa in [-1, 1] && device.attributes[\"net\"].rdma")), "nic-1"),
        (claim(cel("device.attributes['net'].absent == 1 || !(device.attributes['k8s.io'].numa < 1)")), "nic-1"),
        (claim(cel("device.attributes['net'].model.lowerAscii().matches('^cx[78]$')")), "nic-0"),
        (claim(cel("device.capacity['net'].rate.compareTo(quantity('0.4T')) >= 0")), "nic-0"),
        (claim(cel("'rdma' in device.attributes['net'] && !has(device.attributes['net'].absent)")), "nic-0"),
        (claim(cel("device.attributes['net'].absent != 1")), "no node-local device of the class nic"),
        (claim(cel("device.driver.size() > 1")), "cannot evaluate at `size`"),
        (claim(cel("1 + 1 == 2")), "cannot evaluate at `+`"),
        (claim(cel(&"(".repeat(500))), "cannot evaluate at `(`"),
        (claim(gpu("device.attributes['gpu.nvidia.com'].uuid.startsWith('GPU')")), "gpu-0"),
        (claim(gpu("device.attributes['gpu.nvidia.com'].uuid == 'GPU-1'")), "must match every GPU"),
        (claim(with(cel("device.driver != 'net'"), &json!({ "deviceClassName": "any" }))), "only by the class gpu.nvidia.com"),
    ] {
        let mut lab = lab();
        lab.put(Kind::DeviceClass, "any", json!({}));
        lab.put(Kind::Claim, "c", claim.clone());
        lab.pod("a", user("c"));
        let mut decision = lab.decide();
        if let Some(spec) = decision.submissions.first() {
            lab.work.jobs.push(job(1, spec, true));
            decision = lab.decide();
        }
        assert!(allocated(&decision) == expected || told(&decision).contains(expected), "{claim}: {decision:?}");
    }
}

#[test]
fn pods_placed_at_once_get_different_devices() {
    let mut lab = lab();
    for name in ["a", "b", "c", "d"] {
        lab.put(Kind::Claim, name, claim(json!({})));
        lab.pod(name, user(name));
    }
    let specs = lab.decide().submissions;
    lab.work
        .jobs
        .extend((1..).zip(&specs).map(|(id, spec)| job(id, spec, true)));
    let decision = lab.decide();
    assert_eq!(allocated(&decision), "nic-0 nic-1 nic-2");
    assert!(told(&decision).contains("job 4 gives up"));
    assert!(reported(&decision).selectors.is_empty());
}

#[test]
fn a_pod_of_a_device_plugin_is_bound_unless_another_claim_has_its_device_too() {
    for (names, verb) in [
        (&["c"][..], Verb::Bind),
        (&["c", "other"], Verb::PatchStatus),
    ] {
        let (mut lab, gpus) = (lab(), json!({ "nvidia.com/gpu": "4" }));
        lab.node(json!({ "status": { "capacity": gpus, "allocatable": gpus } }));
        lab.put(Kind::Claim, "c", claim(json!({})));
        lab.pod(
            "a",
            with(
                user("c"),
                &json!({ "spec": { "containers": [asks(gpus)] } }),
            ),
        );
        lab.accept(1, true);
        let allocated = with(claim(json!({})), &lab.decide().writes[0].body);
        names
            .iter()
            .for_each(|name| lab.put(Kind::Claim, name, allocated.clone()));
        let decision = lab.decide();
        assert_eq!(verbs(&decision), [(verb, "a")]);
        assert!(decision.writes[0].body["metadata"]["annotations"]["berth/gpus"].is_null());
    }
}

#[test]
fn pods_that_are_yet_to_be_created_are_sized_by_their_claim_templates() {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let mut lab = lab();
    lab.work.knows_workloads = true;
    for class in ["nic", "gpu.nvidia.com"] {
        let spec = claim(json!({ "deviceClassName": class, "count": 2 }));
        lab.put(Kind::ClaimTemplate, class, json!({ "spec": spec }));
    }
    let claims = ["nic", "gpu.nvidia.com"].map(|name| json!({ "resourceClaimTemplateName": name }));
    let worker = json!({ "spec": { "containers": [asks(json!({}))], "resourceClaims": claims } });
    let spec = json!({ "startupPolicy": "LeaderReady", "leaderWorkerTemplate": { "size": 3, "workerTemplate": worker } });
    lab.put(Kind::LeaderWorkerSet, "w", json!({ "spec": spec }));
    let labels = json!({ key("name"): "w", key("size"): "3", key("worker-index"): "0" });
    lab.pod("a", json!({ "metadata": { "labels": labels } }));
    let each = &lab.decide().submissions[0].groups[1].resources;
    assert_eq!((each.devices(), each.per_node), (2, 1));
}
