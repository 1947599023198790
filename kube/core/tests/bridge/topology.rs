//! Topology from labels, affinity and spread.

use std::collections::BTreeMap;

use berth_pods::{ApiVerb, BridgeActions, ObjectKind};
use berth_types::pods::{KubeletStatus, PodNode, PodStopKind};
use berth_types::{JobSpec, TopologyScope};
use serde_json::{Value, json};

use crate::fixture::{BridgeFixture, condition_text, container_with, merged, pod_job, verbs};

const CLIQUE: &str = "nvidia.com/gpu.clique";
const PODSET: &str = "kueue.x-k8s.io/podset-required-topology";

/// A fixture of four-GPU nodes. The first letter of a node's name is its zone and NVLink clique; `n1` has neither.
struct ZonedCluster {
    fixture: BridgeFixture,
    agent: PodNode,
    kubelets: BTreeMap<String, KubeletStatus>,
}

impl ZonedCluster {
    fn new(names: &str) -> Self {
        let mut fixture = BridgeFixture::new();
        let agent = fixture.work.nodes[0].clone();
        fixture.work.knows_workloads = true;
        fixture.put(ObjectKind::Node, "n1", json!({}));
        let capacity = json!({ "cpu": "8", "pods": "110", "nvidia.com/gpu": "4" });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }], "allocatable": capacity, "capacity": capacity });
        for name in names.split(' ') {
            let labels = json!({ "zone": name[..1], CLIQUE: name[..1] });
            fixture.put(
                ObjectKind::Node,
                name,
                json!({ "metadata": { "labels": labels }, "status": status }),
            );
            fixture.work.nodes.push(PodNode {
                name: name.into(),
                ..agent.clone()
            });
        }
        Self {
            fixture,
            agent,
            kubelets: BTreeMap::new(),
        }
    }

    fn decide(&mut self) -> BridgeActions {
        let decision = self.fixture.decide();
        let reported = decision
            .reports
            .iter()
            .flat_map(|report| report.kubelets.clone());
        self.kubelets
            .extend(reported.filter_map(|(name, kubelet)| Some((name, kubelet?))));
        decision
    }

    fn next_submission(&mut self) -> JobSpec {
        let mut decision = self.decide();
        assert_eq!(
            decision.submissions.len(),
            1,
            "{}",
            condition_text(&decision)
        );
        decision.submissions.remove(0)
    }

    /// The nodes that the masters may choose for a pod.
    fn allowed_nodes(&self, spec: &JobSpec, rank: usize) -> String {
        let selector = spec.pods.as_ref().expect("pods").members[rank].selector;
        let matching = self
            .kubelets
            .iter()
            .filter(|(_, kubelet)| kubelet.selectors.contains(&selector));
        Vec::from_iter(matching.map(|(name, _)| name.as_str())).join(" ")
    }

    fn place(&mut self, id: u64, spec: &JobSpec, nodes: &str) {
        let mut job = pod_job(id, spec, true);
        for (task, node) in job.tasks.iter_mut().zip(nodes.split(' ')) {
            task.node = node.into();
        }
        self.fixture.work.jobs.push(job);
    }
}

fn worker(patch: Value) -> Value {
    let containers = [container_with(json!({ "nvidia.com/gpu": "4" }))];
    merged(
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

fn spread(overrides: Value) -> Value {
    let required = merged(
        term("zone"),
        &json!({ "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule" }),
    );
    worker(json!({ "spec": { "topologySpreadConstraints": [merged(required, &overrides)] } }))
}

fn annotated(key: &str, value: &str) -> Value {
    worker(json!({ "metadata": { "annotations": { key: value } } }))
}

fn bound_to(node: &str, pod: Value) -> Value {
    merged(
        pod,
        &json!({ "spec": { "nodeName": node, "containers": [] } }),
    )
}

#[test]
fn topology_is_delegated_only_to_masters_that_support_it() {
    for (is_supported, domain, nodes) in [(true, Some("x"), "x1 y1 y2"), (false, None, "y1 y2")] {
        let mut cluster = ZonedCluster::new("x1 y1 y2");
        cluster.fixture.work.knows_workloads = is_supported;
        cluster
            .fixture
            .put_gang(2, &["a", "b"], annotated(PODSET, CLIQUE));
        let spec = cluster.next_submission();
        assert_eq!(
            cluster.kubelets["x1"]
                .topology
                .get("nvlink")
                .map(String::as_str),
            domain
        );
        assert_eq!(
            (spec.within().is_some(), &*cluster.allowed_nodes(&spec, 0)),
            (is_supported, nodes)
        );
    }
}

#[test]
#[rustfmt::skip]
fn gang_is_offered_and_bound_to_valid_nodes_only() {
    for (pod, within, offered, valid, invalid) in [
        (affinity("podAffinity", CLIQUE), Some(TopologyScope::Nvlink), "x1 y1 y2", "y1 y2", "x1 y1"),
        (affinity("podAffinity", "zone"), None, "y1 y2", "y1 y2", "x1 y1"),
        (annotated("kai.scheduler/topology-required-placement", "zone"), None, "y1 y2", "y1 y2", "x1 y1"),
        (affinity("podAntiAffinity", "zone"), None, "x1 y1", "x1 y1", "y1 y2"),
        (spread(json!({})), None, "x1 y1", "x1 y1", "y1 y2"),
    ] {
        for (nodes, verb) in [(valid, ApiVerb::TryBind), (invalid, ApiVerb::PatchStatus)] {
            let mut cluster = ZonedCluster::new("x1 y1 y2");
            cluster.fixture.put_gang(2, &["a", "b"], pod.clone());
            let spec = cluster.next_submission();
            assert_eq!((spec.within(), &*cluster.allowed_nodes(&spec, 0)), (within, offered), "{pod}");
            cluster.place(1, &spec, nodes);
            assert_eq!(verbs(&cluster.decide()), [(verb, "a"), (verb, "b")], "{pod}");
            // The next attempt is steered, since agents may name other domains than the labels.
            cluster.fixture.work.jobs.push(pod_job(1, &spec, false));
            cluster.decide();
            assert_eq!(cluster.allowed_nodes(&spec, 0), if nodes == valid { offered } else { valid });
        }
    }
}

#[test]
fn unconstrained_launcher_may_use_any_node() {
    for pod in [annotated(PODSET, CLIQUE), affinity("podAffinity", CLIQUE)] {
        let mut cluster = ZonedCluster::new("x1 y1 y2");
        cluster.fixture.put_gang(3, &["a", "b"], pod);
        cluster.fixture.put_gang(
            3,
            &["launcher"],
            json!({ "metadata": { "labels": { "app": "a" } } }),
        );
        let spec = cluster.next_submission();
        assert_eq!(spec.within(), None);
        assert_eq!(
            [0, 2].map(|rank| cluster.allowed_nodes(&spec, rank)),
            ["y1 y2", "x1 y1 y2"]
        );
    }
}

#[test]
fn pending_gang_is_steered_to_free_domain() {
    let mut cluster = ZonedCluster::new("x1 x2 y1 y2");
    cluster
        .fixture
        .put_gang(2, &["a", "b"], annotated(PODSET, "zone"));
    let spec = cluster.next_submission();
    assert_eq!(cluster.allowed_nodes(&spec, 0), "x1 x2");
    (cluster.agent.name, cluster.agent.gpus[0].is_used) = ("x1".into(), true);
    cluster.fixture.work.nodes.push(cluster.agent.clone());
    cluster.fixture.work.jobs.push(pod_job(1, &spec, false));
    cluster.decide();
    assert_eq!(cluster.allowed_nodes(&spec, 0), "y1 y2");
}

#[test]
fn gang_that_fits_no_domain_is_unschedulable() {
    let mut cluster = ZonedCluster::new("x1 y1");
    cluster
        .fixture
        .put_gang(2, &["a", "b"], annotated(PODSET, "zone"));
    assert!(
        condition_text(&cluster.decide())
            .contains("\"Unschedulable\" \"the nodes cannot hold its gang")
    );
}

#[test]
fn pod_joining_running_gang_stays_in_its_domain() {
    for (pod, nodes) in [
        (annotated(PODSET, "zone"), "y1 y2 y3"),
        (annotated("berth/within", "nvlink"), "y1 y2 y3"),
        (annotated("berth/within", "rack"), "y1 y2"),
    ] {
        let mut cluster = ZonedCluster::new("x1 y1 y2 y3");
        cluster
            .fixture
            .put_gang(2, &["a"], bound_to("y1", pod.clone()));
        cluster
            .fixture
            .put_gang(2, &["b"], bound_to("y2", pod.clone()));
        cluster.fixture.put_gang(2, &["c"], pod);
        let spec = cluster.next_submission();
        assert_eq!(cluster.allowed_nodes(&spec, 0), nodes);
    }
}

#[test]
#[rustfmt::skip]
fn bound_pods_constrain_others_until_they_end() {
    let plain = || worker(json!({}));
    let labelled = |pod, labels| merged(pod, &json!({ "metadata": { "labels": labels } }));
    for (first, second, while_running, after) in [
        (plain(), labelled(affinity("podAffinity", "zone"), json!({ "app": "b" })), "y1 y2", ""),
        (plain(), affinity("podAntiAffinity", "zone"), "x1", "x1 y1 y2"),
        (affinity("podAntiAffinity", "zone"), plain(), "x1", "x1 y1 y2"),
        (plain(), spread(json!({})), "x1", "x1 y1 y2"),
        (plain(), spread(json!({ "maxSkew": 2 })), "x1 y1 y2", "x1 y1 y2"),
        (plain(), labelled(spread(json!({ "matchLabelKeys": ["rev"] })), json!({ "rev": "2" })), "x1 y1 y2", "x1 y1 y2"),
        (plain(), merged(spread(json!({})), &json!({ "spec": { "nodeSelector": { "zone": "y" } } })), "y1 y2", "y1 y2"),
        (plain(), merged(spread(json!({ "minDomains": 2 })), &json!({ "spec": { "nodeSelector": { "zone": "y" } } })), "", "y1 y2"),
    ] {
        let mut cluster = ZonedCluster::new("x1 y1 y2");
        cluster.fixture.put_pod("first", bound_to("y1", first));
        cluster.fixture.put_pod("second", second.clone());
        let spec = cluster.next_submission();
        assert_eq!(cluster.allowed_nodes(&spec, 0), while_running, "{second}");
        cluster.fixture.put_pod("first", bound_to("y1", json!({ "status": { "phase": "Succeeded" } })));
        cluster.decide();
        assert_eq!(cluster.allowed_nodes(&spec, 0), after, "{second}");
    }
}

#[test]
fn only_one_of_two_conflicting_jobs_is_bound() {
    let mut cluster = ZonedCluster::new("y1 y2");
    cluster
        .fixture
        .put_pod("a", affinity("podAntiAffinity", "zone"));
    cluster.fixture.put_pod("b", worker(json!({})));
    let specs = cluster.decide().submissions;
    cluster.place(1, &specs[0], "y1");
    cluster.place(2, &specs[1], "y2");
    assert_eq!(
        verbs(&cluster.decide()),
        [(ApiVerb::Bind, "a"), (ApiVerb::PatchStatus, "b")]
    );
}

#[test]
fn owner_topology_applies_to_uncreated_pods() {
    let key = |name: &str| format!("leaderworkerset.sigs.k8s.io/{name}");
    let mut cluster = ZonedCluster::new("x1 y1 y2");
    let set = json!({ "spec": { "leaderWorkerTemplate": { "size": 2, "workerTemplate": worker(json!({})) } } });
    cluster.fixture.put(
        ObjectKind::LeaderWorkerSet,
        "w",
        merged(annotated(&key("exclusive-topology"), "zone"), &set),
    );
    let labels = json!({ key("name"): "w", key("size"): "2", key("worker-index"): "0" });
    cluster.fixture.put_pod(
        "a",
        merged(
            affinity("podAffinity", "zone"),
            &json!({ "metadata": { "labels": labels } }),
        ),
    );
    let spec = cluster.next_submission();
    assert_eq!(
        [0, 1].map(|rank| cluster.allowed_nodes(&spec, rank)),
        ["y1 y2"; 2]
    );
}

#[test]
fn first_pod_with_affinity_must_select_itself() {
    let (mut cluster, pod) = (ZonedCluster::new("x1"), affinity("podAffinity", "zone"));
    cluster.fixture.put_pod("a", pod.clone());
    cluster.fixture.put_pod(
        "b",
        merged(pod, &json!({ "metadata": { "labels": { "app": "b" } } })),
    );
    let specs = cluster.decide().submissions;
    assert_eq!(
        [0, 1].map(|index| cluster.allowed_nodes(&specs[index], 0)),
        ["x1", ""]
    );
}

#[test]
fn pod_group_topology_is_enforced() {
    for (key, within, nodes) in [
        ("zone", None, "y1 y2"),
        (CLIQUE, Some(TopologyScope::Nvlink), "x1 y1 y2"),
    ] {
        let mut cluster = ZonedCluster::new("x1 y1 y2");
        for name in ["a", "b"] {
            cluster.fixture.put_pod(
                name,
                worker(json!({ "spec": { "schedulingGroup": { "podGroupName": "g" } } })),
            );
        }
        let spec = json!({ "schedulingPolicy": { "gang": { "minCount": 2 } }, "schedulingConstraints": { "topology": [{ "key": key }] } });
        cluster
            .fixture
            .put(ObjectKind::PodGroup, "g", json!({ "spec": spec }));
        let spec = cluster.next_submission();
        assert_eq!(
            (spec.within(), &*cluster.allowed_nodes(&spec, 0)),
            (within, nodes)
        );
        cluster.place(1, &spec, "x1 y1");
        assert!(condition_text(&cluster.decide()).contains("the gang's domain"));
    }
}

fn spread_gang(nodes: &str, size: usize) -> (ZonedCluster, JobSpec) {
    let mut cluster = ZonedCluster::new(nodes);
    let small = json!({ "spec": { "containers": [container_with(json!({}))] } });
    for name in 0..size {
        cluster.fixture.put_gang(
            size as u32,
            &[&name.to_string()],
            merged(spread(json!({})), &small),
        );
    }
    let spec = cluster.next_submission();
    cluster.fixture.work.jobs.push(pod_job(1, &spec, false));
    (cluster, spec)
}

#[test]
fn spread_gang_of_any_size_allows_only_valid_placements() {
    for nodes in ["x1 y1 z1", "x1 y1 y2", "w1 x1 x2 y1 y2 y3 z1"] {
        for size in 2..14 {
            let (mut cluster, spec) = spread_gang(nodes, size);
            assert!(
                cluster
                    .decide()
                    .reports
                    .iter()
                    .all(|report| report.stops.is_empty())
            );
            let mut slots = Vec::new();
            for group in &spec.groups {
                let per_node = group.resources.max_per_node().min(group.min_workers);
                for node in cluster.allowed_nodes(&spec, slots.len()).split(' ') {
                    slots.extend(vec![node.to_owned(); per_node as usize]);
                }
            }
            assert_eq!(slots.len(), size, "{nodes}");
            cluster.place(1, &spec, &slots.join(" "));
            assert_eq!(verbs(&cluster.decide())[0].0, ApiVerb::TryBind, "{slots:?}");
        }
    }
}

#[test]
fn spread_gang_is_resubmitted_if_subgroups_no_longer_fit() {
    let (mut cluster, _) = spread_gang("x1 y1 z1", 4);
    cluster.fixture.put(ObjectKind::Node, "z1", json!({}));
    assert_eq!(
        cluster.decide().reports[0].stops[0].kind,
        PodStopKind::Withdraw
    );
}

#[test]
fn pod_with_another_owner_also_waits_for_its_pod_group() {
    let mut fixture = BridgeFixture::new();
    let labels = json!({ "jobset.sigs.k8s.io/jobset-name": "s" });
    let spec = json!({ "schedulingGroup": { "podGroupName": "g" } });
    fixture.put(ObjectKind::JobSet, "s", json!({}));
    fixture.put_pod(
        "a",
        json!({ "metadata": { "labels": labels }, "spec": spec }),
    );
    assert!(condition_text(&fixture.decide()).contains("its PodGroup g does not exist"));
    fixture.put(ObjectKind::PodGroup, "g", json!({}));
    assert_eq!(fixture.decide().submissions.len(), 1);
}

#[test]
fn spread_gang_shares_idle_nodes_instead_of_waiting_for_busy_ones() {
    let mut cluster = ZonedCluster::new("x1 x2 y1 y2");
    let busy = cluster
        .fixture
        .work
        .nodes
        .iter_mut()
        .filter(|node| node.name.ends_with('2'));
    busy.flat_map(|node| &mut node.gpus)
        .for_each(|gpu| gpu.is_used = true);
    let small =
        json!({ "spec": { "containers": [container_with(json!({ "nvidia.com/gpu": "1" }))] } });
    cluster
        .fixture
        .put_gang(4, &["a", "b", "c", "d"], merged(spread(json!({})), &small));
    let spec = cluster.next_submission();
    assert_eq!(
        (
            spec.groups[0].resources.per_node,
            &*cluster.allowed_nodes(&spec, 0)
        ),
        (2, "x1 y1")
    );
}

#[test]
fn exclusive_jobs_of_job_set_start_together_in_separate_domains() {
    let mut cluster = ZonedCluster::new("a1 a2 b1 c1 c2");
    let exclusive = annotated("alpha.jobset.sigs.k8s.io/exclusive-topology", CLIQUE);
    let jobs = json!([{ "name": "w", "replicas": 3, "template": { "spec": { "parallelism": 2, "template": worker(json!({})) } } }]);
    cluster.fixture.put(
        ObjectKind::JobSet,
        "s",
        json!({ "metadata": exclusive["metadata"], "spec": { "replicatedJobs": jobs } }),
    );
    cluster.fixture.put(
        ObjectKind::Job,
        "s-w-2",
        json!({ "status": { "conditions": [{ "type": "Complete", "status": "True" }] } }),
    );
    for index in ["0", "1"] {
        assert_eq!(cluster.decide().submissions, []);
        let key = "jobset.sigs.k8s.io/job-index";
        let [affinity_terms, anti_affinity] = ["In", "NotIn"].map(|operator| {
            let expressions = json!([{ "key": key, "operator": "Exists" }, { "key": key, "operator": operator, "values": [index] }]);
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": [{ "topologyKey": CLIQUE, "labelSelector": { "matchExpressions": expressions } }] })
        });
        let labels = json!({
            key: index, "jobset.sigs.k8s.io/jobset-name": "s", "jobset.sigs.k8s.io/replicatedjob-name": "w",
            "jobset.sigs.k8s.io/replicatedjob-replicas": "3", "batch.kubernetes.io/job-completion-index": "0",
        });
        let leader = json!({
            "metadata": { "labels": labels, "ownerReferences": [{ "kind": "Job", "name": index, "controller": true }] },
            "spec": { "affinity": { "podAffinity": affinity_terms, "podAntiAffinity": anti_affinity } },
        });
        cluster
            .fixture
            .put_pod(index, merged(exclusive.clone(), &leader));
    }
    let spec = cluster.next_submission();
    assert_eq!(
        [0, 1, 2, 3].map(|rank| cluster.allowed_nodes(&spec, rank)),
        ["c1", "a1", "c1 c2", "a1 a2"]
    );
    cluster.place(1, &spec, "c1 a1 c2 a2");
    assert_eq!(
        verbs(&cluster.decide()),
        [(ApiVerb::TryBind, "1"), (ApiVerb::TryBind, "0")]
    );
}

#[test]
fn pending_pod_keeps_queue_position_while_exclusive_pods_change() {
    let mut cluster = ZonedCluster::new("a1 b1 c1");
    let exclusive = |node: &str, phase: &str| {
        let others = json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": [node] }] });
        let anti_affinity = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [{ "topologyKey": "zone", "labelSelector": others }] });
        json!({ "spec": { "nodeName": node, "affinity": { "podAntiAffinity": anti_affinity } }, "status": { "phase": phase } })
    };
    cluster
        .fixture
        .put(ObjectKind::Pod, "a1", exclusive("a1", "Running"));
    cluster.fixture.put_pod("p", worker(json!({})));
    let spec = cluster.next_submission();
    cluster.fixture.work.jobs.push(pod_job(1, &spec, false));
    cluster.fixture.put_pod(
        "exempt",
        worker(json!({ "metadata": { "labels": { "app": "a1" } } })),
    );
    let exempt = cluster.next_submission();
    assert_eq!(cluster.allowed_nodes(&exempt, 0), "a1 b1 c1");
    for (node, phase, nodes) in [
        ("b1", "Running", "c1"),
        ("a1", "Failed", "a1 c1"),
        ("b1", "Failed", "a1 b1 c1"),
    ] {
        cluster
            .fixture
            .put(ObjectKind::Pod, node, exclusive(node, phase));
        assert_eq!(cluster.decide().reports[0].stops, []);
        assert_eq!(cluster.allowed_nodes(&spec, 0), nodes);
    }
}
