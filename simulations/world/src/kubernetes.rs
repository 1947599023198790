//! A fake of the parts of Kubernetes that a bridge can observe: versioned objects with a watch log, a gang controller,
//! and kubelets that use Dynamic Resource Allocation (DRA).

use std::collections::BTreeMap;

use berth_pods::{ApiCall, ApiVerb, BridgeSettings, CallOutcome, ObjectKind};
use berth_types::NodeSpec;
use serde_json::{Value, json};

/// Values of `deletionTimestamp`: normally after the run, but before it for an overdue or stuck pod.
const DELETION_TIME: &str = "2027-01-16T08:00:00Z";
pub(crate) const OVERDUE_DELETION_TIME: &str = "2027-01-15T07:58:00Z";
pub(crate) const STUCK_DELETION_TIME: &str = "2027-01-14T08:00:00Z";
/// How long ranks wait for a missing one before they fail.
const RENDEZVOUS_TIMEOUT_MS: u64 = 20_000;
const GROUP_LABEL: &str = "kueue.x-k8s.io/pod-group-name";
const ROLE_LABEL: &str = "jobset.sigs.k8s.io/replicatedjob-name";

/// Pods with one GPU each, which make progress only while all of them run.
pub(crate) struct SimPodGang {
    pub(crate) namespace: &'static str,
    pub(crate) size: usize,
    /// If set, the gang is a JobSet whose last pod is created once the others run.
    pub(crate) has_launcher: bool,
    pub(crate) created_ms: u64,
    pub(crate) work_left_ms: u64,
    /// How long only part of the gang has been running.
    pub(crate) waited_ms: u64,
    pub(crate) is_done: bool,
}

/// A pod of a gang that has neither failed nor been deleted.
struct LivePod {
    name: String,
    is_running: bool,
    is_worker: bool,
}

#[derive(Default)]
pub(crate) struct FakeKubernetes {
    /// Names are unique across namespaces here, and serve as UIDs.
    pub(crate) objects: BTreeMap<(ObjectKind, String), Value>,
    /// Watch events: each object after a change, and whether it still exists.
    pub(crate) watch_log: Vec<(ObjectKind, Value, bool)>,
    pub(crate) gangs: Vec<SimPodGang>,
}

pub(crate) fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Merges objects recursively. Any other value in `patch` replaces the old one.
fn merge(object: &mut Value, patch: &Value) {
    if let Some(fields) = patch.as_object() {
        for (key, value) in fields {
            merge(&mut object[key], value);
        }
    } else {
        object.clone_from(patch);
    }
}

impl FakeKubernetes {
    pub(crate) fn list(&self, kind: ObjectKind) -> impl Iterator<Item = (&String, &Value)> {
        self.objects
            .iter()
            .filter(move |((object_kind, _), _)| *object_kind == kind)
            .map(|((_, name), object)| (name, object))
    }

    /// Merges `patch` into an object, creating it if necessary.
    pub(crate) fn patch(&mut self, kind: ObjectKind, name: &str, patch: &Value) {
        let object = self.objects.entry((kind, name.into())).or_default();
        merge(object, patch);
        let version = self.watch_log.len().to_string();
        let metadata = json!({ "name": name, "uid": name, "resourceVersion": version });
        merge(&mut object["metadata"], &metadata);
        self.watch_log.push((kind, object.clone(), true));
    }

    pub(crate) fn remove(&mut self, kind: ObjectKind, name: &str) {
        if let Some(object) = self.objects.remove(&(kind, name.into())) {
            self.watch_log.push((kind, object, false));
        }
    }

    /// Adds a ready node, with the resource slice and device class that advertise its GPUs.
    pub(crate) fn add_node(&mut self, node: &NodeSpec) {
        let settings = BridgeSettings::default();
        let status = json!({
            "conditions": [{ "type": "Ready", "status": "True" }],
            "allocatable": { "cpu": format!("{}m", node.millicpu), "memory": node.mem_bytes.to_string(), "pods": "8" },
        });
        self.patch(ObjectKind::Node, &node.name, &json!({ "status": status }));

        let gpus = node.gpus.iter().enumerate();
        let devices = Vec::from_iter(gpus.map(|(index, gpu)| {
            json!({ "name": index.to_string(), "attributes": { "uuid": { "string": gpu.uuid } } })
        }));
        let spec = json!({
            "driver": settings.driver,
            "nodeName": node.name,
            "pool": { "name": node.name },
            "devices": devices,
        });
        self.patch(ObjectKind::Slice, &node.name, &json!({ "spec": spec }));

        let class = json!({ "spec": { "extendedResourceName": settings.gpu_resources[0] } });
        self.patch(ObjectKind::DeviceClass, &settings.device_class, &class);
    }

    /// Deletes gracefully: a bound pod stays until its kubelet has stopped it.
    pub(crate) fn delete(&mut self, kind: ObjectKind, name: &str) {
        let Some(object) = self.objects.get(&(kind, name.into())) else {
            return;
        };
        if !object["spec"]["nodeName"].is_string() {
            self.remove(kind, name);
        } else if !object["metadata"]["deletionTimestamp"].is_string() {
            let patch = json!({ "metadata": { "deletionTimestamp": DELETION_TIME } });
            self.patch(kind, name, &patch);
        }
    }

    pub(crate) fn apply_write(&mut self, write: &ApiCall) -> CallOutcome {
        let kind = write.kind;
        let (namespace, name) = &write.name;
        let mut body = write.body.clone();
        let Some(object) = self.objects.get(&(kind, name.clone())) else {
            if write.verb != ApiVerb::Create {
                return CallOutcome::Missing;
            }
            body["metadata"]["namespace"] = namespace.as_str().into();
            self.patch(kind, name, &body);
            return CallOutcome::Done;
        };
        // As in the real API server, a write that names an outdated version fails.
        let mut versions = ["metadata", "preconditions"]
            .iter()
            .filter_map(|key| body[key].get("resourceVersion"));
        if versions.any(|version| *version != object["metadata"]["resourceVersion"]) {
            return CallOutcome::Conflict;
        }
        match write.verb {
            ApiVerb::Get | ApiVerb::TryBind => {}
            ApiVerb::Bind if object["spec"]["nodeName"].is_null() => {
                let patch = json!({ "metadata": body["metadata"], "spec": { "nodeName": body["target"]["name"] } });
                self.patch(kind, name, &patch);
            }
            ApiVerb::Bind | ApiVerb::Create => return CallOutcome::Conflict,
            ApiVerb::Patch | ApiVerb::PatchStatus => self.patch(kind, name, &body),
            ApiVerb::Delete => self.delete(kind, name),
        }
        CallOutcome::Done
    }

    /// The node and GPU allocated to a pod's claim.
    pub(crate) fn gpu_of(&self, pod: &Value) -> Option<(&str, u16)> {
        let name = str_or_empty(&pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"]);
        let claim = self.objects.get(&(ObjectKind::Claim, name.into()))?;
        let result = &claim["status"]["allocation"]["devices"]["results"][0];
        let gpu = str_or_empty(&result["device"]).parse().ok()?;
        Some((str_or_empty(&result["pool"]), gpu))
    }

    fn live_pods(&self, group: &str) -> Vec<LivePod> {
        self.list(ObjectKind::Pod)
            .filter(|(_, pod)| {
                pod["metadata"]["labels"][GROUP_LABEL] == group
                    && pod["metadata"]["deletionTimestamp"].is_null()
                    && pod["status"]["phase"] != "Failed"
            })
            .map(|(name, pod)| LivePod {
                name: name.clone(),
                is_running: pod["status"]["phase"] == "Running",
                is_worker: pod["metadata"]["labels"][ROLE_LABEL] == "worker",
            })
            .collect()
    }

    /// Creates the next pod of a gang that already has `pods`. A launcher is created only once all workers run.
    fn add_pod(&mut self, index: usize, group: &str, pods: &[LivePod]) {
        let SimPodGang {
            namespace,
            size,
            has_launcher,
            ..
        } = self.gangs[index];
        let mut labels =
            json!({ GROUP_LABEL: group, "kueue.x-k8s.io/pod-group-total-count": size.to_string() });
        let resources = json!({ "requests": { "nvidia.com/gpu": "1" } });
        let container = json!({ "name": "c", "image": "simulated", "resources": resources });
        let spec = json!({ "schedulerName": "berth", "containers": [container] });
        if has_launcher {
            let workers = pods.iter().filter(|pod| pod.is_worker).count();
            let is_launcher = workers + 1 >= size;
            if is_launcher && !pods.iter().all(|pod| pod.is_running) {
                return;
            }
            labels[ROLE_LABEL] = Value::from(if is_launcher { "launcher" } else { "worker" });
            labels["jobset.sigs.k8s.io/jobset-name"] = group.into();
            let template = json!({ "spec": { "template": { "spec": spec } } });
            let jobs = json!([
                { "name": "worker", "replicas": size - 1, "template": template },
                { "name": "launcher", "dependsOn": [{ "name": "worker", "status": "Ready" }], "template": template },
            ]);
            let job_set = json!({ "metadata": { "namespace": namespace }, "spec": { "replicatedJobs": jobs } });
            self.patch(ObjectKind::JobSet, group, &job_set);
        }
        let pod = json!({ "metadata": { "namespace": namespace, "labels": labels }, "spec": spec });
        // The log only grows, so its length makes the name unique.
        let name = format!("pod-{}", self.watch_log.len());
        self.patch(ObjectKind::Pod, &name, &pod);
    }

    /// A JobSet succeeds with its launcher, and is deleted with its workers at once.
    fn complete(&mut self, group: &str, pods: &[LivePod]) {
        for pod in pods {
            if pod.is_worker {
                self.delete(ObjectKind::Pod, &pod.name);
            } else {
                let patch = json!({ "status": { "phase": "Succeeded" } });
                self.patch(ObjectKind::Pod, &pod.name, &patch);
            }
        }
        let job_set = (ObjectKind::JobSet, group.to_owned());
        if self.objects.contains_key(&job_set) {
            let conditions = json!([{ "type": "Completed", "status": "True" }]);
            let patch = json!({ "status": { "conditions": conditions } });
            self.patch(ObjectKind::JobSet, group, &patch);
            self.remove(ObjectKind::JobSet, group);
        }
    }

    /// Replaces pods, ends gangs whose work is done, and collects claims without a pod.
    pub(crate) fn run_controllers(&mut self, now_ms: u64, step_ms: u64) {
        for index in 0..self.gangs.len() {
            let group = format!("gang-{index}");
            let pods = self.live_pods(&group);
            let gang = &mut self.gangs[index];
            if gang.is_done || now_ms < gang.created_ms {
                continue;
            }
            let running = pods.iter().filter(|pod| pod.is_running).count();
            // Ranks wait at the rendezvous while only part of the gang runs.
            gang.waited_ms = if running % gang.size == 0 {
                0
            } else {
                gang.waited_ms + step_ms
            };
            if gang.waited_ms > RENDEZVOUS_TIMEOUT_MS {
                for pod in &pods {
                    self.delete(ObjectKind::Pod, &pod.name);
                }
            } else if pods.len() < gang.size {
                self.add_pod(index, &group, &pods);
            } else if running == gang.size {
                gang.work_left_ms = gang.work_left_ms.saturating_sub(step_ms);
                gang.is_done = gang.work_left_ms == 0;
                if gang.is_done {
                    self.complete(&group, &pods);
                }
            }
        }
        self.remove_orphaned_claims();
    }

    fn remove_orphaned_claims(&mut self) {
        let orphans = self.list(ObjectKind::Claim).filter(|(_, claim)| {
            let owner = str_or_empty(&claim["metadata"]["ownerReferences"][0]["uid"]);
            !self.objects.contains_key(&(ObjectKind::Pod, owner.into()))
        });
        for name in Vec::from_iter(orphans.map(|(name, _)| name.clone())) {
            self.remove(ObjectKind::Claim, &name);
        }
    }
}
