//! A workload keeps its placements for later pods, and no kubelet is waited for without end.

use berth_pods::{Decision, Kind, Verb};
use berth_types::pods::{PodJob, PodReport, PodStep, StopKind};
use serde_json::{Value, json};

use crate::fixture::{Lab, verbs, with};

fn lab() -> Lab {
    let mut lab = Lab::new();
    lab.work.knows_workloads = true;
    lab
}

fn report(decision: Decision) -> PodReport {
    decision.reports.into_iter().next().unwrap_or_default()
}

fn owned(api: &str, kind: &str, labels: Value) -> Value {
    let owner =
        json!({ "apiVersion": api, "kind": kind, "name": "w", "uid": "w", "controller": true });
    json!({ "metadata": { "ownerReferences": [owner], "labels": labels }, "spec": { "subdomain": "w" } })
}

fn member() -> Value {
    owned("batch/v1", "Job", json!({ "app": "w" }))
}

fn bound(status: Value) -> Value {
    with(
        member(),
        &json!({ "spec": { "nodeName": "n1" }, "status": status }),
    )
}

/// A Job whose pod `a` runs, and whose pod `b` is as given.
fn gang_with(b: Value) -> (Lab, PodJob) {
    let mut lab = lab();
    lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 2 } }));
    ["a", "b"].iter().for_each(|name| lab.pod(name, member()));
    lab.accept(1, true);
    lab.work.jobs[0].tasks[0].runs = true;
    lab.pod("a", bound(json!({ "phase": "Running" })));
    lab.pod("b", b);
    let job = lab.work.jobs[0].clone();
    (lab, job)
}

/// Has the masters carry out the next takeover.
fn take_over(lab: &mut Lab, job: &mut PodJob) {
    let decision = lab.decide();
    assert_eq!(decision.submissions, []);
    job.tasks[1].pod = report(decision).takeovers.remove(0).pod;
    lab.work.jobs.push(job.clone());
}

#[test]
#[rustfmt::skip]
fn all_that_an_owner_declares_is_admitted_at_once() {
    let template = json!({ "spec": { "containers": [{ "name": "c", "image": "i", "resources": { "limits": { "nvidia.com/gpu": 2 } } }] } });
    let set = |status| json!({ "replicatedJobs": [
        { "name": "node", "replicas": 2 },
        { "name": "launcher", "dependsOn": [{ "name": "node", "status": status }], "template": { "spec": { "template": template } } },
    ] });
    let of_set = |role| owned("batch/v1", "Job", json!({ "jobset.sigs.k8s.io/jobset-name": "w", "jobset.sigs.k8s.io/replicatedjob-name": role }));
    let leader = json!({ "leaderworkerset.sigs.k8s.io/name": "w", "leaderworkerset.sigs.k8s.io/size": "3", "leaderworkerset.sigs.k8s.io/worker-index": "0" });
    let torch = |role| owned("kubeflow.org/v1", "PyTorchJob", json!({ "training.kubeflow.org/replica-type": role }));
    let replicas = json!({ "pytorchReplicaSpecs": { "Master": {}, "Worker": { "replicas": 2 } } });
    let mpi = json!({ "training.kubeflow.org/operator-name": "mpi-operator", "training.kubeflow.org/job-name": "w", "training.kubeflow.org/job-role": "worker" });
    let ray = |group| owned("ray.io/v1", "RayCluster", json!({ "ray.io/group": group }));
    let rays = |scales| json!({ "enableInTreeAutoscaling": scales, "workerGroupSpecs": [{ "groupName": "g", "replicas": 2, "minReplicas": 1 }] });
    for (kind, spec, pods, roles, gpus) in [
        (Kind::JobSet, set("Ready"), vec![of_set("node"); 2], "node node launcher", 2),
        (Kind::JobSet, set("Complete"), vec![of_set("node"); 2], "node node", 0),
        (Kind::LeaderWorkerSet, json!({ "startupPolicy": "LeaderReady", "leaderWorkerTemplate": { "size": 3, "workerTemplate": template } }), vec![owned("apps/v1", "StatefulSet", leader)], "leader worker worker", 4),
        (Kind::PyTorchJob, replicas.clone(), vec![torch("worker"); 2], "", 0),
        (Kind::PyTorchJob, replicas.clone(), ["worker", "worker", "master"].map(torch).into(), "worker worker master", 0),
        (Kind::PyTorchJob, with(replicas.clone(), &json!({ "runPolicy": { "schedulingPolicy": { "minAvailable": 2 } } })), vec![torch("worker"); 2], "", 0),
        (Kind::PyTorchJob, with(replicas.clone(), &json!({ "runPolicy": { "suspend": true } })), ["worker", "worker", "master"].map(torch).into(), "", 0),
        (Kind::PyTorchJob, with(replicas, &json!({ "elasticPolicy": { "minReplicas": 2 } })), ["worker", "worker", "master"].map(torch).into(), "worker master", 0),
        (Kind::MpiJob, json!({ "runPolicy": { "schedulingPolicy": { "minAvailable": 2 } }, "mpiReplicaSpecs": { "Launcher": { "template": template }, "Worker": { "replicas": 2 } } }), vec![owned("kubeflow.org/v2beta1", "MPIJob", mpi.clone())], "", 0),
        (Kind::MpiJob, json!({ "mpiReplicaSpecs": { "Launcher": { "template": template }, "Worker": {} } }), vec![owned("kubeflow.org/v2beta1", "MPIJob", mpi)], "worker launcher", 2),
        (Kind::RayCluster, rays(false), ["g", "g", "headgroup"].map(ray).into(), "g g headgroup", 0),
        (Kind::RayCluster, rays(true), ["g", "g", "headgroup"].map(ray).into(), "g headgroup", 0),
    ] {
        let mut lab = lab();
        lab.put(kind, "w", json!({ "spec": spec }));
        pods.into_iter().enumerate().for_each(|(number, pod)| lab.pod(&format!("p{number}"), pod));
        let mut jobs = lab.decide().submissions;
        assert!(jobs.len() <= 1, "{spec}");
        let job = jobs.pop().unwrap_or_default();
        let members = job.pods.iter().flat_map(|pods| &pods.members).map(|pod| pod.role.as_str());
        assert_eq!((&*Vec::from_iter(members).join(" "), job.min_milligpu()), (roles, 1_000 * gpus), "{spec}");
        if job.pods.is_some() {
            lab.accept(1, false);
            assert_eq!(report(lab.decide()).stops, [], "{spec}");
        }
    }
}

#[test]
fn a_replacement_gets_the_placement_of_the_failed_pod() {
    let (mut lab, mut job) = gang_with(bound(json!({ "phase": "Failed" })));
    assert_eq!(report(lab.decide()).tasks, []);
    lab.now_ms += 600_000;
    lab.pod("c", member());
    take_over(&mut lab, &mut job);
    assert_eq!(verbs(&lab.decide()), [(Verb::Bind, "c")]);
}

#[test]
fn a_replacement_waits_for_a_pod_that_is_still_terminating() {
    let deleted = json!({ "metadata": { "deletionTimestamp": "1970-01-01T00:00:30Z" } });
    let (mut lab, _) = gang_with(with(bound(json!({})), &deleted));
    lab.pod("c", member());
    let decision = lab.decide();
    assert!(decision.submissions.is_empty());
    let before = report(decision);
    assert!(before.takeovers.is_empty() && before.tasks.is_empty());
    lab.now_ms += 330_000;
    let after = report(lab.decide());
    let kubelet = after.kubelets[0].1.as_ref().unwrap();
    assert_eq!(
        (after.tasks[0].step, kubelet.millicpu),
        (PodStep::Dismissed, 7_000)
    );
}

#[test]
fn a_placement_is_freed_once_no_pod_can_take_it() {
    let changes: [fn(&mut Lab); 6] = [
        |lab| lab.now_ms += 660_000,
        |lab| lab.node(json!({ "spec": { "unschedulable": true } })),
        |lab| lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 1 } })),
        |lab| {
            lab.put(
                Kind::Job,
                "w",
                json!({ "spec": { "parallelism": 2, "suspend": true } }),
            )
        },
        |lab| {
            lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 2 }, "status": { "conditions": [{ "type": "Failed", "status": "True" }] } }))
        },
        |lab| {
            lab.pod(
                "c",
                with(
                    member(),
                    &json!({ "spec": { "nodeSelector": { "zone": "b" } } }),
                ),
            );
            assert_eq!(lab.decide().submissions.len(), 1);
        },
    ];
    for change in changes {
        let (mut lab, _) = gang_with(bound(json!({ "phase": "Failed" })));
        lab.decide();
        change(&mut lab);
        assert_eq!(report(lab.decide()).tasks[0].uid, "b");
    }
}

#[test]
fn a_replacement_that_cannot_be_bound_is_let_go_and_the_rest_runs_on() {
    let (mut lab, mut job) = gang_with(bound(json!({ "phase": "Failed" })));
    lab.pod("c", member());
    take_over(&mut lab, &mut job);
    lab.node(json!({ "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } }));
    let mark = lab.decide().writes.remove(0).body;
    lab.pod("c", with(member(), &mark));
    take_over(&mut lab, &mut job);
    let decision = lab.decide();
    assert!(
        decision.submissions[0]
            .pods
            .as_ref()
            .unwrap()
            .completes_gang
    );
    let report = report(decision);
    assert_eq!((report.tasks.len(), report.stops.len()), (1, 0));
}

#[test]
fn a_node_that_rejects_a_pod_gets_none_for_a_while() {
    let takes_pods = |lab: &mut Lab| {
        !report(lab.decide())
            .kubelets
            .remove(0)
            .1
            .unwrap()
            .selectors
            .is_empty()
    };
    let (mut lab, _) = gang_with(bound(
        json!({ "phase": "Failed", "reason": "SysctlForbidden" }),
    ));
    assert!(takes_pods(&mut lab));
    let (mut lab, _) = gang_with(bound(
        json!({ "phase": "Failed", "reason": "UnexpectedAdmissionError" }),
    ));
    assert!(!takes_pods(&mut lab));
    lab.now_ms += 30_000;
    assert!(takes_pods(&mut lab));
}

#[test]
fn a_gang_leaves_if_a_pod_never_starts_but_not_while_an_init_container_works() {
    for (state, stops) in [
        (
            json!({ "waiting": { "reason": "ImagePullBackOff" } }),
            vec![StopKind::Evict],
        ),
        (json!({ "running": {} }), vec![]),
        (
            json!({ "waiting": { "reason": "PodInitializing" } }),
            vec![],
        ),
    ] {
        let (mut lab, _) = gang_with(bound(
            json!({ "phase": "Pending", "initContainerStatuses": [{ "state": state }] }),
        ));
        assert_eq!(report(lab.decide()).stops, []);
        lab.now_ms += 1_800_000;
        assert_eq!(
            Vec::from_iter(report(lab.decide()).stops.iter().map(|stop| stop.kind)),
            stops
        );
    }
}

#[test]
fn masters_that_know_budgets_are_told_whom_they_cover() {
    for (app, is_known, count) in [("w", true, 1), ("other", true, 0), ("w", false, 0)] {
        let (mut lab, _) = gang_with(bound(json!({})));
        lab.work.knows_workloads = is_known;
        lab.put(
            Kind::DisruptionBudget,
            "b",
            json!({ "spec": { "selector": { "matchLabels": { "app": app } } } }),
        );
        assert_eq!(report(lab.decide()).protected.len(), count);
    }
}

#[test]
fn the_first_pod_of_an_exclusive_job_stands_for_all() {
    let mut lab = lab();
    let notes = json!({ "alpha.jobset.sigs.k8s.io/exclusive-topology": "zone", "batch.kubernetes.io/job-completion-index": "0" });
    let notes = json!({ "metadata": { "annotations": notes } });
    let template = json!({ "spec": { "containers": [{ "image": "i" }] } });
    lab.put(
        Kind::Job,
        "w",
        with(
            json!({ "spec": { "parallelism": 3, "template": template } }),
            &notes,
        ),
    );
    lab.pod("a", with(member(), &notes));
    assert_eq!(lab.decide().submissions[0].min_workers(), 3);
}

#[test]
fn a_gang_restarts_on_all_of_its_placements_or_on_none() {
    for (has_lost_one, takeovers, sizes) in [(false, 2, vec![]), (true, 0, vec![2])] {
        let (mut lab, _) = gang_with(bound(json!({ "phase": "Failed" })));
        lab.work.jobs[0].tasks[1].has_ended = has_lost_one;
        lab.work.jobs[0].tasks[0].runs = false;
        lab.pod("a", bound(json!({ "phase": "Failed" })));
        ["c", "d"].iter().for_each(|name| lab.pod(name, member()));
        let decision = lab.decide();
        assert_eq!(
            Vec::from_iter(decision.submissions.iter().map(|spec| spec.min_workers())),
            sizes
        );
        assert_eq!(report(decision).takeovers.len(), takeovers);
    }
}

#[test]
fn a_gang_asks_for_another_node_before_its_replacement_exists() {
    let (mut lab, _) = gang_with(bound(json!({ "phase": "Failed" })));
    lab.node(json!({ "spec": { "unschedulable": true } }));
    let decision = lab.decide();
    let spec = decision.submissions[0].clone();
    let pods = spec.pods.as_ref().unwrap();
    assert!(pods.completes_gang && pods.never_preempts && pods.members[0].is_vacant);
    assert_eq!(report(decision).tasks, []);
    lab.work.jobs.push(crate::fixture::job(2, &spec, false));
    let waiting = report(lab.decide());
    assert_eq!((&*waiting.tasks[0].uid, waiting.stops.len()), ("b", 0));
    lab.pod("c", member());
    lab.accept(3, false);
    assert_eq!(report(lab.decide()).stops[0].job.0, 2);
}

#[test]
fn a_gang_that_is_scaled_beyond_the_cluster_keeps_running() {
    let (mut lab, _) = gang_with(bound(json!({ "phase": "Running" })));
    lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 3 } }));
    lab.pod("c", member());
    lab.accept(2, false);
    lab.decide();
    lab.now_ms += 600_000;
    assert_eq!(report(lab.decide()).stops, []);
    lab.pod("c", bound(json!({})));
    assert_eq!(
        Vec::from_iter(report(lab.decide()).protected.into_values()),
        [true]
    );
}

#[test]
fn a_new_owner_of_the_same_name_inherits_no_placement() {
    let (mut lab, _) = gang_with(bound(json!({ "phase": "Failed" })));
    let owner = json!({ "metadata": { "name": "w", "namespace": "vision", "uid": "new" }, "spec": { "parallelism": 2 } });
    lab.bridge.on_object(Kind::Job, &owner, true);
    lab.pod("c", member());
    let report = report(lab.decide());
    assert_eq!((report.takeovers.len(), report.tasks.len()), (0, 1));
}

#[test]
fn a_job_set_waits_for_no_role_that_has_succeeded_or_is_a_gang_of_its_own() {
    let mut lab = lab();
    let exclusive = json!({ "metadata": { "annotations": { "alpha.jobset.sigs.k8s.io/exclusive-topology": "zone" } } });
    let roles = json!([{ "name": "node", "replicas": 2 }, { "name": "fetch" }, { "name": "rack", "replicas": 17, "template": exclusive }]);
    let status = json!({ "replicatedJobsStatus": [{ "name": "fetch", "succeeded": 1 }] });
    lab.put(
        Kind::JobSet,
        "w",
        json!({ "spec": { "replicatedJobs": roles }, "status": status }),
    );
    let labels = json!({ "jobset.sigs.k8s.io/jobset-name": "w", "jobset.sigs.k8s.io/replicatedjob-name": "node" });
    ["a", "b"]
        .iter()
        .for_each(|name| lab.pod(name, owned("batch/v1", "Job", labels.clone())));
    assert_eq!(lab.decide().submissions[0].min_workers(), 2);
}

#[test]
fn a_replacement_that_names_another_team_is_a_job_of_that_team() {
    let (mut lab, _) = gang_with(bound(json!({ "phase": "Failed" })));
    lab.pod(
        "c",
        owned("batch/v1", "Job", json!({ "berth/team": "ads" })),
    );
    let decision = lab.decide();
    assert_eq!(
        decision.submissions[0].booked(|booking| &booking.account),
        "ads"
    );
    assert_eq!(report(decision).takeovers, []);
}

#[test]
fn a_rejection_for_what_a_pod_asks_closes_the_node_to_its_owner_alone() {
    let (mut lab, _) = gang_with(bound(
        json!({ "phase": "Failed", "reason": "TopologyAffinityError" }),
    ));
    lab.pod("c", member());
    lab.pod("other", json!({}));
    let decision = lab.decide();
    let matched = &decision.reports[0].kubelets[0]
        .1
        .as_ref()
        .unwrap()
        .selectors;
    let pods = decision
        .submissions
        .iter()
        .map(|spec| &spec.pods.as_ref().unwrap().members[0]);
    assert_eq!(
        Vec::from_iter(pods.map(|pod| (&*pod.name, matched.contains(&pod.selector)))),
        [("other", true), ("c", false)]
    );
}

#[test]
fn a_gang_that_has_grown_needs_all_of_its_pods() {
    let (mut lab, _) = gang_with(bound(json!({ "phase": "Running" })));
    lab.put(Kind::Job, "w", json!({ "spec": { "parallelism": 3 } }));
    lab.pod("c", bound(json!({})));
    lab.decide();
    lab.pod("c", bound(json!({ "phase": "Failed" })));
    lab.pod("d", member());
    lab.accept(2, false);
    lab.decide();
    lab.now_ms += 300_000;
    assert_eq!(report(lab.decide()).stops[0].kind, StopKind::Evict);
}

#[test]
fn the_gpu_of_a_pod_that_does_not_stop_is_withheld_before_its_task_ends() {
    let deleted = json!({ "metadata": { "deletionTimestamp": "1970-01-01T00:00:30Z" } });
    let (mut lab, _) = gang_with(with(bound(json!({ "phase": "Running" })), &deleted));
    let task = &mut lab.work.jobs[0].tasks[1];
    (task.gpus, task.runs) = (vec![3], true);
    let device = json!({ "driver": "gpu.nvidia.com", "pool": "n1", "device": "gpu-0" });
    let status = json!({ "allocation": { "devices": { "results": [device] } }, "reservedFor": [{ "uid": "b" }] });
    lab.put(Kind::Claim, "gpu", json!({ "status": status }));
    for expected in [(vec![], 0), (vec![3], 0), (vec![3], 1)] {
        let mut report = report(lab.decide());
        assert_eq!(
            (
                report.kubelets.remove(0).1.unwrap().taken_gpus,
                report.tasks.len()
            ),
            expected
        );
        lab.now_ms += 170_000;
    }
    // The agent loses that GPU, and may find it again.
    lab.work.nodes = Lab::new().work.nodes;
    lab.work.nodes[0].gpus.pop();
    assert_eq!(
        report(lab.decide())
            .kubelets
            .remove(0)
            .1
            .unwrap()
            .taken_gpus,
        [0, 1, 2, 3]
    );
}

#[test]
fn a_deletion_is_judged_by_how_the_owner_has_ended_even_if_that_is_gone() {
    for (condition, exists, step) in [
        ("SuccessCriteriaMet", true, PodStep::Dismissed),
        ("Complete", false, PodStep::Dismissed),
        ("Failed", true, PodStep::Aborted),
        ("Running", false, PodStep::Aborted),
    ] {
        let (mut lab, _) = gang_with(bound(json!({})));
        let status = json!({ "conditions": [{ "type": condition, "status": "True" }] });
        let owner = json!({ "metadata": { "name": "w", "namespace": "vision", "uid": "w" }, "status": status });
        lab.bridge.on_object(Kind::Job, &owner, exists);
        lab.decide();
        for uid in ["a", "b"] {
            lab.bridge
                .on_object(Kind::Pod, &json!({ "metadata": { "uid": uid } }), false);
        }
        assert_eq!(report(lab.decide()).tasks[1].step, step, "{condition}");
    }
}

#[test]
fn ray_scales_up_by_whole_replicas() {
    for (is_labelled, expected) in [(true, ["a c", "b d"]), (false, ["a b", "c d"])] {
        let mut lab = lab();
        let groups = json!([{ "groupName": "g", "numOfHosts": 2 }]);
        lab.put(
            Kind::RayCluster,
            "w",
            json!({ "spec": { "workerGroupSpecs": groups } }),
        );
        for (name, replica) in [("a", "x"), ("b", "y"), ("c", "x"), ("d", "y"), ("e", "z")] {
            let labels = json!({ "ray.io/group": "g", "ray.io/worker-group-replica-name": if is_labelled { replica } else { "" } });
            lab.pod(name, owned("ray.io/v1", "RayCluster", labels));
        }
        let jobs = lab
            .decide()
            .submissions
            .into_iter()
            .flat_map(|spec| spec.pods);
        let names =
            jobs.map(|pods| Vec::from_iter(pods.members.iter().map(|pod| &*pod.name)).join(" "));
        assert_eq!(Vec::from_iter(names), expected);
    }
}

#[test]
fn a_new_leader_gets_its_placement_before_the_old_workers_are_deleted() {
    for names in [&["0"][..], &["0", "1"]] {
        let member = |index: &str, revision: &str| {
            let size = names.len().to_string();
            let labels = [
                ("name", "w"),
                ("size", &size),
                ("worker-index", index),
                ("template-revision-hash", revision),
            ];
            let labels =
                labels.map(|(key, value)| (format!("leaderworkerset.sigs.k8s.io/{key}"), value));
            owned("apps/v1", "StatefulSet", Value::from_iter(labels))
        };
        let mut lab = lab();
        lab.put(Kind::LeaderWorkerSet, "w", json!({}));
        names
            .iter()
            .for_each(|name| lab.pod(name, member(name, "old")));
        lab.accept(1, true);
        names
            .iter()
            .for_each(|name| lab.pod(name, with(bound(json!({})), &member(name, "old"))));
        lab.bridge
            .on_object(Kind::Pod, &json!({ "metadata": { "uid": "0" } }), false);
        lab.pod("next", member("0", "new"));
        assert_eq!(report(lab.decide()).takeovers[0].pod.uid, "next");
    }
}

#[test]
fn a_later_stage_frees_its_placements_if_a_restarted_earlier_one_finds_no_room() {
    let mut lab = lab();
    let jobs = json!([{ "name": "fetch" }, { "name": "node", "replicas": 2, "dependsOn": [{ "name": "fetch", "status": "Complete" }] }]);
    lab.put(
        Kind::JobSet,
        "w",
        json!({ "spec": { "replicatedJobs": jobs } }),
    );
    let of_set = |role| {
        owned(
            "batch/v1",
            "Job",
            json!({ "jobset.sigs.k8s.io/jobset-name": "w", "jobset.sigs.k8s.io/replicatedjob-name": role }),
        )
    };
    ["a", "b"]
        .iter()
        .for_each(|name| lab.pod(name, of_set("node")));
    lab.accept(1, true);
    ["a", "b"].iter().for_each(|name| {
        lab.pod(
            name,
            with(bound(json!({ "phase": "Failed" })), &of_set("node")),
        )
    });
    lab.pod("c", of_set("fetch"));
    assert_eq!(report(lab.decide()).tasks, []);
    assert_eq!(report(lab.decide()).tasks.len(), 2);
}

#[test]
fn a_wrong_image_closes_no_node_to_others_but_a_silent_kubelet_does() {
    for (state, closed) in [
        (json!({ "waiting": { "reason": "ImagePullBackOff" } }), 0),
        (json!({}), 1),
    ] {
        let (mut lab, _) = gang_with(bound(json!({ "containerStatuses": [{ "state": state }] })));
        lab.decide();
        lab.now_ms += 1_800_000;
        assert_eq!(report(lab.decide()).stops.len(), 1);
        assert_eq!(lab.bridge.counts().rejecting_nodes, closed);
    }
}

#[test]
fn the_start_timeout_holds_for_a_bound_pod_whose_job_is_gone() {
    let mut lab = lab();
    let notes =
        json!({ "metadata": { "annotations": { "berth/job": "1", "berth/attempt": "1" } } });
    lab.pod("stalled", with(bound(json!({})), &notes));
    lab.pod(
        "running",
        with(bound(json!({ "phase": "Running" })), &notes),
    );
    lab.pod("pinned", bound(json!({})));
    assert_eq!(verbs(&lab.decide()), []);
    lab.now_ms += 1_800_000;
    assert_eq!(verbs(&lab.decide()), [(Verb::PatchStatus, "stalled")]);
}
