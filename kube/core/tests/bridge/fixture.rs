//! One node with four GPUs under DRA.

use berth_pods::{Bridge, Decision, Kind, Verb};
use berth_types::pods::{Kubelet, PodGpu, PodJob, PodNode, PodTask, PodWork};
use berth_types::{Epoch, JobId, JobSpec};
use serde_json::{Value, json};

pub(crate) struct Lab {
    pub(crate) bridge: Bridge,
    /// The leader's next answer.
    pub(crate) work: PodWork,
    pub(crate) now_ms: u64,
    version: u64,
}

pub(crate) fn with(mut object: Value, patch: &Value) -> Value {
    let Some(fields) = patch.as_object() else {
        return patch.clone();
    };
    for (key, value) in fields {
        object[key] = with(object[key].take(), value);
    }
    object
}

pub(crate) fn asks(requests: Value) -> Value {
    json!({ "name": "main", "image": "train:1", "resources": { "requests": requests } })
}

pub(crate) fn verbs(decision: &Decision) -> Vec<(Verb, &str)> {
    let writes = decision.writes.iter().filter(|own| !own.can_wait);
    writes.map(|own| (own.verb, &*own.name.1)).collect()
}

/// What the masters are told of the first node.
pub(crate) fn reported(decision: &Decision) -> &Kubelet {
    decision.reports[0].kubelets[0]
        .1
        .as_ref()
        .expect("both have the node")
}

/// The messages of all events.
pub(crate) fn events(decision: &Decision) -> String {
    decision
        .writes
        .iter()
        .flat_map(|write| &write.events)
        .map(|event| event["message"].to_string())
        .collect()
}

/// Reasons and messages for people.
pub(crate) fn told(decision: &Decision) -> String {
    let conditions = decision
        .writes
        .iter()
        .map(|own| &own.body["status"]["conditions"][0]);
    conditions
        .map(|own| format!("{} {}\n", own["reason"], own["message"]))
        .collect()
}

/// The job of a submission; on the node, with GPUs from the last, if `is_placed`.
pub(crate) fn job(id: u64, spec: &JobSpec, is_placed: bool) -> PodJob {
    let (pods, mut gpus) = (spec.pods.as_ref().expect("pods"), (0..4).rev().cycle());
    let asked = spec
        .groups
        .iter()
        .flat_map(|group| std::iter::repeat_n(&group.resources, group.min_workers as usize));
    let tasks = pods.members.iter().zip(asked).map(|(pod, asked)| PodTask {
        pod: pod.clone(),
        millicpu: asked.millicpu,
        mem_bytes: asked.mem_bytes,
        node: if is_placed { "n1" } else { "" }.into(),
        gpus: gpus.by_ref().take(asked.devices() as usize).collect(),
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

impl Lab {
    pub(crate) fn new() -> Self {
        let mut lab = Self {
            bridge: Bridge::default(),
            work: PodWork::default(),
            now_ms: 1_000,
            version: 0,
        };
        let gpus = (0..4).map(|gpu| PodGpu {
            uuid: format!("GPU-{gpu}"),
            ..PodGpu::default()
        });
        lab.work.nodes.push(PodNode {
            name: "n1".into(),
            gpus: gpus.collect(),
            ..PodNode::default()
        });
        lab.node(json!({}));
        // The driver counts them the other way round.
        let device = |gpu| json!({ "name": format!("gpu-{}", 3 - gpu), "attributes": { "uuid": { "string": format!("GPU-{gpu}") } } });
        let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n1", "pool": { "name": "n1" }, "devices": Vec::from_iter((0..4).map(device)) });
        lab.put(Kind::Slice, "slice", json!({ "spec": spec }));
        lab.put(
            Kind::DeviceClass,
            "gpu.nvidia.com",
            json!({ "spec": { "extendedResourceName": "nvidia.com/gpu" } }),
        );
        lab
    }

    pub(crate) fn put(&mut self, kind: Kind, name: &str, object: Value) {
        self.version += 1;
        let meta = json!({ "name": name, "uid": name, "namespace": "vision", "resourceVersion": self.version.to_string() });
        self.bridge
            .on_object(kind, &with(object, &json!({ "metadata": meta })), true);
    }

    pub(crate) fn node(&mut self, patch: Value) {
        let node = json!({
            "metadata": { "labels": { "zone": "a", "cores": "8" } },
            "status": {
                "conditions": [{ "type": "Ready", "status": "True" }],
                "allocatable": { "cpu": "8", "memory": "16Gi", "pods": "110", "rdma/hca": "1" },
            },
        });
        self.put(Kind::Node, "n1", with(node, &patch));
    }

    pub(crate) fn pod(&mut self, name: &str, patch: Value) {
        let pod = json!({ "spec": { "schedulerName": "berth", "containers": [asks(json!({ "cpu": "1" }))] } });
        self.put(Kind::Pod, name, with(pod, &patch));
    }

    /// With a sweep.
    pub(crate) fn decide(&mut self) -> Decision {
        self.now_ms += 3_000;
        let work = std::mem::take(&mut self.work);
        self.work.knows_workloads = work.knows_workloads;
        let decision = self.bridge.decide(self.now_ms, work);
        for spec in &decision.submissions {
            assert_eq!(spec.faults(), []);
        }
        decision
    }

    /// Makes a job of what is submitted next.
    pub(crate) fn accept(&mut self, id: u64, is_placed: bool) -> PodJob {
        let job = job(id, &self.decide().submissions[0], is_placed);
        self.work.jobs.push(job.clone());
        job
    }

    /// Pods of one group, which needs so many.
    pub(crate) fn gang(&mut self, least: u32, names: &[&str], patch: Value) {
        self.put(
            Kind::Coscheduling,
            "g",
            json!({ "spec": { "minMember": least } }),
        );
        let member = json!({ "metadata": { "labels": { "scheduling.x-k8s.io/pod-group": "g" } } });
        for name in names {
            self.pod(name, with(member.clone(), &patch));
        }
    }
}
