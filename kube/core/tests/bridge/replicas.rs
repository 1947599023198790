//! Time-sliced and MPS nodes.

use berth_pods::{Kind, Verb};
use berth_types::pods::PodNode;
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, events, job, reported, told, verbs, with};

const GPU: &str = "nvidia.com/gpu";
const NAMES: [&str; 2] = [GPU, "nvidia.com/gpu.shared"];

fn offers(name: &str, count: u32) -> Value {
    json!({ "status": { "capacity": { name: count }, "allocatable": { name: count } } })
}

fn user(name: &str) -> Value {
    json!({ "spec": { "containers": [asks(json!({ name: "1" }))] } })
}

/// The node has two replicas of each GPU, and a pod wants one.
fn lab(name: &str) -> Lab {
    let mut lab = Lab::new();
    lab.node(offers(name, 8));
    lab.pod("a", user(name));
    lab
}

fn second_node(lab: &mut Lab, node: Value) {
    lab.work.nodes.push(PodNode {
        name: "n2".into(),
        ..lab.work.nodes[0].clone()
    });
    let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }], "allocatable": { "pods": "110" } });
    lab.put(Kind::Node, "n2", with(node, &json!({ "status": status })));
}

#[test]
fn each_replica_takes_a_pod_which_is_told_that_no_quota_counts_it() {
    for name in NAMES {
        let mut lab = lab(name);
        (0..8).for_each(|pod| lab.pod(&pod.to_string(), user(name)));
        let decision = lab.decide();
        let kubelet = reported(&decision);
        assert_eq!(
            (
                kubelet.picks_gpus,
                kubelet.taken_gpus.len(),
                kubelet.selectors.len()
            ),
            (true, 4, 1)
        );
        lab.work.jobs.extend(
            (1..)
                .zip(&decision.submissions)
                .map(|(id, spec)| job(id, spec, true)),
        );
        let decision = lab.decide();
        assert_eq!(events(&decision).matches("GPU quotas").count(), 8);
        assert!(told(&decision).contains("job 9 gives up"));
    }
}

#[test]
fn no_replica_is_given_beside_a_plain_job_or_a_failed_gpu() {
    for name in NAMES {
        for is_out in [true, false] {
            let mut lab = lab(name);
            let agent = &mut lab.work.nodes[0];
            (agent.gpus[0].is_out, agent.has_plain_jobs) = (is_out, !is_out);
            assert!(reported(&lab.decide()).selectors.is_empty());
        }
    }
}

#[test]
fn a_pod_that_allows_whole_gpus_waits_for_those() {
    let taints = json!({ "taints": [{ "key": "t", "effect": "NoSchedule" }] });
    for (node, pod, gpus) in [
        (json!({}), json!({}), 1),
        (json!({ "unschedulable": true }), json!({}), 1),
        (taints, json!({}), 0),
        (json!({}), json!({ "nodeSelector": { "zone": "a" } }), 0),
    ] {
        let mut lab = lab(GPU);
        second_node(&mut lab, with(offers(GPU, 4), &json!({ "spec": node })));
        lab.pod("a", with(user(GPU), &json!({ "spec": pod })));
        let decision = lab.decide();
        assert_eq!(decision.submissions[0].groups[0].resources.devices(), gpus);
        assert_eq!(reported(&decision).selectors.is_empty(), gpus == 1);
    }
}

#[test]
fn a_placement_for_a_replica_gets_no_whole_gpu() {
    let mut lab = lab(GPU);
    lab.accept(1, true);
    lab.node(offers(GPU, 4));
    assert_eq!(verbs(&lab.decide()), [(Verb::PatchStatus, "a")]);
}

#[test]
fn too_many_replicas_in_a_container_are_no_fault_of_the_node() {
    for (message, nodes) in [
        ("maximum request size for shared resources is 1", 0),
        ("unknown device", 1),
    ] {
        let mut lab = lab(GPU);
        lab.accept(1, true);
        let status =
            json!({ "phase": "Failed", "reason": "UnexpectedAdmissionError", "message": message });
        lab.pod(
            "a",
            json!({ "spec": { "nodeName": "n1" }, "status": status }),
        );
        lab.decide();
        assert_eq!(lab.bridge.counts().rejecting_nodes, nodes);
    }
}

#[test]
fn a_pod_waits_for_whole_gpus_while_their_plugin_is_away() {
    let mut lab = lab(GPU);
    second_node(&mut lab, offers(GPU, 0));
    assert_eq!(lab.decide().submissions[0].groups[0].resources.devices(), 1);
}

#[test]
fn a_gang_is_divided_by_the_replicas_that_are_free() {
    let mut lab = Lab::new();
    lab.node(offers(GPU, 8));
    second_node(&mut lab, offers(GPU, 8));
    for (id, node) in [(1, "n1"), (2, "n2")] {
        let pod = json!({ "spec": { "containers": [asks(json!({ GPU: "6" }))] } });
        lab.pod(node, pod.clone());
        lab.accept(id, true);
        lab.work.jobs[0].tasks[0].node = node.into();
        lab.pod(node, with(pod, &json!({ "spec": { "nodeName": node } })));
    }
    lab.gang(4, &["a", "b", "c", "d"], user(GPU));
    assert_eq!(lab.decide().submissions[0].groups[0].resources.per_node, 2);
}
