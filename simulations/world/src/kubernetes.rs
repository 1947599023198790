//! As much of Kubernetes as a bridge can tell: versioned objects with their log, a controller of gangs, and kubelets under DRA.

use std::collections::BTreeMap;

use berth_pods::{Kind, Outcome, Settings, Verb, Write};
use berth_types::NodeSpec;
use serde_json::{Value, json};

/// When grace periods end: after the run, or before it for a pod that is overdue or stuck.
const TIME: &str = "2027-01-16T08:00:00Z";
pub(crate) const OVERDUE: &str = "2027-01-15T07:58:00Z";
pub(crate) const STUCK: &str = "2027-01-14T08:00:00Z";
/// Ranks wait so long for one that is missing, and then fail.
const TIMEOUT_MS: u64 = 20_000;
const GROUP: &str = "kueue.x-k8s.io/pod-group-name";
const ROLE: &str = "jobset.sigs.k8s.io/replicatedjob-name";

/// Pods with a GPU each, which get on only while all of them run.
pub(crate) struct Gang {
    pub(crate) namespace: &'static str,
    pub(crate) size: usize,
    /// A JobSet, whose last pod is created once the others run.
    pub(crate) has_launcher: bool,
    pub(crate) from_ms: u64,
    pub(crate) left_ms: u64,
    pub(crate) waited_ms: u64,
    pub(crate) is_done: bool,
}

#[derive(Default)]
pub(crate) struct Kubernetes {
    /// Names are unique across namespaces here, and serve as UIDs.
    pub(crate) objects: BTreeMap<(Kind, String), Value>,
    /// What watches show: each object as it became, and whether it exists.
    pub(crate) log: Vec<(Kind, Value, bool)>,
    pub(crate) gangs: Vec<Gang>,
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn merge(object: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields
            .iter()
            .for_each(|(key, value)| merge(&mut object[key], value)),
        None => object.clone_from(patch),
    }
}

impl Kubernetes {
    pub(crate) fn all(&self, kind: Kind) -> impl Iterator<Item = (&String, &Value)> {
        self.objects
            .iter()
            .filter(move |(key, _)| key.0 == kind)
            .map(|(key, object)| (&key.1, object))
    }

    /// Changes an object, or makes it.
    pub(crate) fn patch(&mut self, kind: Kind, name: &str, patch: &Value) {
        let object = self.objects.entry((kind, name.into())).or_default();
        merge(object, patch);
        let version = self.log.len().to_string();
        merge(
            &mut object["metadata"],
            &json!({ "name": name, "uid": name, "resourceVersion": version }),
        );
        self.log.push((kind, object.clone(), true));
    }

    pub(crate) fn remove(&mut self, kind: Kind, name: &str) {
        let object = self.objects.remove(&(kind, name.into()));
        self.log.extend(object.map(|own| (kind, own, false)));
    }

    pub(crate) fn add_node(&mut self, node: &NodeSpec) {
        let Settings {
            driver,
            device_class,
            gpu_resources,
            ..
        } = Settings::default();
        let status = json!({
            "conditions": [{ "type": "Ready", "status": "True" }],
            "allocatable": { "cpu": format!("{}m", node.millicpu), "memory": node.mem_bytes.to_string(), "pods": "8" },
        });
        self.patch(Kind::Node, &node.name, &json!({ "status": status }));
        let gpus = node.gpus.iter().enumerate();
        let devices = Vec::from_iter(gpus.map(|(index, gpu)| {
            json!({ "name": index.to_string(), "attributes": { "uuid": { "string": gpu.uuid } } })
        }));
        let spec = json!({ "driver": driver, "nodeName": node.name, "pool": { "name": node.name }, "devices": devices });
        self.patch(Kind::Slice, &node.name, &json!({ "spec": spec }));
        self.patch(
            Kind::DeviceClass,
            &device_class,
            &json!({ "spec": { "extendedResourceName": gpu_resources[0] } }),
        );
    }

    /// A pod that is bound stays until its kubelet has stopped it.
    pub(crate) fn delete(&mut self, kind: Kind, name: &str) {
        let object = self.objects.get(&(kind, name.into()));
        match object.is_some_and(|own| own["spec"]["nodeName"].is_string()) {
            true if object.is_some_and(|own| own["metadata"]["deletionTimestamp"].is_string()) => {}
            true => self.patch(
                kind,
                name,
                &json!({ "metadata": { "deletionTimestamp": TIME } }),
            ),
            false => self.remove(kind, name),
        }
    }

    pub(crate) fn call(&mut self, write: &Write) -> Outcome {
        let (kind, (namespace, name), mut body) = (write.kind, &write.name, write.body.clone());
        let Some(object) = self.objects.get(&(kind, name.clone())) else {
            if write.verb != Verb::Create {
                return Outcome::Missing;
            }
            body["metadata"]["namespace"] = namespace.as_str().into();
            self.patch(kind, name, &body);
            return Outcome::Done;
        };
        let mut versions = ["metadata", "preconditions"]
            .iter()
            .filter_map(|key| body[key].get("resourceVersion"));
        if versions.any(|own| *own != object["metadata"]["resourceVersion"]) {
            return Outcome::Conflict;
        }
        match write.verb {
            Verb::Get | Verb::TryBind => {}
            Verb::Bind if object["spec"]["nodeName"].is_null() => {
                let patch = json!({ "metadata": body["metadata"], "spec": { "nodeName": body["target"]["name"] } });
                self.patch(kind, name, &patch);
            }
            Verb::Bind | Verb::Create => return Outcome::Conflict,
            Verb::Patch | Verb::PatchStatus => self.patch(kind, name, &body),
            Verb::Delete => self.delete(kind, name),
        }
        Outcome::Done
    }

    /// The node and the GPU that a pod's claim has.
    pub(crate) fn gpu_of(&self, pod: &Value) -> Option<(&str, u16)> {
        let name = text(&pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"]);
        let claim = self.objects.get(&(Kind::Claim, name.into()))?;
        let result = &claim["status"]["allocation"]["devices"]["results"][0];
        Some((text(&result["pool"]), text(&result["device"]).parse().ok()?))
    }

    /// For a gang that has these pods, each with whether it runs.
    fn add_pod(&mut self, number: usize, group: &str, pods: &[(String, bool)]) {
        let Gang {
            namespace,
            size,
            has_launcher,
            ..
        } = self.gangs[number];
        let mut labels =
            json!({ GROUP: group, "kueue.x-k8s.io/pod-group-total-count": size.to_string() });
        let container = json!({ "name": "c", "image": "simulated", "resources": { "requests": { "nvidia.com/gpu": "1" } } });
        let spec = json!({ "schedulerName": "berth", "containers": [container] });
        if has_launcher {
            let is_worker = |(name, _): &&(String, bool)| {
                self.objects[&(Kind::Pod, name.clone())]["metadata"]["labels"][ROLE] == "worker"
            };
            labels[ROLE] = match pods.iter().filter(is_worker).count() + 1 < size {
                true => "worker".into(),
                false if pods.iter().all(|(_, runs)| *runs) => "launcher".into(),
                false => return,
            };
            labels["jobset.sigs.k8s.io/jobset-name"] = group.into();
            let template = json!({ "spec": { "template": { "spec": spec } } });
            let jobs = json!([
                { "name": "worker", "replicas": size - 1, "template": template },
                { "name": "launcher", "dependsOn": [{ "name": "worker", "status": "Ready" }], "template": template },
            ]);
            self.patch(Kind::JobSet, group, &json!({ "metadata": { "namespace": namespace }, "spec": { "replicatedJobs": jobs } }));
        }
        let pod = json!({ "metadata": { "namespace": namespace, "labels": labels }, "spec": spec });
        self.patch(Kind::Pod, &format!("pod-{}", self.log.len()), &pod);
    }

    /// A JobSet succeeds with its launcher, and is deleted with its workers at once.
    fn complete(&mut self, group: &str, pods: &[(String, bool)]) {
        for (name, _) in pods {
            match self.objects[&(Kind::Pod, name.clone())]["metadata"]["labels"][ROLE] == "worker" {
                true => self.delete(Kind::Pod, name),
                false => self.patch(
                    Kind::Pod,
                    name,
                    &json!({ "status": { "phase": "Succeeded" } }),
                ),
            }
        }
        if self.objects.contains_key(&(Kind::JobSet, group.into())) {
            let conditions = json!([{ "type": "Completed", "status": "True" }]);
            self.patch(
                Kind::JobSet,
                group,
                &json!({ "status": { "conditions": conditions } }),
            );
            self.remove(Kind::JobSet, group);
        }
    }

    /// Replaces pods, ends gangs whose work is done, and collects claims without a pod.
    pub(crate) fn control(&mut self, now_ms: u64, step_ms: u64) {
        for number in 0..self.gangs.len() {
            let group = format!("gang-{number}");
            let own = self.all(Kind::Pod).filter(|(_, pod)| {
                pod["metadata"]["labels"][GROUP] == group
                    && pod["metadata"]["deletionTimestamp"].is_null()
                    && pod["status"]["phase"] != "Failed"
            });
            let pods = Vec::from_iter(
                own.map(|(name, pod)| (name.clone(), pod["status"]["phase"] == "Running")),
            );
            let gang = &mut self.gangs[number];
            if gang.is_done || now_ms < gang.from_ms {
                continue;
            }
            let running = pods.iter().filter(|(_, runs)| *runs).count();
            gang.waited_ms = if running % gang.size == 0 {
                0
            } else {
                gang.waited_ms + step_ms
            };
            if gang.waited_ms > TIMEOUT_MS {
                pods.iter()
                    .for_each(|(name, _)| self.delete(Kind::Pod, name));
            } else if pods.len() < gang.size {
                self.add_pod(number, &group, &pods);
            } else if running == gang.size {
                gang.left_ms = gang.left_ms.saturating_sub(step_ms);
                gang.is_done = gang.left_ms == 0;
                if !gang.is_done {
                    continue;
                }
                self.complete(&group, &pods);
            }
        }
        let orphans = self.all(Kind::Claim).filter(|(_, claim)| {
            let owner = text(&claim["metadata"]["ownerReferences"][0]["uid"]);
            !self.objects.contains_key(&(Kind::Pod, owner.into()))
        });
        for name in Vec::from_iter(orphans.map(|(name, _)| name.clone())) {
            self.remove(Kind::Claim, &name);
        }
    }
}
