//! Which pods become one job.

use berth_pods::Kind;
use berth_types::pods::{PodJob, StopKind};
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, job, told, with};

fn sizes(lab: &mut Lab) -> Vec<u32> {
    lab.decide()
        .submissions
        .iter()
        .map(|spec| spec.min_workers())
        .collect()
}

fn labels(labels: Value) -> Value {
    json!({ "metadata": { "labels": labels } })
}

fn running() -> Value {
    json!({ "spec": { "nodeName": "n1" }, "status": { "phase": "Running" } })
}

#[test]
#[rustfmt::skip]
fn each_controller_says_how_many_of_three_pods_start_at_once() {
    let plain = json!({ "metadata": { "ownerReferences": [{ "apiVersion": "batch/v1", "kind": "Job", "name": "w", "controller": true }] } });
    let of_job = with(plain.clone(), &json!({ "spec": { "subdomain": "w" } }));
    let torchrun = with(plain.clone(), &json!({ "spec": { "containers": [{ "image": "i", "args": ["--rdzv-endpoint=w"] }] } }));
    let says = |word| with(of_job.clone(), &json!({ "metadata": { "annotations": { "berth/gang": word } } }));
    let of_set = labels(json!({ "jobset.sigs.k8s.io/jobset-name": "w", "jobset.sigs.k8s.io/replicatedjob-name": "node" }));
    let set = |after| json!({ "replicatedJobs": [{ "name": "node", "replicas": 3 }, { "name": "launcher", "dependsOn": after }] });
    let of_lws = labels(json!({ "leaderworkerset.sigs.k8s.io/name": "w", "leaderworkerset.sigs.k8s.io/size": "4" }));
    let of_group = json!({ "spec": { "schedulingGroup": { "podGroupName": "w" } } });
    let of_kueue = labels(json!({ "kueue.x-k8s.io/pod-group-name": "w", "kueue.x-k8s.io/pod-group-total-count": "3" }));
    for (kind, spec, pod, expected) in [
        (Kind::Job, json!({ "parallelism": 3 }), plain, vec![1; 3]),
        (Kind::Job, json!({ "parallelism": 3 }), torchrun, vec![3]),
        (Kind::Job, json!({ "parallelism": 3 }), of_job.clone(), vec![3]),
        (Kind::Job, json!({ "parallelism": 4 }), of_job.clone(), vec![]),
        (Kind::Job, json!({ "parallelism": 9, "completions": 3 }), of_job.clone(), vec![3]),
        (Kind::Job, json!({ "parallelism": 3, "completions": 9 }), of_job.clone(), vec![1; 3]),
        (Kind::Job, json!({ "parallelism": 3, "completions": 9 }), says("True "), vec![3]),
        (Kind::Job, json!({ "parallelism": 4 }), says("false"), vec![1; 3]),
        (Kind::JobSet, set(json!([])), of_set.clone(), vec![]),
        (Kind::JobSet, set(json!([{ "name": "node", "status": "Ready" }])), of_set, vec![3]),
        (Kind::LeaderWorkerSet, json!({}), of_lws.clone(), vec![]),
        (Kind::LeaderWorkerSet, json!({ "startupPolicy": "LeaderReady" }), of_lws, vec![]),
        (Kind::PodGroup, json!({ "schedulingPolicy": { "gang": { "minCount": 3 } } }), of_group.clone(), vec![3]),
        (Kind::PodGroup, json!({ "schedulingPolicy": { "basic": {} } }), of_group.clone(), vec![1; 3]),
        (Kind::PodGroup, json!({ "resourceClaims": { "topology": [] } }), of_group, vec![]),
        (Kind::Volcano, json!({ "minMember": 2 }), labels(json!({ "scheduling.k8s.io/group-name": "w" })), vec![2]),
        (Kind::Job, json!({}), labels(json!({ "gang.scheduling.koordinator.sh/name": "w", "gang.scheduling.koordinator.sh/min-available": "3" })), vec![3]),
        (Kind::Job, json!({}), of_kueue.clone(), vec![3]),
        (Kind::Job, json!({}), with(of_kueue, &labels(json!({ "kueue.x-k8s.io/pod-group-fast-admission": "true" }))), vec![1; 3]),
        (Kind::Job, json!({}), json!({ "spec": { "schedulingGates": [{ "name": "x" }] } }), vec![]),
        (Kind::Job, json!({}), json!({ "spec": { "schedulerName": "default-scheduler" } }), vec![]),
    ] {
        let mut lab = Lab::new();
        lab.put(kind, "w", json!({ "spec": spec }));
        ["a", "b", "c"].iter().for_each(|name| lab.pod(name, pod.clone()));
        assert_eq!(sizes(&mut lab), expected, "{spec} {pod}");
    }
}

#[test]
fn an_earlier_run_of_the_same_name_does_not_count() {
    let mut lab = Lab::new();
    lab.gang(
        2,
        &["a", "b"],
        with(running(), &json!({ "status": { "phase": "Succeeded" } })),
    );
    lab.gang(2, &["c"], json!({}));
    assert!(told(&lab.decide()).contains("starts with 2 pods at once, and has 1"));
}

#[test]
fn a_gang_that_was_scaled_down_gets_its_pods_after_a_while() {
    let mut lab = Lab::new();
    lab.gang(4, &["a"], running());
    lab.gang(4, &["b", "c"], json!({}));
    assert!(sizes(&mut lab).is_empty());
    lab.now_ms += 60_000;
    assert_eq!(sizes(&mut lab), [2]);
}

#[test]
fn a_work_queue_that_is_scaled_up_takes_what_is_free() {
    let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": "w", "controller": true });
    for (subdomain, expected) in [(json!(null), vec![1, 1]), (json!("w"), vec![2])] {
        let mut lab = Lab::new();
        let pod = json!({ "metadata": { "ownerReferences": [owner] }, "spec": { "subdomain": subdomain } });
        lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 3 } }));
        lab.pod("a", with(pod.clone(), &running()));
        ["b", "c"]
            .iter()
            .for_each(|name| lab.pod(name, pod.clone()));
        assert_eq!(sizes(&mut lab), expected);
    }
}

#[test]
fn a_replacement_goes_first_and_leaves_with_its_gang() {
    let mut lab = Lab::new();
    lab.gang(2, &["a", "b"], json!({}));
    let first = lab.accept(1, true);
    lab.gang(2, &["a"], running());
    lab.gang(
        2,
        &["b"],
        with(running(), &json!({ "status": { "phase": "Failed" } })),
    );
    lab.gang(2, &["c"], json!({}));
    assert!(
        lab.decide().submissions[0]
            .pods
            .as_ref()
            .unwrap()
            .completes_gang
    );
    let second = lab.accept(2, true);
    lab.gang(2, &["c"], running());
    lab.work.jobs.push(PodJob {
        stop: Some("quota".into()),
        is_evicted: true,
        ..first
    });
    let stop = lab.decide().reports[0].stops[0].clone();
    assert_eq!((stop.job, stop.kind), (second.id, StopKind::Evict));
}

#[test]
fn pods_with_one_host_port_get_a_node_each() {
    let mut lab = Lab::new();
    for (name, cpu) in [("master", "1"), ("worker", "3")] {
        let container = with(
            asks(json!({ "cpu": cpu })),
            &json!({ "ports": [{ "hostPort": 23456 }] }),
        );
        lab.gang(2, &[name], json!({ "spec": { "containers": [container] } }));
    }
    let group = lab.decide().submissions[0].groups[0].clone();
    assert_eq!(
        (
            group.min_workers,
            group.resources.per_node,
            group.resources.millicpu
        ),
        (2, 1, 3_000)
    );
}

fn shuns(term: Value) -> Value {
    let own = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": { "matchLabels": { "app": "llm" } } });
    let all = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [with(own, &term)] });
    json!({ "spec": { "affinity": { "podAntiAffinity": all } } })
}

#[test]
fn pods_that_shun_their_like_get_a_node_each() {
    for (app, per_node) in [("llm", 1), ("web", 0)] {
        let mut lab = Lab::new();
        for name in ["a", "b"] {
            let own = labels(json!({ "app": app, "index": name }));
            lab.gang(2, &[name], with(shuns(json!({})), &own));
        }
        let groups = lab.decide().submissions.remove(0).groups;
        assert_eq!((groups.len(), groups[0].resources.per_node), (1, per_node));
    }
}

#[test]
fn replicas_that_shun_each_other_go_one_by_one_while_there_is_room() {
    let mut lab = Lab::new();
    let replica = with(shuns(json!({})), &labels(json!({ "app": "llm" })));
    ["a", "b", "c", "d"]
        .iter()
        .for_each(|name| lab.pod(name, replica.clone()));
    assert_eq!(sizes(&mut lab), [1]);
    lab.pod("a", with(replica, &running()));
    let decision = lab.decide();
    let kubelet = decision.reports[0].kubelets[0].1.as_ref().unwrap();
    assert_eq!(
        (decision.submissions.len(), kubelet.selectors.len()),
        (1, 0)
    );
    lab.work.jobs.push(job(2, &decision.submissions[0], false));
    assert_eq!(sizes(&mut lab), [1, 1]);
}

#[test]
#[rustfmt::skip]
fn anti_affinity_keeps_a_pod_off_the_node_of_those_that_it_means() {
    let unless = |app| json!({ "labelSelector": { "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": [app] }] } });
    for (term, is_kept_off) in [
        (json!({}), true),
        (unless("web"), true),
        (unless("llm"), false),
        (json!({ "labelSelector": null }), false),
        (json!({ "namespaces": ["speech"] }), false),
        (json!({ "namespaces": ["speech", "vision"] }), true),
        (json!({ "namespaces": ["speech"], "namespaceSelector": { "matchLabels": {} } }), true),
    ] {
        let mut lab = Lab::new();
        lab.pod("first", labels(json!({ "app": "llm" })));
        lab.accept(1, true);
        lab.pod("second", shuns(term.clone()));
        lab.accept(2, true);
        assert_eq!(told(&lab.decide()).contains("podAntiAffinity rules out"), is_kept_off, "{term}");
    }
}

#[test]
#[rustfmt::skip]
fn what_is_not_checked_holds_up_the_gang_with_its_reason() {
    let claim = |name| json!({ "spec": { "resourceClaims": [{ "resourceClaimName": name }] } });
    for (pod, expected) in [
        (shuns(json!({ "namespaceSelector": { "matchLabels": { "team": "a" } } })), "list the namespaces"),
        (json!({ "spec": { "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] } }), "data is not bound"),
        (json!({ "metadata": { "annotations": { "berth/expected": "2" } } }), "with its unit"),
        (json!({ "metadata": { "annotations": { "berth/qeue": "x" } } }), "Berth knows"),
        (json!({ "metadata": { "annotations": { "gpu-fraction": "0.5" } } }), "a whole GPU"),
        (claim("nic"), "DeviceClass nic does not exist"),
        (claim("none"), "none does not exist"),
    ] {
        let mut lab = Lab::new();
        lab.put(Kind::VolumeClaim, "data", json!({}));
        lab.put(Kind::Claim, "nic", json!({ "spec": { "devices": { "requests": [{ "exactly": { "deviceClassName": "nic" } }] } } }));
        lab.gang(2, &["a"], pod);
        lab.gang(2, &["b"], json!({}));
        let decision = lab.decide();
        assert_eq!((told(&decision).matches(expected).count(), decision.submissions.len()), (2, 0), "{}", told(&decision));
    }
}

#[test]
fn half_a_gang_does_not_hold_its_gpus_for_ever() {
    let mut lab = Lab::new();
    lab.gang(2, &["a", "b"], json!({}));
    let first = lab.accept(1, true);
    lab.gang(2, &["a"], running());
    lab.gang(
        2,
        &["b"],
        with(running(), &json!({ "status": { "phase": "Failed" } })),
    );
    lab.gang(2, &["c"], json!({}));
    lab.accept(2, false);
    assert_eq!(lab.decide().reports[0].stops, []);
    lab.now_ms += 300_000;
    let stop = lab.decide().reports[0].stops[0].clone();
    assert_eq!((stop.job, stop.kind), (first.id, StopKind::Evict));
}
