//! Claims that wait for their first consumer.

use berth_pods::{Kind, Outcome, Verb};
use serde_json::{Value, json};

use crate::fixture::{Lab, told, verbs, with};

const SELECTED: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

fn lab_with(class: Value) -> Lab {
    let mut lab = Lab::new();
    let waits = json!({ "volumeBindingMode": "WaitForFirstConsumer" });
    lab.put(Kind::StorageClass, "disk", with(waits, &class));
    lab
}

fn claim(lab: &mut Lab, name: &str, patch: Value) {
    let spec = json!({ "storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "2Gi" } } });
    lab.put(
        Kind::VolumeClaim,
        name,
        with(json!({ "spec": spec }), &patch),
    );
}

fn volume(lab: &mut Lab, name: &str, patch: Value) {
    let spec = json!({ "storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "capacity": { "storage": "3Gi" } });
    let free = json!({ "spec": spec, "status": { "phase": "Available" } });
    lab.put(Kind::Volume, name, with(free, &patch));
}

fn in_zone(zone: &str) -> Value {
    let term =
        json!({ "matchExpressions": [{ "key": "zone", "operator": "In", "values": [zone] }] });
    json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } })
}

fn provision(lab: &mut Lab, name: &str, zone: &str) {
    let bound = json!({ "status": { "phase": "Bound" } });
    volume(lab, name, with(in_zone(zone), &bound));
    claim(
        lab,
        name,
        with(bound, &json!({ "spec": { "volumeName": name } })),
    );
}

fn uses(name: &str) -> Value {
    json!({ "spec": { "volumes": [{ "persistentVolumeClaim": { "claimName": name } }] } })
}

/// A pod is placed, and its claim has the node.
fn selected() -> Lab {
    let mut lab = lab_with(json!({}));
    claim(&mut lab, "data", json!({}));
    lab.pod("a", uses("data"));
    lab.accept(1, true);
    let write = lab.decide().writes.remove(0);
    assert_eq!(write.body["metadata"]["annotations"][SELECTED], "n1");
    claim(&mut lab, "data", write.body);
    lab
}

#[test]
fn a_gang_keeps_its_places_until_all_its_volumes_are_there() {
    let mut lab = lab_with(json!({}));
    for (pod, name) in [("a", "x"), ("b", "y"), ("c", "y")] {
        claim(&mut lab, name, json!({}));
        lab.gang(3, &[pod], uses(name));
    }
    lab.accept(1, true);
    let decision = lab.decide();
    assert_eq!(
        verbs(&decision)[..2],
        [(Verb::Patch, "x"), (Verb::Patch, "y")]
    );
    for write in decision.writes {
        if write.kind == Kind::VolumeClaim {
            claim(&mut lab, &write.name.1, write.body.clone());
        }
        lab.bridge.on_outcome(write, Outcome::Done);
    }
    provision(&mut lab, "x", "a");
    let decision = lab.decide();
    assert_eq!(verbs(&decision), []);
    assert_eq!(
        told(&decision)
            .matches("y waits for its provisioner")
            .count(),
        3
    );
    provision(&mut lab, "y", "a");
    assert_eq!(
        verbs(&lab.decide()),
        ["a", "b", "c"].map(|pod| (Verb::Bind, pod))
    );
}

#[test]
fn a_volume_that_was_made_elsewhere_ends_the_attempt() {
    let mut lab = selected();
    provision(&mut lab, "data", "b");
    assert!(told(&lab.decide()).contains("attempt 1: node n1: a volume is out of reach"));
}

#[test]
fn gpus_do_not_wait_for_a_provisioner_for_ever() {
    let mut lab = selected();
    assert!(told(&lab.decide()).contains("has a placement"));
    lab.now_ms += 120_000;
    assert!(told(&lab.decide()).contains("gives up the places"));
    lab.work.ended.push(berth_types::JobId(1));
    lab.pod("a", uses("data"));
    let decision = lab.decide();
    assert!(
        decision.submissions.is_empty()
            && told(&decision).contains("for node n1, whose storage capacity")
    );
    provision(&mut lab, "data", "a");
    assert_eq!(lab.decide().submissions.len(), 1);
}

#[test]
fn a_node_where_a_provisioner_has_failed_is_left_alone_for_a_while() {
    let mut lab = selected();
    let matched = |decision: berth_pods::Decision| {
        let kubelet = decision.reports[0].kubelets[0].1.clone();
        kubelet.unwrap().selectors.len()
    };
    claim(&mut lab, "data", json!({}));
    let decision = lab.decide();
    assert!(told(&decision).contains("has failed to make such a volume"));
    assert_eq!(matched(decision), 0);
    lab.now_ms += 300_000;
    assert_eq!(matched(lab.decide()), 1);
}

#[test]
#[rustfmt::skip]
fn a_free_volume_that_will_do_goes_before_a_new_one() {
    let spec = |spec| json!({ "spec": spec });
    for (patch, picked) in [
        (json!({}), "small"),
        (in_zone("a"), "small"),
        (in_zone("b"), "tall"),
        (spec(json!({ "capacity": { "storage": "1Gi" } })), "tall"),
        (spec(json!({ "capacity": { "storage": "1Ti" } })), "tall"),
        (spec(json!({ "storageClassName": "other" })), "tall"),
        (spec(json!({ "volumeMode": "Block" })), "tall"),
        (spec(json!({ "accessModes": ["ReadOnlyMany"] })), "tall"),
        (spec(json!({ "claimRef": { "namespace": "vision", "name": "data", "uid": "earlier" } })), "tall"),
        (json!({ "metadata": { "labels": { "set": "other" } } }), "tall"),
        (json!({ "status": { "phase": "Released" } }), "tall"),
    ] {
        let (mut lab, labels) = (lab_with(json!({})), json!({ "metadata": { "labels": { "set": "images" } } }));
        volume(&mut lab, "small", with(labels.clone(), &patch));
        volume(&mut lab, "tall", with(labels, &spec(json!({ "capacity": { "storage": "9Gi" } }))));
        claim(&mut lab, "data", spec(json!({ "selector": { "matchLabels": { "set": "images" } } })));
        lab.pod("a", uses("data"));
        lab.accept(1, true);
        let decision = lab.decide();
        assert_eq!(verbs(&decision), [(Verb::Patch, picked)], "{patch}");
        volume(&mut lab, picked, decision.writes[0].body.clone());
        assert_eq!(verbs(&lab.decide()), [], "{patch}");
    }
}

#[test]
fn no_volume_is_taken_unless_the_whole_gang_gets_them() {
    for (second, per_node) in [("y", 1), ("x", 0)] {
        let mut lab = lab_with(json!({ "provisioner": NO_PROVISIONER }));
        volume(&mut lab, "only", json!({}));
        for (pod, name) in [("a", "x"), ("b", second)] {
            claim(&mut lab, name, json!({}));
            lab.gang(2, &[pod], uses(name));
        }
        assert_eq!(
            lab.decide().submissions[0].groups[0].resources.per_node,
            per_node
        );
        lab.accept(1, true);
        let is_taken = verbs(&lab.decide()).contains(&(Verb::Patch, "only"));
        assert_eq!(is_taken, second == "x");
    }
}

#[test]
fn pods_that_vie_for_free_volumes_go_one_by_one() {
    for (provisioner, at_once) in [(NO_PROVISIONER, 1), ("disks", 2)] {
        let mut lab = lab_with(json!({ "provisioner": provisioner }));
        for name in ["a", "b"] {
            claim(&mut lab, name, json!({}));
            lab.pod(name, uses(name));
        }
        assert_eq!(lab.decide().submissions.len(), at_once);
    }
}

#[test]
#[rustfmt::skip]
fn a_pod_is_told_what_its_volume_lacks() {
    let elsewhere = json!({ "allowedTopologies": [{ "matchLabelExpressions": [{ "key": "zone", "values": ["b"] }] }] });
    let ephemeral = json!({ "spec": { "volumes": [{ "name": "data", "ephemeral": {} }] } });
    for (class, patch, pod, expected) in [
        (elsewhere, json!({}), uses("a-data"), "outside the allowedTopologies"),
        (json!({ "provisioner": NO_PROVISIONER }), json!({}), uses("a-data"), "no free volume"),
        (json!({ "volumeBindingMode": "Immediate" }), json!({}), uses("a-data"), "is not bound: "),
        (json!({}), json!({ "spec": { "storageClassName": "gp3" } }), uses("a-data"), "gp3 does not exist"),
        (json!({}), json!({ "spec": { "volumeName": "v" } }), uses("a-data"), "to the volume v yet"),
        (json!({}), json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } }), uses("a-data"), "is being deleted"),
        (json!({}), json!({}), ephemeral, "not made for this pod"),
    ] {
        let mut lab = lab_with(class);
        claim(&mut lab, "a-data", patch);
        lab.pod("a", pod);
        let mut decision = lab.decide();
        if !decision.submissions.is_empty() {
            lab.accept(1, false);
            decision = lab.decide();
        }
        assert!(told(&decision).contains(expected), "{}", told(&decision));
    }
}
