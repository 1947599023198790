//! Pods: what any of them takes, and what Berth's own ask for.

use std::collections::BTreeMap;

use berth_types::pods::PodStep;
use berth_types::{Epoch, JobId, Within};
use serde::Deserialize;
use serde_json::Value;

use super::affinity::{Affinity, selects_namespaces};
use super::amounts::{Amounts, Load};
use super::claim::own_name;
use super::hints::{ACCOUNTING, Hints, Together};
use super::node::WITHIN;
use super::node_constraints::Rules;
use super::workload::{GangId, Member, result_source};
use super::{Kind, Name, api, time_ms};
use crate::Settings;

pub(crate) const JOB: &str = "berth/job";
pub(crate) const ATTEMPT: &str = "berth/attempt";
pub(crate) const GPUS: &str = "berth/gpus";
/// How NVIDIA's device plugin rejects a container with several replicas. That is no fault of the node.
const TOO_MANY_REPLICAS: &str = "maximum request size for shared resources";
/// Why a container waits while nothing is known to be wrong.
pub(crate) const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// The stall of a pod for which its kubelet gives no reason.
pub(crate) const SILENT: &str = "Pending";

#[derive(Default)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) version: String,
    /// Empty until it is bound.
    pub(crate) node: String,
    /// For which attempt Berth has bound it.
    pub(crate) bound_for: Option<(JobId, Epoch)>,
    pub(crate) is_deleting: bool,
    pub(crate) grace_ends_ms: Option<u64>,
    pub(crate) runs: bool,
    /// What it waits for, while it is bound and has an error or no running container.
    pub(crate) stall: Option<String>,
    /// Once nothing of it can run any more.
    pub(crate) end: Option<End>,
    pub(crate) load: Load,
    pub(crate) affinity: Affinity,
    /// Its status says that a claim stands for the GPUs that it asks for by number.
    pub(crate) is_mapped: bool,
    /// If it is Berth's to schedule.
    pub(crate) member: Option<Member>,
    /// Empty if it is not.
    pub(crate) wish: Wish,
    /// Reason and message of `PodScheduled`.
    pub(crate) told: (String, String),
    pub(crate) is_disrupted: bool,
    /// A DaemonSet's, a static pod or one of `kube-system`, which no job can outwait.
    pub(crate) is_system: bool,
    /// For a member of a gang: see [`result_source`]. It outlasts the pod's deletion.
    pub(crate) result_source: String,
}

#[derive(Clone)]
pub(crate) struct End {
    pub(crate) step: PodStep,
    pub(crate) at_ms: Option<u64>,
    pub(crate) reason: String,
    /// If its kubelet has not admitted it, and another might.
    pub(crate) rejection: Option<Rejection>,
}

/// Which pods a kubelet would reject again.
#[derive(Clone, Copy)]
pub(crate) enum Rejection {
    Any,
    Similar,
}

/// A container that asks for GPUs by number.
pub(crate) struct GpuUser {
    pub(crate) container: String,
    pub(crate) resource: String,
    pub(crate) count: u64,
    /// False for one that ends before the others start.
    pub(crate) lasts: bool,
}

#[derive(Default)]
pub(crate) struct Wish {
    pub(crate) created_ms: u64,
    /// The UID of its controller.
    pub(crate) owner: String,
    pub(crate) image: String,
    pub(crate) priority: i32,
    pub(crate) never_preempts: bool,
    pub(crate) grace_ms: u64,
    pub(crate) expected_ms: u64,
    pub(crate) within: Option<Within>,
    pub(crate) is_gated: bool,
    pub(crate) refusal: Option<String>,
    pub(crate) rules: Rules,
    pub(crate) hints: Hints,
    /// By name; true for that of an ephemeral volume.
    pub(crate) volume_claims: BTreeMap<String, bool>,
    /// Each by name, or by its template until it is made.
    pub(crate) claims: Vec<Result<String, String>>,
    pub(crate) gpu_users: Vec<GpuUser>,
}

impl End {
    pub(crate) const DELETED: Self = Self {
        step: PodStep::Left,
        at_ms: None,
        reason: String::new(),
        rejection: None,
    };

    fn read(
        api::Pod {
            metadata,
            spec,
            status,
        }: &api::Pod,
    ) -> Option<Self> {
        let grace_ms = millis(metadata.deletion_grace_period_seconds);
        let deleted_ms =
            time_ms(&metadata.deletion_timestamp).map(|ms| ms.saturating_sub(grace_ms));
        if status.phase != "Succeeded" && status.phase != "Failed" {
            // The API server binds no pod that is being deleted.
            return (deleted_ms.is_some() && spec.node_name.is_empty()).then_some(Self::DELETED);
        }
        let mut ends = status
            .containers()
            .map(|container| &container.state.terminated);
        // Kubernetes tells whole seconds.
        let at_ms = ends
            .clone()
            .filter_map(|end| time_ms(&end.finished_at))
            .max()
            .map(|ms| ms + 999);
        let failed = ends.find(|end| end.exit_code != 0);
        let step = if deleted_ms.is_some_and(|ms| at_ms.is_none_or(|at_ms| ms <= at_ms)) {
            PodStep::Left
        } else if status.phase == "Succeeded" {
            PodStep::Exited(0)
        } else {
            PodStep::Exited(failed.map_or(-1, |end| end.exit_code))
        };
        let mut words = vec![
            &*metadata.name,
            &status.reason,
            &status.message,
            failed.map_or("", |end| &end.reason),
        ];
        words.retain(|word| !word.is_empty());
        let mut reason = format!("pod {}", words.join(": "));
        berth_types::host::shorten(&mut reason, 400);
        Some(Self {
            step,
            at_ms,
            reason,
            rejection: rejection(status),
        })
    }
}

/// Other reasons for a rejection, such as a forbidden sysctl, would hold on every node.
fn rejection(status: &api::PodStatus) -> Option<Rejection> {
    match status.reason.as_str() {
        _ if status.message.contains(TOO_MANY_REPLICAS) => None,
        "UnexpectedAdmissionError"
        | "NodeAffinity"
        | "NodePorts"
        | "NodeShutdown"
        | "InvalidNodeInfo"
        | "UnknownReason" => Some(Rejection::Any),
        "Evicted" if status.message.starts_with("Pod was rejected") => Some(Rejection::Any),
        "TopologyAffinityError"
        | "VolumeAttachmentLimitExceeded"
        | "AppArmor"
        | "PodFeatureUnsupported"
        | "PodOSNotSupported"
        | "SupplementalGroupsPolicyNotSupported" => Some(Rejection::Similar),
        reason => reason.starts_with("OutOf").then_some(Rejection::Any),
    }
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}

fn stall(pod: &api::Pod) -> Option<String> {
    let is_pending = pod.status.phase != "Running" && !pod.spec.node_name.is_empty();
    let states = pod.status.containers().map(|container| &container.state);
    let mut reasons = states
        .clone()
        .map(|state| state.waiting.reason.as_str())
        .filter(|reason| !reason.is_empty());
    // A sidecar may run beside a container that never will.
    let error = reasons.clone().find(|reason| !STARTING.contains(reason));
    let is_idle = states.clone().all(|state| state.running.is_none());
    let reason = error.or_else(|| is_idle.then(|| reasons.next().unwrap_or(SILENT)));
    reason.filter(|_| is_pending).map(String::from)
}

/// What a pod requires and Berth cannot give it.
fn unsupported(pod: &api::Pod) -> Option<String> {
    // KAI-Scheduler's. Such a pod requests no GPU.
    if let Some(key) = ["gpu-fraction", "gpu-memory"]
        .into_iter()
        .find(|key| pod.metadata.annotations.contains_key(*key))
    {
        return Some(format!(
            "the annotation {key} is not supported: drop it, and ask for a whole GPU or a time-sliced replica in resources.limits"
        ));
    }
    let affinity = &pod.spec.affinity;
    let mut terms = affinity
        .pod_affinity
        .required
        .iter()
        .chain(&affinity.pod_anti_affinity.required);
    if terms.any(selects_namespaces) {
        return Some("a namespaceSelector with labels is not supported in podAffinity and podAntiAffinity: list the namespaces instead".into());
    }
    pod.spec
        .workload_ref
        .map(|_| "workloadRef is not supported: drop it, and name a PodGroup".into())
}

impl Wish {
    fn read(pod: &api::Pod, settings: &Settings) -> Self {
        let (meta, spec) = (&pod.metadata, &pod.spec);
        let volume = |volume: &api::PodVolume| match volume.ephemeral {
            None => Some((
                volume.persistent_volume_claim.as_ref()?.claim_name.clone(),
                false,
            )),
            Some(_) => Some((format!("{}-{}", meta.name, volume.name), true)),
        };
        let mut claims = Vec::from_iter(spec.resource_claims.iter().filter_map(|claim| {
            let made = pod
                .status
                .resource_claim_statuses
                .iter()
                .find(|made| made.name == claim.name);
            match (&claim.resource_claim_name, made) {
                (Some(name), _) => Some(Ok(name.clone())),
                (None, Some(made)) => made.resource_claim_name.clone().map(Ok),
                (None, None) => Some(Err(claim.resource_claim_template_name.clone())),
            }
        }));
        claims.sort();
        claims.dedup_by(|claim, other| claim.is_ok() && claim == other);
        let gpu_users = spec.all_containers().flat_map(|(container, lasts)| {
            let all = Amounts::requested(&container.resources).0.into_iter();
            let gpus = all.filter(|(name, _)| settings.gpu_resources.contains(name));
            gpus.map(move |(resource, count)| GpuUser {
                container: container.name.clone(),
                resource,
                count,
                lasts,
            })
        });
        Self {
            created_ms: time_ms(&meta.creation_timestamp).unwrap_or(0),
            owner: meta.controller().uid.clone(),
            image: spec
                .containers
                .first()
                .map(|main| main.image.clone())
                .unwrap_or_default(),
            priority: spec.priority,
            never_preempts: spec.preemption_policy == "Never",
            grace_ms: millis(spec.termination_grace_period_seconds),
            is_gated: !spec.scheduling_gates.is_empty(),
            refusal: unsupported(pod),
            rules: Rules::read(spec),
            hints: Hints::of_pod(pod, settings),
            volume_claims: spec.volumes.iter().filter_map(volume).collect(),
            claims,
            gpu_users: gpu_users.collect(),
            ..Self::default()
        }
    }

    /// Takes Berth's own annotations. Returns `berth/gang`.
    fn annotate(&mut self, annotations: &api::Labels) -> Option<bool> {
        let mut is_gang = None;
        for (key, value) in annotations
            .iter()
            .filter(|(key, _)| key.starts_with("berth/"))
        {
            let word = value.trim().to_lowercase();
            let (is_sound, hint) = match key.as_str() {
                JOB | ATTEMPT | GPUS => continue,
                key if ACCOUNTING.contains(&key) => continue,
                "berth/gang" => {
                    is_gang = word.parse().ok();
                    (is_gang.is_some(), "give \"true\" or \"false\"")
                }
                "berth/expected" => {
                    let time = humantime::parse_duration(&word).ok();
                    self.expected_ms = time
                        .and_then(|own| own.as_millis().try_into().ok())
                        .unwrap_or(0);
                    (
                        self.expected_ms > 0,
                        "give a time with its unit, such as \"2h\"",
                    )
                }
                "berth/within" => {
                    self.within = Within::ALL
                        .into_iter()
                        .find(|own| own.0 == word)
                        .map(|own| own.1);
                    (
                        self.within.is_some(),
                        "give node, nvlink, rack, pod or spine",
                    )
                }
                _ => (
                    false,
                    "Berth knows berth/gang, berth/expected, berth/within, berth/queue, berth/team and berth/qos",
                ),
            };
            if !is_sound {
                self.refusal = Some(format!("the annotation {key} is `{value:.60}`: {hint}"));
            }
        }
        let within = self
            .within
            .map(|within| format!("{WITHIN}{}", within.name()));
        self.hints.together.extend(within.map(Together::whole_gang));
        is_gang
    }
}

impl Pod {
    pub(crate) fn read(object: &Value, settings: &Settings) -> Self {
        Self::new(
            &api::parse(object),
            settings.schedules(&object["spec"]),
            settings,
        )
    }

    /// A pod without a UID that stands for those of a role in the gang of `sibling` that are yet to be created.
    pub(crate) fn expected(
        template: &Value,
        role: &str,
        sibling: &Self,
        settings: &Settings,
    ) -> Result<Self, String> {
        // No API server has validated a template in a custom resource.
        let api::Pod {
            metadata, mut spec, ..
        } = api::Pod::deserialize(template)
            .map_err(|error| format!("its template is invalid: {error}"))?;
        let mut metadata = api::Metadata {
            name: format!("{role}-not-yet-created"),
            namespace: sibling.namespace.clone(),
            labels: metadata.labels,
            annotations: metadata.annotations,
            ..api::Metadata::default()
        };
        metadata.annotations.remove("berth/gang");
        spec.scheduling_gates.clear();
        spec.volumes.retain(|volume| volume.ephemeral.is_none());
        spec.priority = sibling.wish.priority;
        let mut pod = Self::new(
            &api::Pod {
                metadata,
                spec,
                ..api::Pod::default()
            },
            true,
            settings,
        );
        let group = pod.member.take().and_then(|member| member.group);
        pod.member = sibling.member.clone().map(|member| Member {
            group: group.or(member.group),
            role: role.into(),
            ..member
        });
        if !pod.wish.gpu_users.is_empty() || !settings.schedules(&template["spec"]) {
            // Admission adds tolerations to pods with GPUs, and together with the scheduler's name.
            pod.wish.rules.tolerate_like(&sibling.wish.rules);
        }
        Ok(pod)
    }

    fn new(given: &api::Pod, is_ours: bool, settings: &Settings) -> Self {
        let api::Pod {
            metadata,
            spec,
            status,
        } = given;
        let scheduled = api::condition(&status.conditions, "PodScheduled");
        let (notes, affinity) = (&metadata.annotations, Affinity::read(given));
        let attempt = || {
            Some((
                JobId(notes.get(JOB)?.parse().ok()?),
                Epoch(notes.get(ATTEMPT)?.parse().ok()?),
            ))
        };
        let mut pod = Self {
            uid: metadata.uid.clone(),
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            version: metadata.resource_version.clone(),
            bound_for: attempt().filter(|_| !spec.node_name.is_empty()),
            node: spec.node_name.clone(),
            is_deleting: metadata.deletion_timestamp.is_some(),
            runs: status.phase == "Running",
            grace_ends_ms: time_ms(&metadata.deletion_timestamp),
            stall: stall(given),
            end: End::read(given),
            load: Load::of_pod(given, &affinity),
            affinity,
            is_mapped: status.extended_resource_claim_status.is_some(),
            told: scheduled
                .map(|told| (told.reason.clone(), told.message.clone()))
                .unwrap_or_default(),
            is_disrupted: api::is_true(&status.conditions, "DisruptionTarget"),
            is_system: metadata.namespace == "kube-system"
                || matches!(metadata.controller().kind.as_str(), "DaemonSet" | "Node"),
            ..Self::default()
        };
        if is_ours {
            pod.wish = Wish::read(given, settings);
            let mut member = Member::read(given, pod.wish.annotate(notes)).unwrap_or_else(|why| {
                pod.wish.refusal.get_or_insert(why);
                Member::alone(given)
            });
            member.is_coupled |= !pod.wish.hints.together.is_empty()
                || pod
                    .affinity
                    .near
                    .iter()
                    .any(|term| term.means(pod.load.looks()));
            pod.member = Some(member);
            pod.result_source = result_source(metadata);
        }
        pod
    }

    /// `None` for a pod that is scheduled alone.
    pub(crate) fn gang(&self) -> Option<&GangId> {
        let gang = &self.member.as_ref()?.gang;
        (gang.kind != Kind::Pod || gang.part != self.uid).then_some(gang)
    }

    /// True if the domains of other pods decide where it may go.
    pub(crate) fn has_ties(&self) -> bool {
        self.affinity.terms().next().is_some() || !self.wish.hints.together.is_empty()
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.end.is_none() && !self.is_deleting
    }

    pub(crate) fn role(&self) -> &str {
        self.member.as_ref().map_or("", |member| &member.role)
    }

    /// True if it is Berth's, and asks for a node.
    pub(crate) fn waits(&self) -> bool {
        self.member.is_some() && self.node.is_empty() && self.end.is_none() && !self.wish.is_gated
    }

    /// The claims of devices that it names, or may be given.
    pub(crate) fn claim_names(&self) -> impl Iterator<Item = Name> {
        let made = (!self.wish.gpu_users.is_empty()).then(|| own_name(&self.uid));
        let names = self.wish.claims.iter().flatten().cloned().chain(made);
        names.map(|name| (self.namespace.clone(), name))
    }
}
