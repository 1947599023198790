//! Queue, team and QOS, and what a pod asks for in vain.

use berth_pods::{Bridge, Kind, Settings};
use berth_types::pods::StopKind;
use serde_json::{Value, json};

use crate::fixture::{Lab, events, told};

fn labelled(labels: Value) -> Value {
    json!({ "metadata": { "labels": labels } })
}

#[test]
#[rustfmt::skip]
fn a_pod_or_its_owner_names_queue_team_and_qos() {
    for (pod, owner, expected) in [
        (json!({ "berth/queue": "q", "berth/qos": "low" }), json!({ "berth/queue": "r", "berth/team": "t" }), ["q", "t", "low"]),
        (json!({ "kueue.x-k8s.io/queue-name": "q" }), json!({}), ["vision", "", ""]),
        (json!({ "kai.scheduler/queue": "q" }), json!({}), ["q", "", ""]),
    ] {
        let mut lab = Lab::new();
        lab.bridge = Bridge::new(Settings { queue_labels: vec!["kai.scheduler/queue".into()], ..Settings::default() });
        lab.gang(1, &["a"], labelled(pod));
        lab.put(Kind::Coscheduling, "g", labelled(owner));
        let spec = lab.decide().submissions.remove(0);
        let named = spec.booking.unwrap_or_default();
        assert_eq!([&spec.queue, &named.account, &named.qos], expected);
    }
}

#[test]
fn a_pending_gang_follows_its_labels_and_must_agree() {
    let mut lab = Lab::new();
    lab.gang(2, &["a", "b"], labelled(json!({ "berth/queue": "q" })));
    let id = lab.accept(1, false).id;
    lab.gang(2, &["b"], labelled(json!({ "berth/queue": "r" })));
    assert_eq!(lab.decide().reports[0].stops[0].kind, StopKind::Withdraw);
    lab.work.ended.push(id);
    assert!(told(&lab.decide()).contains("berth/queue is both `q` and `r`"));
}

#[test]
#[rustfmt::skip]
fn an_event_says_what_has_no_effect() {
    for (pod, expected) in [
        (labelled(json!({ "kai.scheduler/queue": "vision", "volcano.sh/job-name": "j" })), None),
        (labelled(json!({ "kai.scheduler/queue": "q" })), Some("the queue is vision")),
        (labelled(json!({ "volcano.sh/anything": "1" })), Some("only Volcano")),
        (labelled(json!({ "berth/within": "rack" })), Some("make it an annotation")),
        (json!({ "spec": { "topologySpreadConstraints": [{ "whenUnsatisfiable": "ScheduleAnyway" }] } }), Some("use DoNotSchedule")),
        (json!({ "spec": { "affinity": { "nodeAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": [{}] } } } }), Some("preferred nodeAffinity")),
    ] {
        let mut lab = Lab::new();
        lab.pod("a", pod);
        lab.accept(1, true);
        let events = lab.decide().writes.remove(0).events;
        assert_eq!(events.len(), 1 + expected.iter().len());
        assert!(expected.is_none_or(|words| events[1].to_string().contains(words)), "{events:?}");
    }
}

#[test]
#[rustfmt::skip]
fn an_event_says_what_was_not_checked() {
    let tainted = json!({ "spec": { "taints": [{ "key": "t", "effect": "PreferNoSchedule" }] } });
    let term = json!({ "topologyKey": "zone", "labelSelector": { "matchLabels": { "app": "a" } }, "namespaces": ["speech"], "namespaceSelector": { "matchLabels": { "team": "a" } } });
    let apart = json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] } });
    for (node, pod, expected) in [
        (tainted.clone(), json!({}), Some("t:PreferNoSchedule")),
        (tainted, json!({ "spec": { "tolerations": [{ "key": "t" }] } }), None),
        (json!({}), labelled(json!({ "app": "a" })), Some("selects namespaces by label")),
        (json!({}), json!({ "spec": { "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] } }), Some("attached CSI volumes")),
    ] {
        let mut lab = Lab::new();
        lab.node(node);
        lab.put(Kind::Pod, "theirs", json!({ "spec": { "nodeName": "n1", "affinity": apart } }));
        lab.put(Kind::VolumeClaim, "data", json!({ "spec": { "volumeName": "v" }, "status": { "phase": "Bound" } }));
        lab.put(Kind::Volume, "v", json!({ "spec": { "csi": {} } }));
        lab.pod("a", pod);
        lab.accept(1, true);
        let events = events(&lab.decide());
        assert_eq!(events.contains(expected.unwrap_or("not checked")), expected.is_some(), "{events}");
    }
}

#[test]
fn the_labels_of_a_train_job_count_for_the_pods_of_its_job_set() {
    let mut lab = Lab::new();
    lab.put(
        Kind::TrainJob,
        "w",
        labelled(json!({ "berth/queue": "q", "kueue.x-k8s.io/priority-class": "high" })),
    );
    lab.put(Kind::JobSet, "w", json!({}));
    lab.pod(
        "a",
        labelled(json!({ "jobset.sigs.k8s.io/jobset-name": "w" })),
    );
    assert_eq!(lab.decide().submissions[0].queue, "q");
    lab.accept(1, true);
    assert!(events(&lab.decide()).contains("kueue.x-k8s.io/priority-class"));
}
