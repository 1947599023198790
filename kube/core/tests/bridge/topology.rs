//! Topology from labels, affinity and spread.

use std::collections::BTreeMap;

use berth_pods::{Decision, Kind, Verb};
use berth_types::pods::{Kubelet, PodNode, StopKind};
use berth_types::{JobSpec, Within};
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, job, told, verbs, with};

const CLIQUE: &str = "nvidia.com/gpu.clique";
const PODSET: &str = "kueue.x-k8s.io/podset-required-topology";

/// Nodes with four GPUs, whose first letter is their zone and their clique, and `n1`, which has neither.
struct Racks {
    lab: Lab,
    agent: PodNode,
    kubelets: BTreeMap<String, Kubelet>,
}

impl Racks {
    fn new(names: &str) -> Self {
        let mut lab = Lab::new();
        let agent = lab.work.nodes[0].clone();
        lab.work.knows_workloads = true;
        lab.put(Kind::Node, "n1", json!({}));
        let room = json!({ "cpu": "8", "pods": "110", "nvidia.com/gpu": "4" });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }], "allocatable": room, "capacity": room });
        for name in names.split(' ') {
            let labels = json!({ "zone": name[..1], CLIQUE: name[..1] });
            lab.put(
                Kind::Node,
                name,
                json!({ "metadata": { "labels": labels }, "status": status }),
            );
            lab.work.nodes.push(PodNode {
                name: name.into(),
                ..agent.clone()
            });
        }
        Self {
            lab,
            agent,
            kubelets: BTreeMap::new(),
        }
    }

    fn decide(&mut self) -> Decision {
        let decision = self.lab.decide();
        let reported = decision
            .reports
            .iter()
            .flat_map(|report| report.kubelets.clone());
        self.kubelets
            .extend(reported.filter_map(|(name, kubelet)| Some((name, kubelet?))));
        decision
    }

    fn submitted(&mut self) -> JobSpec {
        let mut decision = self.decide();
        assert_eq!(decision.submissions.len(), 1, "{}", told(&decision));
        decision.submissions.remove(0)
    }

    /// The nodes that the masters may choose for a pod.
    fn nodes(&self, spec: &JobSpec, rank: usize) -> String {
        let selector = spec.pods.as_ref().expect("pods").members[rank].selector;
        let matching = self
            .kubelets
            .iter()
            .filter(|(_, kubelet)| kubelet.selectors.contains(&selector));
        Vec::from_iter(matching.map(|(name, _)| name.as_str())).join(" ")
    }

    fn place(&mut self, id: u64, spec: &JobSpec, nodes: &str) {
        let mut job = job(id, spec, true);
        for (task, node) in job.tasks.iter_mut().zip(nodes.split(' ')) {
            task.node = node.into();
        }
        self.lab.work.jobs.push(job);
    }
}

fn worker(patch: Value) -> Value {
    let containers = [asks(json!({ "nvidia.com/gpu": "4" }))];
    with(
        json!({ "metadata": { "labels": { "app": "a" } }, "spec": { "containers": containers } }),
        &patch,
    )
}

fn term(key: &str) -> Value {
    json!({ "topologyKey": key, "labelSelector": { "matchLabels": { "app": "a" } } })
}

fn affinity(kind: &str, key: &str) -> Value {
    let terms = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term(key)] });
    worker(json!({ "spec": { "affinity": { kind: terms } } }))
}

fn spread(more: Value) -> Value {
    let required = with(
        term("zone"),
        &json!({ "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule" }),
    );
    worker(json!({ "spec": { "topologySpreadConstraints": [with(required, &more)] } }))
}

fn annotated(key: &str, value: &str) -> Value {
    worker(json!({ "metadata": { "annotations": { key: value } } }))
}

fn on(node: &str, pod: Value) -> Value {
    with(
        pod,
        &json!({ "spec": { "nodeName": node, "containers": [] } }),
    )
}

#[test]
fn only_masters_that_know_topology_are_told_it_and_asked_to_keep_it() {
    for (knows, domain, nodes) in [(true, Some("x"), "x1 y1 y2"), (false, None, "y1 y2")] {
        let mut racks = Racks::new("x1 y1 y2");
        racks.lab.work.knows_workloads = knows;
        racks.lab.gang(2, &["a", "b"], annotated(PODSET, CLIQUE));
        let spec = racks.submitted();
        assert_eq!(
            racks.kubelets["x1"]
                .topology
                .get("nvlink")
                .map(String::as_str),
            domain
        );
        assert_eq!(
            (spec.within().is_some(), &*racks.nodes(&spec, 0)),
            (knows, nodes)
        );
    }
}

#[test]
#[rustfmt::skip]
fn a_gang_is_offered_valid_nodes_and_bound_to_no_others() {
    for (pod, within, offered, valid, invalid) in [
        (affinity("podAffinity", CLIQUE), Some(Within::Nvlink), "x1 y1 y2", "y1 y2", "x1 y1"),
        (affinity("podAffinity", "zone"), None, "y1 y2", "y1 y2", "x1 y1"),
        (annotated("kai.scheduler/topology-required-placement", "zone"), None, "y1 y2", "y1 y2", "x1 y1"),
        (affinity("podAntiAffinity", "zone"), None, "x1 y1", "x1 y1", "y1 y2"),
        (spread(json!({})), None, "x1 y1", "x1 y1", "y1 y2"),
    ] {
        for (nodes, verb) in [(valid, Verb::TryBind), (invalid, Verb::PatchStatus)] {
            let mut racks = Racks::new("x1 y1 y2");
            racks.lab.gang(2, &["a", "b"], pod.clone());
            let spec = racks.submitted();
            assert_eq!((spec.within(), &*racks.nodes(&spec, 0)), (within, offered), "{pod}");
            racks.place(1, &spec, nodes);
            assert_eq!(verbs(&racks.decide()), [(verb, "a"), (verb, "b")], "{pod}");
            // The next attempt is steered, since agents may name other domains than the labels.
            racks.lab.work.jobs.push(job(1, &spec, false));
            racks.decide();
            assert_eq!(racks.nodes(&spec, 0), if nodes == valid { offered } else { valid });
        }
    }
}

#[test]
fn a_launcher_without_the_constraint_goes_anywhere() {
    for pod in [annotated(PODSET, CLIQUE), affinity("podAffinity", CLIQUE)] {
        let mut racks = Racks::new("x1 y1 y2");
        racks.lab.gang(3, &["a", "b"], pod);
        racks.lab.gang(
            3,
            &["launcher"],
            json!({ "metadata": { "labels": { "app": "a" } } }),
        );
        let spec = racks.submitted();
        assert_eq!(spec.within(), None);
        assert_eq!(
            [0, 2].map(|rank| racks.nodes(&spec, rank)),
            ["y1 y2", "x1 y1 y2"]
        );
    }
}

#[test]
fn a_waiting_gang_turns_to_the_domain_that_is_free() {
    let mut racks = Racks::new("x1 x2 y1 y2");
    racks.lab.gang(2, &["a", "b"], annotated(PODSET, "zone"));
    let spec = racks.submitted();
    assert_eq!(racks.nodes(&spec, 0), "x1 x2");
    (racks.agent.name, racks.agent.gpus[0].is_used) = ("x1".into(), true);
    racks.lab.work.nodes.push(racks.agent.clone());
    racks.lab.work.jobs.push(job(1, &spec, false));
    racks.decide();
    assert_eq!(racks.nodes(&spec, 0), "y1 y2");
}

#[test]
fn a_gang_that_no_domain_holds_is_told_so() {
    let mut racks = Racks::new("x1 y1");
    racks.lab.gang(2, &["a", "b"], annotated(PODSET, "zone"));
    assert!(told(&racks.decide()).contains("\"Unschedulable\" \"the nodes cannot hold its gang"));
}

#[test]
fn a_pod_that_joins_a_running_gang_stays_in_its_domain() {
    for (pod, nodes) in [
        (annotated(PODSET, "zone"), "y1 y2 y3"),
        (annotated("berth/within", "nvlink"), "y1 y2 y3"),
        (annotated("berth/within", "rack"), "y1 y2"),
    ] {
        let mut racks = Racks::new("x1 y1 y2 y3");
        racks.lab.gang(2, &["a"], on("y1", pod.clone()));
        racks.lab.gang(2, &["b"], on("y2", pod.clone()));
        racks.lab.gang(2, &["c"], pod);
        let spec = racks.submitted();
        assert_eq!(racks.nodes(&spec, 0), nodes);
    }
}

#[test]
#[rustfmt::skip]
fn bound_pods_decide_where_another_may_go_until_they_end() {
    let plain = || worker(json!({}));
    let labelled = |pod, labels| with(pod, &json!({ "metadata": { "labels": labels } }));
    for (first, second, beside, after) in [
        (plain(), labelled(affinity("podAffinity", "zone"), json!({ "app": "b" })), "y1 y2", ""),
        (plain(), affinity("podAntiAffinity", "zone"), "x1", "x1 y1 y2"),
        (affinity("podAntiAffinity", "zone"), plain(), "x1", "x1 y1 y2"),
        (plain(), spread(json!({})), "x1", "x1 y1 y2"),
        (plain(), spread(json!({ "maxSkew": 2 })), "x1 y1 y2", "x1 y1 y2"),
        (plain(), labelled(spread(json!({ "matchLabelKeys": ["rev"] })), json!({ "rev": "2" })), "x1 y1 y2", "x1 y1 y2"),
        (plain(), with(spread(json!({})), &json!({ "spec": { "nodeSelector": { "zone": "y" } } })), "y1 y2", "y1 y2"),
        (plain(), with(spread(json!({ "minDomains": 2 })), &json!({ "spec": { "nodeSelector": { "zone": "y" } } })), "", "y1 y2"),
    ] {
        let mut racks = Racks::new("x1 y1 y2");
        racks.lab.pod("first", on("y1", first));
        racks.lab.pod("second", second.clone());
        let spec = racks.submitted();
        assert_eq!(racks.nodes(&spec, 0), beside, "{second}");
        racks.lab.pod("first", on("y1", json!({ "status": { "phase": "Succeeded" } })));
        racks.decide();
        assert_eq!(racks.nodes(&spec, 0), after, "{second}");
    }
}

#[test]
fn of_two_jobs_placed_in_conflict_one_is_bound() {
    let mut racks = Racks::new("y1 y2");
    racks.lab.pod("a", affinity("podAntiAffinity", "zone"));
    racks.lab.pod("b", worker(json!({})));
    let specs = racks.decide().submissions;
    racks.place(1, &specs[0], "y1");
    racks.place(2, &specs[1], "y2");
    assert_eq!(
        verbs(&racks.decide()),
        [(Verb::Bind, "a"), (Verb::PatchStatus, "b")]
    );
}

#[test]
fn an_owners_topology_holds_for_pods_that_are_yet_to_be_created() {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let mut racks = Racks::new("x1 y1 y2");
    let set = json!({ "spec": { "leaderWorkerTemplate": { "size": 2, "workerTemplate": worker(json!({})) } } });
    racks.lab.put(
        Kind::LeaderWorkerSet,
        "w",
        with(annotated(&key("exclusive-topology"), "zone"), &set),
    );
    let labels = json!({ key("name"): "w", key("size"): "2", key("worker-index"): "0" });
    racks.lab.pod(
        "a",
        with(
            affinity("podAffinity", "zone"),
            &json!({ "metadata": { "labels": labels } }),
        ),
    );
    let spec = racks.submitted();
    assert_eq!([0, 1].map(|rank| racks.nodes(&spec, rank)), ["y1 y2"; 2]);
}

#[test]
fn only_a_pod_that_selects_itself_may_be_the_first() {
    let (mut racks, pod) = (Racks::new("x1"), affinity("podAffinity", "zone"));
    racks.lab.pod("a", pod.clone());
    racks.lab.pod(
        "b",
        with(pod, &json!({ "metadata": { "labels": { "app": "b" } } })),
    );
    let specs = racks.decide().submissions;
    assert_eq!([0, 1].map(|at| racks.nodes(&specs[at], 0)), ["x1", ""]);
}

#[test]
fn a_pod_group_requires_a_topology() {
    for (key, within, nodes) in [
        ("zone", None, "y1 y2"),
        (CLIQUE, Some(Within::Nvlink), "x1 y1 y2"),
    ] {
        let mut racks = Racks::new("x1 y1 y2");
        for name in ["a", "b"] {
            racks.lab.pod(
                name,
                worker(json!({ "spec": { "schedulingGroup": { "podGroupName": "g" } } })),
            );
        }
        let spec = json!({ "schedulingPolicy": { "gang": { "minCount": 2 } }, "schedulingConstraints": { "topology": [{ "key": key }] } });
        racks.lab.put(Kind::PodGroup, "g", json!({ "spec": spec }));
        let spec = racks.submitted();
        assert_eq!((spec.within(), &*racks.nodes(&spec, 0)), (within, nodes));
        racks.place(1, &spec, "x1 y1");
        assert!(told(&racks.decide()).contains("the gang's domain"));
    }
}

fn spread_gang(nodes: &str, size: usize) -> (Racks, JobSpec) {
    let mut racks = Racks::new(nodes);
    let small = json!({ "spec": { "containers": [asks(json!({}))] } });
    for name in 0..size {
        racks.lab.gang(
            size as u32,
            &[&name.to_string()],
            with(spread(json!({})), &small),
        );
    }
    let spec = racks.submitted();
    racks.lab.work.jobs.push(job(1, &spec, false));
    (racks, spec)
}

#[test]
fn a_spread_gang_of_any_size_leaves_the_masters_only_a_valid_placement() {
    for nodes in ["x1 y1 z1", "x1 y1 y2", "w1 x1 x2 y1 y2 y3 z1"] {
        for size in 2..14 {
            let (mut racks, spec) = spread_gang(nodes, size);
            assert!(
                racks
                    .decide()
                    .reports
                    .iter()
                    .all(|report| report.stops.is_empty())
            );
            let mut slots = Vec::new();
            for group in &spec.groups {
                let each = group.resources.most_per_node().min(group.min_workers);
                for node in racks.nodes(&spec, slots.len()).split(' ') {
                    slots.extend(vec![node.to_owned(); each as usize]);
                }
            }
            assert_eq!(slots.len(), size, "{nodes}");
            racks.place(1, &spec, &slots.join(" "));
            assert_eq!(verbs(&racks.decide())[0].0, Verb::TryBind, "{slots:?}");
        }
    }
}

#[test]
fn a_spread_gang_is_submitted_again_if_its_subgroups_no_longer_fit() {
    let (mut racks, _) = spread_gang("x1 y1 z1", 4);
    racks.lab.put(Kind::Node, "z1", json!({}));
    assert_eq!(racks.decide().reports[0].stops[0].kind, StopKind::Withdraw);
}

#[test]
fn a_pod_with_another_owner_waits_for_its_pod_group_too() {
    let mut lab = Lab::new();
    let labels = json!({ "jobset.sigs.k8s.io/jobset-name": "s" });
    let spec = json!({ "schedulingGroup": { "podGroupName": "g" } });
    lab.put(Kind::JobSet, "s", json!({}));
    lab.pod(
        "a",
        json!({ "metadata": { "labels": labels }, "spec": spec }),
    );
    assert!(told(&lab.decide()).contains("its PodGroup g does not exist"));
    lab.put(Kind::PodGroup, "g", json!({}));
    assert_eq!(lab.decide().submissions.len(), 1);
}

#[test]
fn a_spread_gang_shares_idle_nodes_rather_than_wait_for_busy_ones() {
    let mut racks = Racks::new("x1 x2 y1 y2");
    let busy = racks
        .lab
        .work
        .nodes
        .iter_mut()
        .filter(|node| node.name.ends_with('2'));
    busy.flat_map(|node| &mut node.gpus)
        .for_each(|gpu| gpu.is_used = true);
    let small = json!({ "spec": { "containers": [asks(json!({ "nvidia.com/gpu": "1" }))] } });
    racks
        .lab
        .gang(4, &["a", "b", "c", "d"], with(spread(json!({})), &small));
    let spec = racks.submitted();
    assert_eq!(
        (spec.groups[0].resources.per_node, &*racks.nodes(&spec, 0)),
        (2, "x1 y1")
    );
}

#[test]
fn the_exclusive_jobs_of_a_job_set_start_together_in_a_domain_each() {
    let mut racks = Racks::new("a1 a2 b1 c1 c2");
    let exclusive = annotated("alpha.jobset.sigs.k8s.io/exclusive-topology", CLIQUE);
    let jobs = json!([{ "name": "w", "replicas": 3, "template": { "spec": { "parallelism": 2, "template": worker(json!({})) } } }]);
    racks.lab.put(
        Kind::JobSet,
        "s",
        json!({ "metadata": exclusive["metadata"], "spec": { "replicatedJobs": jobs } }),
    );
    racks.lab.put(
        Kind::Job,
        "s-w-2",
        json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }),
    );
    for index in ["0", "1"] {
        assert_eq!(racks.decide().submissions, []);
        let key = "jobset.sigs.k8s.io/job-index";
        let [near, apart] = ["In", "NotIn"].map(|operator| {
            let all = json!([{ "key": key, "operator": "Exists" }, { "key": key, "operator": operator, "values": [index] }]);
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": [{ "topologyKey": CLIQUE, "labelSelector": { "matchExpressions": all } }] })
        });
        let labels = json!({
            key: index, "jobset.sigs.k8s.io/jobset-name": "s", "jobset.sigs.k8s.io/replicatedjob-name": "w",
            "jobset.sigs.k8s.io/replicatedjob-replicas": "3", "batch.kubernetes.io/job-completion-index": "0",
        });
        let leader = json!({
            "metadata": { "labels": labels, "ownerReferences": [{ "kind": "Job", "name": index, "controller": true }] },
            "spec": { "affinity": { "podAffinity": near, "podAntiAffinity": apart } },
        });
        racks.lab.pod(index, with(exclusive.clone(), &leader));
    }
    let spec = racks.submitted();
    assert_eq!(
        [0, 1, 2, 3].map(|rank| racks.nodes(&spec, rank)),
        ["c1", "a1", "c1 c2", "a1 a2"]
    );
    racks.place(1, &spec, "c1 a1 c2 a2");
    assert_eq!(
        verbs(&racks.decide()),
        [(Verb::TryBind, "1"), (Verb::TryBind, "0")]
    );
}

#[test]
fn a_pending_pod_keeps_its_queue_position_while_exclusive_pods_come_and_go() {
    let mut racks = Racks::new("a1 b1 c1");
    let exclusive = |node: &str, phase: &str| {
        let others = json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": [node] }] });
        let apart = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [{ "topologyKey": "zone", "labelSelector": others }] });
        json!({ "spec": { "nodeName": node, "affinity": { "podAntiAffinity": apart } }, "status": { "phase": phase } })
    };
    racks.lab.put(Kind::Pod, "a1", exclusive("a1", "Running"));
    racks.lab.pod("p", worker(json!({})));
    let spec = racks.submitted();
    racks.lab.work.jobs.push(job(1, &spec, false));
    racks.lab.pod(
        "exempt",
        worker(json!({ "metadata": { "labels": { "app": "a1" } } })),
    );
    let exempt = racks.submitted();
    assert_eq!(racks.nodes(&exempt, 0), "a1 b1 c1");
    for (node, phase, nodes) in [
        ("b1", "Running", "c1"),
        ("a1", "Failed", "a1 c1"),
        ("b1", "Failed", "a1 b1 c1"),
    ] {
        racks.lab.put(Kind::Pod, node, exclusive(node, phase));
        assert_eq!(racks.decide().reports[0].stops, []);
        assert_eq!(racks.nodes(&spec, 0), nodes);
    }
}
