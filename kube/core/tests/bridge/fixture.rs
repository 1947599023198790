//! A bridge fixture with scripted masters and one node that has four GPUs under DRA.

use berth_pods::{ApiVerb, Bridge, BridgeActions, ObjectKind};
use berth_types::pods::{KubeletStatus, PodGpu, PodJob, PodNode, PodSync, PodTask};
use berth_types::{Epoch, JobId, JobSpec};
use serde_json::{Value, json};

pub(crate) struct BridgeFixture {
    pub(crate) bridge: Bridge,
    /// The leader's next response.
    pub(crate) work: PodSync,
    pub(crate) now_ms: u64,
    version: u64,
}

pub(crate) fn merged(mut object: Value, patch: &Value) -> Value {
    let Some(fields) = patch.as_object() else {
        return patch.clone();
    };
    for (key, value) in fields {
        object[key] = merged(object[key].take(), value);
    }
    object
}

pub(crate) fn container_with(requests: Value) -> Value {
    json!({ "name": "main", "image": "train:1", "resources": { "requests": requests } })
}

pub(crate) fn verbs(decision: &BridgeActions) -> Vec<(ApiVerb, &str)> {
    let writes = decision.writes.iter().filter(|call| !call.is_informational);
    writes.map(|call| (call.verb, &*call.name.1)).collect()
}

/// The first node's report to the masters.
pub(crate) fn reported_kubelet(decision: &BridgeActions) -> &KubeletStatus {
    decision.reports[0].kubelets[0]
        .1
        .as_ref()
        .expect("both have the node")
}

pub(crate) fn event_messages(decision: &BridgeActions) -> String {
    decision
        .writes
        .iter()
        .flat_map(|write| &write.events)
        .map(|event| event["message"].to_string())
        .collect()
}

/// The reasons and messages of the pod conditions that a decision writes.
pub(crate) fn condition_text(decision: &BridgeActions) -> String {
    let conditions = decision
        .writes
        .iter()
        .map(|call| &call.body["status"]["conditions"][0]);
    conditions
        .map(|condition| format!("{} {}\n", condition["reason"], condition["message"]))
        .collect()
}

/// Builds the job for a submission. If `is_placed`, its tasks are on `n1`. GPUs are assigned from the highest index
/// down.
pub(crate) fn pod_job(id: u64, spec: &JobSpec, is_placed: bool) -> PodJob {
    let pods = spec.pods.as_ref().expect("pods");
    let mut gpus = (0..4).rev().cycle();
    let resources = spec
        .groups
        .iter()
        .flat_map(|group| std::iter::repeat_n(&group.resources, group.min_workers as usize));
    let tasks = pods
        .members
        .iter()
        .zip(resources)
        .map(|(pod, resources)| PodTask {
            pod: pod.clone(),
            millicpu: resources.millicpu,
            mem_bytes: resources.mem_bytes,
            node: if is_placed { "n1" } else { "" }.into(),
            gpus: gpus.by_ref().take(resources.devices() as usize).collect(),
            ..PodTask::default()
        });
    PodJob {
        id: JobId(id),
        epoch: Epoch(1),
        cluster: pods.cluster.clone(),
        namespace: pods.namespace.clone(),
        tasks: tasks.collect(),
        workload: pods.workload.clone(),
        ..PodJob::default()
    }
}

impl BridgeFixture {
    pub(crate) fn new() -> Self {
        let mut fixture = Self {
            bridge: Bridge::default(),
            work: PodSync::default(),
            now_ms: 1_000,
            version: 0,
        };
        let gpus = (0..4).map(|gpu| PodGpu {
            uuid: format!("GPU-{gpu}"),
            ..PodGpu::default()
        });
        fixture.work.nodes.push(PodNode {
            name: "n1".into(),
            gpus: gpus.collect(),
            ..PodNode::default()
        });
        fixture.put_node(json!({}));
        // The driver numbers the GPUs in reverse order.
        let device = |gpu| json!({ "name": format!("gpu-{}", 3 - gpu), "attributes": { "uuid": { "string": format!("GPU-{gpu}") } } });
        let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": Vec::from_iter((0..4).map(device)) });
        fixture.put(ObjectKind::Slice, "slice", json!({ "spec": spec }));
        fixture.put(
            ObjectKind::DeviceClass,
            "gpu.nvidia.com",
            json!({ "spec": { "extendedResourceName": "nvidia.com/gpu" } }),
        );
        fixture
    }

    pub(crate) fn put(&mut self, kind: ObjectKind, name: &str, object: Value) {
        self.version += 1;
        let meta = json!({ "name": name, "uid": name, "namespace": "vision", "resourceVersion": self.version.to_string() });
        self.bridge
            .on_object(kind, &merged(object, &json!({ "metadata": meta })), true);
    }

    pub(crate) fn put_node(&mut self, patch: Value) {
        let node = json!({
            "metadata": { "labels": { "zone": "a", "cores": "8" } },
            "status": {
                "conditions": [{ "type": "Ready", "status": "True" }],
                "allocatable": { "cpu": "8", "memory": "16Gi", "pods": "110", "rdma/hca": "1" },
            },
        });
        self.put(ObjectKind::Node, "n1", merged(node, &patch));
    }

    pub(crate) fn put_pod(&mut self, name: &str, patch: Value) {
        let pod = json!({ "spec": { "schedulerName": "berth", "containers": [container_with(json!({ "cpu": "1" }))] } });
        self.put(ObjectKind::Pod, name, merged(pod, &patch));
    }

    /// Runs one decision, after advancing time far enough to trigger a sweep.
    pub(crate) fn decide(&mut self) -> BridgeActions {
        self.now_ms += 3_000;
        let work = std::mem::take(&mut self.work);
        self.work.knows_workloads = work.knows_workloads;
        let decision = self.bridge.decide(self.now_ms, work);
        for spec in &decision.submissions {
            assert_eq!(spec.validate(), []);
        }
        decision
    }

    /// Runs one decision, and turns its first submission into a job.
    pub(crate) fn accept_job(&mut self, id: u64, is_placed: bool) -> PodJob {
        let job = pod_job(id, &self.decide().submissions[0], is_placed);
        self.work.jobs.push(job.clone());
        job
    }

    /// Creates or updates the PodGroup `g` and the named member pods.
    pub(crate) fn put_gang(&mut self, min_members: u32, names: &[&str], patch: Value) {
        self.put(
            ObjectKind::Coscheduling,
            "g",
            json!({ "spec": { "minMember": min_members } }),
        );
        let member = json!({ "metadata": { "labels": { "scheduling.x-k8s.io/pod-group": "g" } } });
        for name in names {
            self.put_pod(name, merged(member.clone(), &patch));
        }
    }
}
