//! Derives a pod's gang from the labels, annotations and owner references that each kind of controller sets.

use berth_types::job::MAX_GROUPS;

use super::api::{Metadata, Owner, Pod};
use super::hints::AccountingNames;
use super::{ObjectKind, rendezvous, spark};

pub(super) const JOBSET_PREFIX: &str = "jobset.sigs.k8s.io";
pub(super) const EXCLUSIVE_TOPOLOGY: &str = "alpha.jobset.sigs.k8s.io/exclusive-topology";
/// The maximum number of exclusive Jobs in one gang. Each takes two groups: leader and workers.
pub(super) const MAX_EXCLUSIVE_JOBS: u64 = MAX_GROUPS as u64 / 2;
pub(super) const RAY_HEAD: &str = "headgroup";
const LWS_PREFIX: &str = "leaderworkerset.sigs.k8s.io";
/// Keys that name a PodGroup.
const POD_GROUP_KEYS: [(ObjectKind, &str); 4] = [
    (ObjectKind::Coscheduling, "scheduling.x-k8s.io/pod-group"),
    (ObjectKind::Coscheduling, "pod-group.scheduling.sigs.k8s.io"),
    (ObjectKind::Volcano, "scheduling.k8s.io/group-name"),
    (ObjectKind::Volcano, "scheduling.volcano.sh/group-name"),
];
/// The keys for the name and size of a group that has no PodGroup object.
const INLINE_GROUP_KEYS: [(&str, &str); 3] = [
    (
        "kueue.x-k8s.io/pod-group-name",
        "kueue.x-k8s.io/pod-group-total-count",
    ),
    (
        "pod-group.scheduling.sigs.k8s.io/name",
        "pod-group.scheduling.sigs.k8s.io/min-available",
    ),
    (
        "gang.scheduling.koordinator.sh/name",
        "gang.scheduling.koordinator.sh/min-available",
    ),
];
/// Keys that ask for a gang but do not define one. A pod that has only these is refused.
const GANG_INTENT_KEYS: [&str; 3] = [
    "berth/gang",
    "yunikorn.apache.org/task-group-name",
    "scheduling.volcano.sh/group-min-member",
];

/// Identifies a gang. The `Debug` form is part of a selector's hash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GangId {
    /// The kind of the object that declares the gang's size; [`ObjectKind::Pod`] if the pods declare it.
    pub(crate) kind: ObjectKind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Distinguishes the gangs of one object, and objects with the same name.
    pub(crate) part: String,
    /// Changes when the controller replaces all pods.
    pub(crate) restart: String,
}

/// The parts of a [`GangId`], plus the stage, that the masters store in a job's `workload`.
pub(crate) struct GangKey<'a> {
    pub(crate) kind: ObjectKind,
    pub(crate) name: &'a str,
    pub(crate) part: &'a str,
    pub(crate) stage: &'a str,
    /// See [`WorkloadOwner::identity`](super::owner::WorkloadOwner::identity).
    pub(crate) identity: &'a str,
}

impl<'a> GangKey<'a> {
    pub(crate) fn new(id: &'a GangId, stage: &'a str, identity: &'a str) -> Self {
        Self {
            kind: id.kind,
            name: &id.name,
            part: &id.part,
            stage,
            identity,
        }
    }

    pub(crate) fn encode(&self) -> String {
        let (api, plural, _) = self.kind.resource();
        let mut text = [api, plural, self.name, self.part, self.stage, self.identity].join("/");
        berth_types::host::truncate_utf8(&mut text, 700);
        text
    }

    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut fields = gang_key_text(text).splitn(6, '/');
        Some(Self {
            kind: kind_for_resource(fields.next()?, fields.next()?)?,
            name: fields.next()?,
            part: fields.next()?,
            stage: fields.next()?,
            identity: fields.next().unwrap_or_default(),
        })
    }
}

/// Builds a job's `workload`: the encoded [`GangKey`], then one line each for the queue, team and QOS that its pods
/// specify.
pub(crate) fn with_accounting(workload: &str, accounting: &AccountingNames) -> String {
    let names = accounting
        .iter()
        .map(|name| name.as_deref().unwrap_or_default())
        .filter(|_| !workload.is_empty());
    let mut text = Vec::from_iter([gang_key_text(workload)].into_iter().chain(names)).join("\n");
    berth_types::host::truncate_utf8(&mut text, 1_000);
    text.trim_end().into()
}

pub(crate) fn gang_key_text(workload: &str) -> &str {
    workload.lines().next().unwrap_or_default()
}

/// True if every queue, team or QOS set in `accounting` equals the one in a job's `workload`.
pub(crate) fn matches_accounting(workload: &str, accounting: &AccountingNames) -> bool {
    (1..)
        .zip(accounting)
        .all(|(line, name)| name.is_none() || name.as_deref() == workload.lines().nth(line))
}

fn kind_for_resource(api: &str, plural: &str) -> Option<ObjectKind> {
    ObjectKind::ALL
        .into_iter()
        .chain([ObjectKind::Spark])
        .find(|kind| (kind.resource().0, kind.resource().1) == (api, plural))
}

/// A pod's gang membership, as the pod itself declares it.
#[derive(Clone)]
pub(crate) struct GangMember {
    pub(crate) gang: GangId,
    /// The pod's replicated job, replica type or worker group, or `leader` or `worker`.
    pub(crate) role: String,
    /// The gang size, used if no owning object declares one.
    pub(crate) size: Option<u64>,
    /// The PodGroup that the pod names, possibly in addition to its JobSet or LeaderWorkerSet. Also a fallback for the
    /// gang size.
    pub(crate) group: Option<(ObjectKind, String)>,
    /// The annotation `berth/gang` is true.
    pub(crate) is_forced: bool,
    /// False for a Job whose pods show no sign of working together.
    pub(crate) is_coupled: bool,
    /// The name of the pod's JobSet, even if its Job is the gang.
    pub(crate) job_set: Option<String>,
    /// The multi-host replica of a Ray worker, if KubeRay labels it.
    pub(crate) replica: Option<String>,
    /// The name of a Spark driver's ConfigMap.
    pub(crate) config_map: Option<String>,
    /// True for a Spark driver, whichever kind of gang it is in.
    pub(crate) is_driver: bool,
}

/// The value of a label or annotation.
fn metadata_value(pod: &Pod, key: &str) -> Option<String> {
    pod.metadata.label_or_annotation(key).map(String::from)
}

fn parse_size(pod: &Pod, key: &str) -> Result<Option<u64>, String> {
    let value = metadata_value(pod, key).unwrap_or_default();
    value
        .trim()
        .parse()
        .map(Some)
        .map_err(|_| format!("{key} is `{value:.60}`: give the number of the group's pods"))
}

/// True if each Job of a JobSet gets a domain to itself and creates its other pods only once the first is bound. The
/// node-selector strategy, which labels nodes in advance, does not count.
pub(super) fn is_exclusive(has_annotation: impl Fn(&str) -> bool) -> bool {
    has_annotation(EXCLUSIVE_TOPOLOGY) && !has_annotation("alpha.jobset.sigs.k8s.io/node-selector")
}

/// The replicated job and index of a pod's Job, if the Job has an exclusive domain.
pub(super) fn exclusive_job(meta: &Metadata) -> Option<String> {
    let value = |key: &str| {
        meta.label_or_annotation(&format!("{JOBSET_PREFIX}/{key}"))
            .unwrap_or("0")
    };
    is_exclusive(|key| meta.label_or_annotation(key).is_some())
        .then(|| format!("{}.{}", value("replicatedjob-name"), value("job-index")))
}

fn role_for_index(index: &str) -> String {
    if index == "0" { "leader" } else { "worker" }.into()
}

/// The PodGroup that a pod names.
fn pod_group(pod: &Pod) -> Option<(ObjectKind, String)> {
    let native = pod.spec.scheduling_group.pod_group_name.as_deref();
    let mut keys = POD_GROUP_KEYS.into_iter();
    (native.map(|name| (ObjectKind::PodGroup, name.into())))
        .or_else(|| keys.find_map(|(kind, key)| Some((kind, metadata_value(pod, key)?))))
}

/// The kind and name of the Kubeflow job or Ray cluster that a pod belongs to, and its role there.
fn operator_membership(pod: &Pod, owner: &Owner) -> Option<(ObjectKind, String, String)> {
    let kubeflow = |key: &str| metadata_value(pod, &format!("training.kubeflow.org/{key}"));
    // An MPIJob's launcher is owned by a Job, so use the labels instead of the owner.
    if kubeflow("operator-name").is_some_and(|name| name == "mpi-operator") {
        return Some((
            ObjectKind::MpiJob,
            kubeflow("job-name")?,
            kubeflow("job-role")?,
        ));
    }
    let (api, _) = owner.api_version.split_once('/')?;
    let role = match api {
        "kubeflow.org" => kubeflow("replica-type")?.to_lowercase(),
        "ray.io" => metadata_value(pod, "ray.io/group")?,
        _ => return None,
    };
    Some((
        kind_for_resource(api, &(owner.kind.to_lowercase() + "s"))?,
        owner.name.clone(),
        role,
    ))
}

/// The name and UID of the Spark driver that a pod is or belongs to, and its role.
fn spark_membership(pod: &Pod, owner: &Owner) -> Option<(String, String, String)> {
    let (meta, role) = (&pod.metadata, metadata_value(pod, "spark-role")?);
    let is_declared = meta
        .label_or_annotation("spark-exec-resourceprofile-id")
        .is_none_or(|profile| profile == "0");
    match role.as_str() {
        spark::DRIVER => {
            spark::config_map_name(pod).map(|_| (meta.name.clone(), meta.uid.clone(), role))
        }
        spark::EXECUTOR if owner.kind == "Pod" && is_declared => {
            Some((owner.name.clone(), owner.uid.clone(), role))
        }
        _ => None,
    }
}

/// True if a pod has a subdomain by which peers can find it, or a rendezvous that spans pods.
fn has_peers(pod: &Pod) -> bool {
    pod.spec.subdomain.is_some() || pod.spec.containers.iter().any(rendezvous::spans_pods)
}

/// Identifies a RayJob by its cluster, which is all that the pods know.
pub(crate) fn ray_identity(namespace: &str, cluster: &str) -> String {
    format!("{namespace}/{cluster}")
}

/// The identity of the object whose result is that of a pod's workload. A Spark driver or a bare pod stands for itself.
pub(super) fn result_source(meta: &Metadata) -> String {
    let owner = meta.controller();
    match owner.kind.as_str() {
        "RayCluster" => ray_identity(&meta.namespace, &owner.name),
        kind if kind.is_empty()
            || meta.label_or_annotation("spark-role") == Some(spark::DRIVER) =>
        {
            meta.uid.clone()
        }
        _ => owner.uid.clone(),
    }
}

impl GangMember {
    pub(super) fn read(pod: &Pod, is_gang: Option<bool>) -> Result<Self, String> {
        let owner = pod.metadata.controller();
        let value = |prefix: &str, key: &str| {
            metadata_value(pod, &format!("{prefix}/{key}")).unwrap_or_default()
        };
        let (jobset, lws) = (
            |key| value(JOBSET_PREFIX, key),
            |key| value(LWS_PREFIX, key),
        );
        let inline_group = INLINE_GROUP_KEYS
            .into_iter()
            .find_map(|(name, size)| Some((metadata_value(pod, name)?, size)));
        // With fast admission, the next pod is created only once this one runs.
        let inline_group =
            inline_group.filter(|_| value("kueue.x-k8s.io", "pod-group-fast-admission") != "true");
        let (group, mut role, mut size) = (pod_group(pod), String::new(), None);
        let (kind, name, part) = if is_gang == Some(false) {
            return Ok(Self::standalone(pod));
        } else if let Some(job) = exclusive_job(&pod.metadata).filter(|_| owner.kind == "Job") {
            role = role_for_index(&value("batch.kubernetes.io", "job-completion-index"));
            let jobs = jobset("replicatedjob-replicas").parse().unwrap_or(1);
            if !jobset("jobset-name").is_empty() && jobs <= MAX_EXCLUSIVE_JOBS {
                role = format!("{job}.{role}");
                (
                    ObjectKind::JobSet,
                    jobset("jobset-name"),
                    jobset("jobset-uid"),
                )
            } else {
                (ObjectKind::Job, owner.name.clone(), owner.uid.clone())
            }
        } else if !jobset("jobset-name").is_empty() {
            role = jobset("replicatedjob-name");
            (
                ObjectKind::JobSet,
                jobset("jobset-name"),
                jobset("jobset-uid"),
            )
        } else if !lws("name").is_empty() {
            role = role_for_index(&lws("worker-index"));
            size = parse_size(pod, &format!("{LWS_PREFIX}/size"))?;
            (ObjectKind::LeaderWorkerSet, lws("name"), lws("group-index"))
        } else if let Some((kind, name)) = group.clone() {
            (kind, name, String::new())
        } else if let Some((name, key)) = inline_group {
            size = parse_size(pod, key)?;
            (ObjectKind::Pod, name, String::new())
        } else if let Some((kind, name, pod_role)) = operator_membership(pod, owner) {
            role = pod_role;
            (kind, name, String::new())
        } else if let Some((name, uid, pod_role)) = spark_membership(pod, owner) {
            role = pod_role;
            (ObjectKind::Spark, name, uid)
        } else if owner.kind == "Job" && owner.api_version == "batch/v1" {
            (ObjectKind::Job, owner.name.clone(), owner.uid.clone())
        } else if let Some(key) = GANG_INTENT_KEYS
            .into_iter()
            .find(|key| metadata_value(pod, key).is_some())
        {
            return Err(format!(
                "{key} makes no gang of this pod: name a PodGroup by the label {}",
                POD_GROUP_KEYS[0].1
            ));
        } else {
            return Ok(Self::standalone(pod));
        };
        Ok(Self {
            gang: GangId {
                kind,
                namespace: pod.metadata.namespace.clone(),
                name,
                part,
                restart: jobset("restart-attempt") + &lws("template-revision-hash"),
            },
            role,
            size,
            group,
            is_forced: is_gang == Some(true),
            is_coupled: kind != ObjectKind::Job || is_gang == Some(true) || has_peers(pod),
            job_set: metadata_value(pod, &format!("{JOBSET_PREFIX}/jobset-name")),
            replica: metadata_value(pod, "ray.io/worker-group-replica-name"),
            config_map: spark::config_map_name(pod).filter(|_| kind == ObjectKind::Spark),
            is_driver: pod.metadata.label_or_annotation("spark-role") == Some(spark::DRIVER),
        })
    }

    /// True for a Spark driver or Ray head, whose loss ends the whole workload.
    pub(crate) fn is_head(&self) -> bool {
        self.is_driver || self.gang.kind == ObjectKind::RayCluster && self.role == RAY_HEAD
    }

    /// Makes a single-pod gang. It gets the name that the pod shares with its replicas, because the policy learns by
    /// job name.
    pub(super) fn standalone(pod: &Pod) -> Self {
        let (meta, owner) = (&pod.metadata, pod.metadata.controller());
        let name = if owner.controller {
            &owner.name
        } else {
            &meta.name
        };
        let hash = format!(
            "-{}",
            meta.label_or_annotation("pod-template-hash")
                .unwrap_or_default()
        );
        Self {
            gang: GangId {
                kind: ObjectKind::Pod,
                namespace: meta.namespace.clone(),
                name: name.strip_suffix(&hash).unwrap_or(name).into(),
                part: meta.uid.clone(),
                restart: String::new(),
            },
            role: String::new(),
            size: Some(1),
            group: None,
            is_forced: false,
            is_coupled: false,
            job_set: None,
            replica: None,
            config_map: None,
            is_driver: false,
        }
    }
}
