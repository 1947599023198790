//! Claims for devices other than whole GPUs.

use berth_pods::{Decision, Kind, Verb};
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, job, reported, told, verbs, with};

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

/// A claim with the alternatives `r/0`, `r/1` and so on.
fn first_of(alternatives: &[Value]) -> Value {
    let named = alternatives.iter().enumerate().map(|(at, more)| {
        with(
            json!({ "name": at.to_string(), "deviceClassName": "nic" }),
            more,
        )
    });
    let mut claim = claim(json!({}));
    claim["spec"]["devices"]["requests"] =
        json!([{ "name": "r", "firstAvailable": Vec::from_iter(named) }]);
    claim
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
    let aligned = json!({ "spec": { "devices": { "constraints": [{ "requests": ["r"], "matchAttribute": "k8s.io/numa" }] } } });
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
        (claim(gpu("device.attributes['gpu.nvidia.com'].index == 0")), "no GPU matches"),
        (first_of(&[json!({ "count": 2 }), json!({})]), "nic-0 nic-1"),
        (with(first_of(&[json!({ "count": 3 }), json!({ "count": 2 })]), &aligned), "nic-1 nic-2"),
        (first_of(&[json!({ "count": 5 }), json!({ "count": 4 })]), "not enough free devices"),
        (first_of(&[json!({}), json!({ "deviceClassName": "absent" })]), "absent does not exist"),
        (first_of(&[json!({}), gpu("true")]), "different numbers of whole GPUs"),
        (first_of(&[gpu("true"), with(gpu("true"), &json!({ "count": 2 }))]), "different numbers of whole GPUs"),
        (first_of(&vec![json!({}); 65]), "more than 64 combinations"),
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

#[test]
fn an_allocation_has_the_name_and_configuration_of_its_alternative() {
    for class in ["nic", "gpu.nvidia.com"] {
        let mut lab = lab();
        lab.put(
            Kind::DeviceClass,
            class,
            json!({ "spec": { "config": [{}] } }),
        );
        let mut claim = first_of(
            &["false", "true", "true"]
                .map(|holds| with(cel(holds), &json!({ "deviceClassName": class }))),
        );
        claim["spec"]["devices"]["config"] =
            json!(["r", "r/0", "r/1"].map(|name| json!({ "requests": [name] })));
        lab.put(Kind::Claim, "c", claim);
        lab.pod("a", user("c"));
        assert_eq!(lab.accept(1, true).tasks[0].gpus.is_empty(), class == "nic");
        let devices = &lab.decide().writes[0].body["status"]["allocation"]["devices"];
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

/// The driver publishes so many whole GPUs, and the last GPU for VFIO. Another scheduler has allocated the device `held`.
fn passthrough(gpus: u32, held: &str) -> Lab {
    let mut lab = Lab::new();
    let device = |kind: &str, index: u32| {
        let (name, address) = (format!("{kind}-{index}"), format!("0000:0{index}:00.0"));
        let attributes = json!({ "type": { "string": kind }, "uuid": { "string": name }, "resource.kubernetes.io/pciBusID": { "string": address } });
        json!({ "name": name, "attributes": attributes })
    };
    let devices = Vec::from_iter(
        (0..gpus)
            .map(|index| device("gpu", index))
            .chain([device("vfio", 3)]),
    );
    let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": devices });
    lab.put(Kind::Slice, "slice", json!({ "spec": spec }));
    let spec = cel("device.attributes['gpu.nvidia.com'].type == 'vfio'");
    lab.put(Kind::DeviceClass, "vfio", json!({ "spec": spec }));
    let results = json!([{ "driver": "gpu.nvidia.com", "pool": "n1", "device": held }]);
    lab.put(
        Kind::Claim,
        "other",
        json!({ "status": { "allocation": { "devices": { "results": results } } } }),
    );
    lab
}

#[test]
fn a_vfio_device_is_allocated_only_if_nobody_else_can_have_its_gpu() {
    for (published, of_agent, held, expected) in [
        (4, 4, "gpu-0", "away from its Berth agent"),
        (3, 3, "gpu-0", "vfio-3"),
        (4, 0, "gpu-0", "vfio-3"),
        (4, 0, "gpu-3", "not enough free devices"),
    ] {
        let mut lab = passthrough(published, held);
        lab.work.nodes[0].gpus.truncate(of_agent);
        lab.put(
            Kind::Claim,
            "c",
            claim(json!({ "deviceClassName": "vfio" })),
        );
        lab.pod("a", user("c"));
        lab.accept(1, true);
        let decision = lab.decide();
        assert!(
            allocated(&decision) == expected || told(&decision).contains(expected),
            "{expected}: {decision:?}"
        );
    }
}

#[test]
fn a_gpu_whose_vfio_device_is_allocated_is_withheld() {
    for (published, taken) in [(4, &[3][..]), (3, &[3]), (0, &[0, 1, 2, 3])] {
        assert_eq!(
            reported(&passthrough(published, "vfio-3").decide()).taken_gpus,
            taken
        );
    }
}

/// A leader on this node, or pending, whose worker is yet to be created.
fn awaiting(worker: &Value, node: &str) -> Lab {
    let mut lab = lab();
    lab.work.knows_workloads = true;
    let all = claim(json!({ "count": 3 }));
    lab.put(Kind::ClaimTemplate, "c", json!({ "spec": all }));
    lab.put(Kind::Claim, "c", all);
    let template: Value = worker
        .to_string()
        .replace("ClaimName", "ClaimTemplateName")
        .parse()
        .expect("JSON");
    let spec = json!({ "startupPolicy": "LeaderReady", "leaderWorkerTemplate": { "size": 2, "workerTemplate": template } });
    lab.put(Kind::LeaderWorkerSet, "w", json!({ "spec": spec }));
    lab.pod("a", member("0", &json!({ "spec": { "nodeName": node } })));
    lab
}

fn member(index: &str, pod: &Value) -> Value {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let labels = json!({ key("name"): "w", key("size"): "2", key("worker-index"): index });
    with(json!({ "metadata": { "labels": labels } }), pod)
}

#[test]
fn a_new_bridge_reserves_the_ports_and_devices_of_a_late_pod() {
    let pod = |container| json!({ "spec": { "containers": [container] } });
    let port = json!({ "ports": [{ "hostPort": 80 }] });
    for (worker, why) in [
        (pod(asks(json!({ "rdma/hca": "1" }))), "rdma/hca"),
        (pod(with(asks(json!({})), &port)), "host port 80"),
        (with(pod(asks(json!({}))), &user("c")), "the class nic"),
    ] {
        let mut gang = awaiting(&worker, "").accept(1, true);
        let mut lab = awaiting(&worker, "n1");
        lab.work.jobs.push(gang.clone());
        lab.pod("other", worker.clone());
        let selector = lab.accept(2, true).tasks[0].pod.selector;
        let decision = lab.decide();
        assert!(told(&decision).contains(why), "{decision:?}");
        assert!(!reported(&decision).selectors.contains(&selector));
        lab.pod("b", member("1", &worker));
        gang.tasks[1].pod = lab.decide().reports[0].takeovers[0].pod.clone();
        lab.work.jobs.push(gang);
        let decision = lab.decide();
        assert!(
            verbs(&decision) == [(Verb::Bind, "b")] || !allocated(&decision).is_empty(),
            "{decision:?}"
        );
    }
}

#[test]
fn the_adapter_of_a_failed_pod_is_reserved_while_its_placement_is_kept() {
    for (phase, verb) in [("Failed", Verb::PatchStatus), ("Succeeded", Verb::Bind)] {
        let (mut lab, bound) = (lab(), json!({ "spec": { "nodeName": "n1" } }));
        let worker = json!({ "spec": { "containers": [asks(json!({ "rdma/hca": "1" }))] } });
        lab.work.knows_workloads = true;
        lab.gang(2, &["a"], json!({}));
        lab.gang(2, &["b"], worker.clone());
        let mut gang = lab.accept(1, true);
        lab.gang(2, &["a"], bound.clone());
        lab.gang(
            2,
            &["b"],
            with(bound, &json!({ "status": { "phase": phase } })),
        );
        lab.pod("other", worker);
        let spec = lab.decide().submissions.remove(0);
        let waiting = job(2, &spec, false);
        lab.work.jobs.push(job(2, &spec, true));
        assert_eq!(verbs(&lab.decide()), [(verb, "other")]);
        gang.tasks[1].has_ended = true;
        lab.work.jobs.extend([gang, waiting.clone()]);
        assert!(
            reported(&lab.decide())
                .selectors
                .contains(&waiting.tasks[0].pod.selector)
        );
    }
}
