//! Calls to the API server, and what is written to pods.

use berth_types::pods::{PodJob, PodTask};
use serde_json::{Value, json};

use crate::read::pod::{ATTEMPT, GPUS, JOB, Pod};
use crate::read::{Kind, Name};

/// What is done with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// Looks whether the pod with [`Write::pod`] as its UID exists, or reads its ConfigMap.
    Get,
    /// The body is the object.
    Create,
    /// The body is a binding.
    Bind,
    /// The same as a dry run.
    TryBind,
    /// A strategic merge patch.
    Patch,
    /// The same of the status.
    PatchStatus,
    /// The body has the options.
    Delete,
}

/// One call.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// What is done.
    pub verb: Verb,
    /// With a pod, a claim or a volume.
    pub kind: Kind,
    /// Its namespace, which a volume lacks, and its name.
    pub name: (String, String),
    /// See [`Verb`].
    pub body: Value,
    /// The UID of the pod that it is for.
    pub pod: String,
    /// To be created if the call succeeds.
    pub events: Vec<Value>,
    /// It only tells people something, so other calls go first.
    pub can_wait: bool,
    /// Of the object, as it was seen.
    pub(crate) version: String,
}

/// How a call has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Well.
    Done,
    /// The ConfigMap that was asked for.
    Found(Value),
    /// The object has changed since.
    Conflict,
    /// It does not exist.
    Missing,
    /// The API server will not do it, for this reason.
    Refused(String),
    /// It could not, for this reason.
    Failed(String),
    /// There was no answer.
    Lost,
}

fn stamp(now_ms: u64) -> String {
    jiff::Timestamp::from_second((now_ms / 1_000) as i64)
        .unwrap_or_default()
        .to_string()
}

impl Write {
    pub(crate) fn new(
        verb: Verb,
        (kind, name): (Kind, Name),
        (pod, version): (&str, &str),
        body: Value,
    ) -> Self {
        Self {
            verb,
            kind,
            name,
            body,
            pod: pod.into(),
            events: Vec::new(),
            can_wait: false,
            version: version.into(),
        }
    }

    fn of_pod(verb: Verb, pod: &Pod, body: Value) -> Self {
        Self::new(
            verb,
            (Kind::Pod, (pod.namespace.clone(), pod.name.clone())),
            (&pod.uid, &pod.version),
            body,
        )
    }

    pub(crate) fn status(pod: &Pod, status: Value) -> Self {
        let body = json!({ "metadata": { "resourceVersion": pod.version }, "status": status });
        Self::of_pod(Verb::PatchStatus, pod, body)
    }

    pub(crate) fn unscheduled(pod: &Pod, reason: &str, message: &str, now_ms: u64) -> Self {
        let mut own = json!({ "type": "PodScheduled", "status": "False" });
        (own["reason"], own["message"]) = (reason.into(), message.into());
        if pod.told.0.is_empty() {
            own["lastTransitionTime"] = stamp(now_ms).into();
        }
        Self::status(pod, json!({ "conditions": [own] }))
    }

    /// What a Job's `podFailurePolicy` can tell from a failure. Without its time, Kubernetes takes it for stale.
    pub(crate) fn disrupt(pod: &Pod, message: &str, now_ms: u64) -> Self {
        let own = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "PreemptionByScheduler",
            "message": message,
            "lastTransitionTime": stamp(now_ms),
        });
        Self::status(pod, json!({ "conditions": [own] }))
    }

    /// With its own grace period. Not an eviction, which a disruption budget could refuse for half of a gang.
    pub(crate) fn delete(pod: &Pod) -> Self {
        Self::of_pod(
            Verb::Delete,
            pod,
            json!({ "preconditions": { "uid": pod.uid } }),
        )
    }

    pub(crate) fn bind(pod: &Pod, job: &PodJob, task: &PodTask, has_claims: bool) -> Self {
        let mut notes = json!({ JOB: job.id.to_string(), ATTEMPT: job.epoch.to_string() });
        // A device plugin picks the GPUs of a pod whose claims are for other devices.
        if has_claims && !task.gpus.is_empty() && (pod.is_mapped || pod.wish.gpu_users.is_empty()) {
            notes[GPUS] = Vec::from_iter(task.gpus.iter().map(u16::to_string))
                .join(",")
                .into();
        }
        let body = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": { "name": pod.name, "uid": pod.uid, "resourceVersion": pod.version, "annotations": notes },
            "target": { "kind": "Node", "name": task.node },
        });
        Self::of_pod(Verb::Bind, pod, body)
    }

    pub(crate) fn with_event(mut self, reason: &str, message: &str, now_ms: u64) -> Self {
        self.add_event(reason, message, now_ms);
        self
    }

    pub(crate) fn add_event(&mut self, reason: &str, message: &str, now_ms: u64) {
        let (namespace, name) = &self.name;
        self.events.push(json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "generateName": "berth-" },
            "involvedObject": { "apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": name, "uid": self.pod },
            "type": if matches!(reason, "Scheduled" | "NotChecked") { "Normal" } else { "Warning" },
            "reason": reason,
            "message": message,
            "source": { "component": "berth" },
            "firstTimestamp": stamp(now_ms),
            "lastTimestamp": stamp(now_ms),
            "count": 1,
        }));
    }
}
