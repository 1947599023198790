//! Which pods belong together, as each kind of controller says it.

use berth_types::job::MAX_GROUPS;

use super::api::{Metadata, Owner, Pod};
use super::hints::Accounting;
use super::{Kind, rendezvous, spark};

pub(super) const SET: &str = "jobset.sigs.k8s.io";
pub(super) const EXCLUSIVE: &str = "alpha.jobset.sigs.k8s.io/exclusive-topology";
/// Most exclusive Jobs in one gang: each is two groups.
pub(super) const MAX_EXCLUSIVE: u64 = MAX_GROUPS as u64 / 2;
pub(super) const RAY_HEAD: &str = "headgroup";
const LWS: &str = "leaderworkerset.sigs.k8s.io";
/// Keys that name a PodGroup.
const GROUPS: [(Kind, &str); 4] = [
    (Kind::Coscheduling, "scheduling.x-k8s.io/pod-group"),
    (Kind::Coscheduling, "pod-group.scheduling.sigs.k8s.io"),
    (Kind::Volcano, "scheduling.k8s.io/group-name"),
    (Kind::Volcano, "scheduling.volcano.sh/group-name"),
];
/// Keys of the name and the size of a group that has no object.
const COUNTED: [(&str, &str); 3] = [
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
/// Who says one of these expects a gang.
const UNREAD: [&str; 3] = [
    "berth/gang",
    "yunikorn.apache.org/task-group-name",
    "scheduling.volcano.sh/group-min-member",
];

/// Pods that belong together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GangId {
    /// Of the object that says how many; [`Kind::Pod`] if the pods do.
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Tells apart the gangs of one object, and objects of one name.
    pub(crate) part: String,
    /// Changes when the controller replaces all pods.
    pub(crate) restart: String,
}

/// What the masters keep of a [`GangId`] and its stage, as a job's `workload`.
pub(crate) struct GangKey<'a> {
    pub(crate) kind: Kind,
    pub(crate) name: &'a str,
    pub(crate) part: &'a str,
    pub(crate) stage: &'a str,
    /// See [`Workload::identity`](super::owner::Workload::identity).
    pub(crate) identity: &'a str,
}

impl<'a> GangKey<'a> {
    pub(crate) fn of(id: &'a GangId, stage: &'a str, identity: &'a str) -> Self {
        Self {
            kind: id.kind,
            name: &id.name,
            part: &id.part,
            stage,
            identity,
        }
    }

    pub(crate) fn text(&self) -> String {
        let (api, plural, _) = self.kind.resource();
        let mut text = [api, plural, self.name, self.part, self.stage, self.identity].join("/");
        berth_types::host::shorten(&mut text, 700);
        text
    }

    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut words = gang_in(text).splitn(6, '/');
        Some(Self {
            kind: kind_of(words.next()?, words.next()?)?,
            name: words.next()?,
            part: words.next()?,
            stage: words.next()?,
            identity: words.next().unwrap_or_default(),
        })
    }
}

/// A job's `workload` is the text of its [`GangKey`], then a line each for the queue, team and QOS that its pods have named.
pub(crate) fn with_accounting(workload: &str, accounting: &Accounting) -> String {
    let names = accounting
        .iter()
        .map(|name| name.as_deref().unwrap_or_default())
        .filter(|_| !workload.is_empty());
    let mut text = Vec::from_iter([gang_in(workload)].into_iter().chain(names)).join("\n");
    berth_types::host::shorten(&mut text, 1_000);
    text.trim_end().into()
}

pub(crate) fn gang_in(workload: &str) -> &str {
    workload.lines().next().unwrap_or_default()
}

/// True if a pod names no queue, team or QOS but those of a job's `workload`.
pub(crate) fn has_accounting(workload: &str, accounting: &Accounting) -> bool {
    (1..)
        .zip(accounting)
        .all(|(line, name)| name.is_none() || name.as_deref() == workload.lines().nth(line))
}

fn kind_of(api: &str, plural: &str) -> Option<Kind> {
    Kind::ALL
        .into_iter()
        .chain([Kind::Spark])
        .find(|kind| (kind.resource().0, kind.resource().1) == (api, plural))
}

/// What a pod says of its gang.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) gang: GangId,
    /// Its replicated job, replica type or worker group, or whether it leads.
    pub(crate) role: String,
    /// Counts if there is no object that says.
    pub(crate) size: Option<u64>,
    /// The same: a group that it names beside its set.
    pub(crate) group: Option<(Kind, String)>,
    /// The annotation `berth/gang` is true.
    pub(crate) is_forced: bool,
    /// False for a Job whose pods show no sign of working together.
    pub(crate) is_coupled: bool,
    /// The name of its JobSet, even if its Job is the gang.
    pub(crate) job_set: Option<String>,
    /// Of a Ray worker: the multi-host replica that it is a host of, if KubeRay says.
    pub(crate) replica: Option<String>,
    /// Of a Spark driver.
    pub(crate) config_map: Option<String>,
    /// It is a Spark driver, whatever its gang is.
    pub(crate) is_driver: bool,
}

/// A label or an annotation.
fn said(pod: &Pod, key: &str) -> Option<String> {
    pod.metadata.said(key).map(String::from)
}

fn size_in(pod: &Pod, key: &str) -> Result<Option<u64>, String> {
    let word = said(pod, key).unwrap_or_default();
    word.trim()
        .parse()
        .map(Some)
        .map_err(|_| format!("{key} is `{word:.60}`: give the number of the group's pods"))
}

/// Each Job of such a JobSet has a domain to itself. Its other pods are created once the first is bound, unless nodes were labelled for it.
pub(super) fn is_exclusive(has_annotation: impl Fn(&str) -> bool) -> bool {
    has_annotation(EXCLUSIVE) && !has_annotation("alpha.jobset.sigs.k8s.io/node-selector")
}

/// The replicated job and index of a pod's Job, if that has a domain to itself.
pub(super) fn exclusive_job(meta: &Metadata) -> Option<String> {
    let word = |key: &str| meta.said(&format!("{SET}/{key}")).unwrap_or("0");
    is_exclusive(|key| meta.said(key).is_some())
        .then(|| format!("{}.{}", word("replicatedjob-name"), word("job-index")))
}

fn role_of(index: &str) -> String {
    if index == "0" { "leader" } else { "worker" }.into()
}

/// The PodGroup that a pod names.
fn group_of(pod: &Pod) -> Option<(Kind, String)> {
    let own = pod.spec.scheduling_group.pod_group_name.as_deref();
    let mut others = GROUPS.into_iter();
    (own.map(|name| (Kind::PodGroup, name.into())))
        .or_else(|| others.find_map(|(kind, key)| Some((kind, said(pod, key)?))))
}

/// The kind and name of the Kubeflow job or Ray cluster that a pod belongs to, and its role there.
fn operator_of(pod: &Pod, owner: &Owner) -> Option<(Kind, String, String)> {
    let kubeflow = |key: &str| said(pod, &format!("training.kubeflow.org/{key}"));
    // Its launcher belongs to a Job.
    if kubeflow("operator-name").is_some_and(|name| name == "mpi-operator") {
        return Some((Kind::MpiJob, kubeflow("job-name")?, kubeflow("job-role")?));
    }
    let (api, _) = owner.api_version.split_once('/')?;
    let role = match api {
        "kubeflow.org" => kubeflow("replica-type")?.to_lowercase(),
        "ray.io" => said(pod, "ray.io/group")?,
        _ => return None,
    };
    Some((
        kind_of(api, &(owner.kind.to_lowercase() + "s"))?,
        owner.name.clone(),
        role,
    ))
}

/// The name and UID of the Spark driver that a pod is or belongs to, and its role.
fn driver_of(pod: &Pod, owner: &Owner) -> Option<(String, String, String)> {
    let (meta, role) = (&pod.metadata, said(pod, "spark-role")?);
    let is_declared = meta
        .said("spark-exec-resourceprofile-id")
        .is_none_or(|profile| profile == "0");
    match role.as_str() {
        spark::DRIVER => {
            spark::config_map(pod).map(|_| (meta.name.clone(), meta.uid.clone(), role))
        }
        spark::EXECUTOR if owner.kind == "Pod" && is_declared => {
            Some((owner.name.clone(), owner.uid.clone(), role))
        }
        _ => None,
    }
}

/// True if a pod has a name by which others find it, or is told where to meet them.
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
        kind if kind.is_empty() || meta.said("spark-role") == Some(spark::DRIVER) => {
            meta.uid.clone()
        }
        _ => owner.uid.clone(),
    }
}

impl Member {
    pub(super) fn read(pod: &Pod, is_gang: Option<bool>) -> Result<Self, String> {
        let owner = pod.metadata.controller();
        let word =
            |prefix: &str, key: &str| said(pod, &format!("{prefix}/{key}")).unwrap_or_default();
        let (set, lws) = (|key| word(SET, key), |key| word(LWS, key));
        let counted = COUNTED
            .into_iter()
            .find_map(|(name, size)| Some((said(pod, name)?, size)));
        // The next of such pods appears only once this one runs.
        let counted =
            counted.filter(|_| word("kueue.x-k8s.io", "pod-group-fast-admission") != "true");
        let (group, mut role, mut size) = (group_of(pod), String::new(), None);
        let (kind, name, part) = if is_gang == Some(false) {
            return Ok(Self::alone(pod));
        } else if let Some(job) = exclusive_job(&pod.metadata).filter(|_| owner.kind == "Job") {
            role = role_of(&word("batch.kubernetes.io", "job-completion-index"));
            let jobs = set("replicatedjob-replicas").parse().unwrap_or(1);
            if !set("jobset-name").is_empty() && jobs <= MAX_EXCLUSIVE {
                role = format!("{job}.{role}");
                (Kind::JobSet, set("jobset-name"), set("jobset-uid"))
            } else {
                (Kind::Job, owner.name.clone(), owner.uid.clone())
            }
        } else if !set("jobset-name").is_empty() {
            role = set("replicatedjob-name");
            (Kind::JobSet, set("jobset-name"), set("jobset-uid"))
        } else if !lws("name").is_empty() {
            role = role_of(&lws("worker-index"));
            size = size_in(pod, &format!("{LWS}/size"))?;
            (Kind::LeaderWorkerSet, lws("name"), lws("group-index"))
        } else if let Some((kind, name)) = group.clone() {
            (kind, name, String::new())
        } else if let Some((name, key)) = counted {
            size = size_in(pod, key)?;
            (Kind::Pod, name, String::new())
        } else if let Some((kind, name, own)) = operator_of(pod, owner) {
            role = own;
            (kind, name, String::new())
        } else if let Some((name, uid, own)) = driver_of(pod, owner) {
            role = own;
            (Kind::Spark, name, uid)
        } else if owner.kind == "Job" && owner.api_version == "batch/v1" {
            (Kind::Job, owner.name.clone(), owner.uid.clone())
        } else if let Some(key) = UNREAD.into_iter().find(|key| said(pod, key).is_some()) {
            return Err(format!(
                "{key} makes no gang of this pod: name a PodGroup by the label {}",
                GROUPS[0].1
            ));
        } else {
            return Ok(Self::alone(pod));
        };
        Ok(Self {
            gang: GangId {
                kind,
                namespace: pod.metadata.namespace.clone(),
                name,
                part,
                restart: set("restart-attempt") + &lws("template-revision-hash"),
            },
            role,
            size,
            group,
            is_forced: is_gang == Some(true),
            is_coupled: kind != Kind::Job || is_gang == Some(true) || has_peers(pod),
            job_set: said(pod, &format!("{SET}/jobset-name")),
            replica: said(pod, "ray.io/worker-group-replica-name"),
            config_map: spark::config_map(pod).filter(|_| kind == Kind::Spark),
            is_driver: pod.metadata.said("spark-role") == Some(spark::DRIVER),
        })
    }

    /// True for the pod of an elastic workload whose loss ends all of it.
    pub(crate) fn is_head(&self) -> bool {
        self.is_driver || self.gang.kind == Kind::RayCluster && self.role == RAY_HEAD
    }

    /// A pod by itself, under the name that it has in common with its like: the policy learns by names.
    pub(super) fn alone(pod: &Pod) -> Self {
        let (meta, owner) = (&pod.metadata, pod.metadata.controller());
        let name = if owner.controller {
            &owner.name
        } else {
            &meta.name
        };
        let hash = format!("-{}", meta.said("pod-template-hash").unwrap_or_default());
        Self {
            gang: GangId {
                kind: Kind::Pod,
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
