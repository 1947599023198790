//! Reads the objects that own or group pods (Job, JobSet, PodGroup and so on): how many pods start together, and which
//! are created later.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::amounts::ResourceAmounts;
use super::api::Quantities;
use super::hints::ACCOUNTING_KEYS;
use super::workload::{
    EXCLUSIVE_TOPOLOGY, JOBSET_PREFIX, MAX_EXCLUSIVE_JOBS, RAY_HEAD, is_exclusive, ray_identity,
};
use super::{ObjectKind, spark, string_or_empty};
use crate::BridgeSettings;

/// The gang structure and status that an owning object declares.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct WorkloadOwner {
    /// The gang size for pods whose role is not in `roles`.
    pub(crate) size: Option<u64>,
    pub(crate) roles: BTreeMap<String, WorkloadRole>,
    /// Changes when the object is recreated or its admitted requirements change. Pods take over only placements granted
    /// under the same identity.
    pub(crate) identity: String,
    /// Berth schedules either the leader or the workers of this LeaderWorkerSet, but not both.
    pub(crate) is_leader_separate: bool,
    /// The number of groups of a LeaderWorkerSet.
    pub(crate) group_count: Option<u64>,
    /// The Job has more completions than parallelism, so its pods cannot depend on each other.
    pub(crate) runs_in_waves: bool,
    /// A role may have ended before the next one begins.
    pub(crate) may_be_sequential: bool,
    /// The owner is finished, suspended or being deleted, so it creates no more pods.
    pub(crate) is_inactive: bool,
    pub(crate) has_succeeded: bool,
    pub(crate) has_failed: bool,
    /// A PodGroup's `minResources`: the total for its pods, including those not yet created.
    pub(crate) min_resources: ResourceAmounts,
    pub(crate) unsupported: Option<&'static str>,
}

#[derive(Default, PartialEq, Eq)]
pub(crate) struct WorkloadRole {
    /// Roles of one stage run at the same time.
    pub(crate) stage: String,
    pub(crate) count: u64,
    /// The number of pods that have succeeded. They may no longer exist.
    pub(crate) succeeded: u64,
    /// For a role within a single Job of a JobSet, the Job's name without the `<jobset>-` prefix.
    pub(crate) job: Option<String>,
    /// A Ray worker group's `numOfHosts`.
    pub(crate) hosts_per_replica: Option<u64>,
    /// The template of pods that are created only once others of the stage run.
    pub(crate) late_template: Option<Value>,
}

/// Structs for parts of Kubernetes' objects, in which any field may be absent.
macro_rules! objects {
    ($($item:item)*) => {
        $(#[derive(Default, Deserialize)] #[serde(default, rename_all = "camelCase")] $item)*
    };
}

objects! {
    struct Object<S: Default> { metadata: Metadata, spec: S, status: Status }
    struct Metadata { uid: String, deletion_timestamp: Option<String>, annotations: BTreeMap<String, String> }
    struct Status { conditions: Option<Vec<Condition>>, succeeded: u64, failed_indexes: String, replicated_jobs_status: Vec<RoleStatus> }
    struct RoleStatus { name: String, succeeded: u64 }
    struct Condition { r#type: String, status: String }

    struct Job { parallelism: Option<u64>, completions: Option<u64>, suspend: bool, template: Value }
    struct JobSet { replicated_jobs: Vec<ReplicatedJob>, startup_policy: StartupPolicy, suspend: bool }
    struct StartupPolicy { startup_policy_order: String }
    struct ReplicatedJob { name: String, replicas: Option<u64>, depends_on: Vec<Dependency>, template: Object<Job> }
    struct Dependency { name: String, status: String }

    struct LeaderWorkerSet { replicas: Option<u64>, startup_policy: String, leader_worker_template: GroupTemplate }
    struct GroupTemplate { size: Option<u64>, leader_template: Option<Value>, worker_template: Value }

    struct TrainingJob {
        #[serde(alias = "pytorchReplicaSpecs", alias = "tfReplicaSpecs", alias = "mpiReplicaSpecs")]
        #[serde(alias = "jaxReplicaSpecs", alias = "xgbReplicaSpecs", alias = "paddleReplicaSpecs")]
        replica_specs: BTreeMap<String, Replicas>,
        elastic_policy: Option<Replicas>,
        run_policy: RunPolicy,
    }
    struct RunPolicy { suspend: bool, scheduling_policy: SchedulingPolicy }
    struct SchedulingPolicy { min_available: Option<u64>, gang: Gang }
    struct Gang { min_count: Option<u64> }

    struct RayCluster { head_group_spec: Replicas, worker_group_specs: Vec<Replicas>, enable_in_tree_autoscaling: bool, suspend: bool }
    struct Replicas {
        group_name: String,
        replicas: Option<u64>,
        min_replicas: Option<u64>,
        max_replicas: Option<u64>,
        num_of_hosts: Option<u64>,
        suspend: bool,
        template: Value,
    }

    struct PodGroup {
        min_member: Option<u64>,
        min_resources: Option<Quantities>,
        scheduling_policy: SchedulingPolicy,
        #[serde(flatten)]
        others: BTreeMap<String, Value>,
    }
}

impl Job {
    /// The number of pods that run at a time once `done` completions have finished.
    fn concurrent_pods(&self, done: u64) -> u64 {
        let parallelism = self.parallelism.unwrap_or(1);
        match self.completions {
            Some(completions) => parallelism.min(completions.saturating_sub(done)),
            // No pod is created after the first success.
            None if done > 0 => 1,
            None => parallelism,
        }
    }
}

/// Counts the indices in a list such as `1,3-5`.
fn count_indices(list: &str) -> u64 {
    let length = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (u64::from(last.parse::<u32>().ok()?) + 1).checked_sub(first.parse().ok()?)
    };
    list.split(',').filter_map(length).sum()
}

/// Keeps the parts whose pods belong to Berth's gang. If no template names the scheduler, a webhook is assumed to set
/// it.
pub(super) fn gang_parts<T>(
    mut parts: Vec<T>,
    template: fn(&T) -> &Value,
    settings: &BridgeSettings,
) -> Vec<T> {
    let uses_berth = |part: &T| settings.schedules(&template(part)["spec"]);
    let is_named = parts.iter().any(uses_berth);
    parts.retain(|part| {
        let gang = template(part)["metadata"]["annotations"]["berth/gang"].as_str();
        (uses_berth(part) || !is_named)
            && gang.is_none_or(|value| !value.trim().eq_ignore_ascii_case("false"))
    });
    parts
}

fn leader_and_workers(size: u64, template: Value) -> BTreeMap<String, WorkloadRole> {
    let roles = [
        ("leader", 1, None),
        ("worker", size.saturating_sub(1), Some(template)),
    ];
    roles
        .map(|(name, count, late_template)| {
            (
                name.into(),
                WorkloadRole {
                    count,
                    late_template,
                    ..WorkloadRole::default()
                },
            )
        })
        .into()
}

fn read_job(
    Object {
        metadata,
        spec,
        status,
    }: Object<Job>,
) -> WorkloadOwner {
    let size = spec.concurrent_pods(status.succeeded + count_indices(&status.failed_indexes));
    WorkloadOwner {
        size: Some(size),
        runs_in_waves: spec.completions > Some(spec.concurrent_pods(0)),
        is_inactive: spec.suspend,
        roles: match is_exclusive(|key| metadata.annotations.contains_key(key)) {
            true => leader_and_workers(size, spec.template),
            false => BTreeMap::new(),
        },
        ..WorkloadOwner::default()
    }
}

impl ReplicatedJob {
    /// The exclusive-topology node label, if each Job gets a domain to itself.
    fn exclusive_key<'m>(&'m self, set: &'m Metadata) -> Option<&'m String> {
        let annotation = |key: &str| {
            self.template
                .metadata
                .annotations
                .get(key)
                .or(set.annotations.get(key))
        };
        annotation(EXCLUSIVE_TOPOLOGY).filter(|_| is_exclusive(|key| annotation(key).is_some()))
    }

    /// Splits the role `whole` into a leader and workers for each exclusive Job. Unless `is_joint`, each Job is a stage.
    fn exclusive_roles(
        &self,
        key: &str,
        whole: &WorkloadRole,
        is_joint: bool,
    ) -> Vec<(String, WorkloadRole)> {
        let (spec, mut roles) = (&self.template.spec, Vec::new());
        for index in 0..self.replicas.unwrap_or(1) {
            let (job, meta) = (format!("{}.{index}", self.name), &spec.template["metadata"]);
            let mut annotations = meta["annotations"].as_object().cloned().unwrap_or_default();
            annotations.insert(EXCLUSIVE_TOPOLOGY.into(), key.into());
            annotations.insert(
                format!("{JOBSET_PREFIX}/replicatedjob-name"),
                self.name.as_str().into(),
            );
            annotations.insert(
                format!("{JOBSET_PREFIX}/job-index"),
                index.to_string().into(),
            );
            let template = json!({ "metadata": { "labels": meta["labels"], "annotations": annotations }, "spec": spec.template["spec"] });
            for (name, mut role) in leader_and_workers(spec.concurrent_pods(0), template) {
                role.stage
                    .clone_from(if is_joint { &whole.stage } else { &job });
                role.count = role.count.min(whole.count);
                role.job = Some(format!("{}-{index}", self.name));
                roles.push((format!("{job}.{name}"), role));
            }
        }
        roles
    }
}

/// Assigns a JobSet's roles to stages. A role that waits for another to be ready joins that role's stage. A role that
/// waits for completion starts a new stage, so that no GPU idles during a download.
fn read_job_set(
    Object {
        metadata,
        spec: set,
        status,
    }: Object<JobSet>,
    settings: &BridgeSettings,
) -> WorkloadOwner {
    let exclusive_count = |job: &ReplicatedJob| {
        job.exclusive_key(&metadata)
            .map(|_| job.replicas.unwrap_or(1))
    };
    let mut jobs = gang_parts(
        set.replicated_jobs,
        |job| &job.template.spec.template,
        settings,
    );
    // Beyond this limit, each exclusive Job is a separate gang.
    jobs.retain(|job| exclusive_count(job) <= Some(MAX_EXCLUSIVE_JOBS));
    let fit_one_gang = jobs
        .iter()
        .map(|job| exclusive_count(job).unwrap_or(1))
        .sum::<u64>()
        <= MAX_EXCLUSIVE_JOBS;
    let is_in_order = set.startup_policy.startup_policy_order == "InOrder";
    let (mut roles, mut stages) = (BTreeMap::new(), BTreeMap::<&String, String>::new());
    for job in &jobs {
        let mut ready = job
            .depends_on
            .iter()
            .filter(|dependency| dependency.status == "Ready");
        let joined_stage = ready
            .find_map(|dependency| stages.get(&dependency.name))
            .or(stages.values().next().filter(|_| is_in_order));
        let mut awaited = Vec::from_iter(
            job.depends_on
                .iter()
                .map(|dependency| dependency.name.as_str()),
        );
        awaited.sort_unstable();
        let pods = |jobs| job.template.spec.concurrent_pods(0).saturating_mul(jobs);
        let status = status
            .replicated_jobs_status
            .iter()
            .find(|role| role.name == job.name);
        let role = WorkloadRole {
            stage: joined_stage.map_or_else(|| awaited.join(","), String::clone),
            count: pods(job.replicas.unwrap_or(1)),
            succeeded: pods(status.map_or(0, |status| status.succeeded)),
            hosts_per_replica: None,
            job: None,
            late_template: joined_stage.map(|_| job.template.spec.template.clone()),
        };
        // A template lacks the anti-affinity that keeps late Jobs apart.
        let (key, is_joint) = (
            job.exclusive_key(&metadata),
            fit_one_gang && joined_stage.is_none(),
        );
        if key.is_none() || is_joint {
            stages.insert(&job.name, role.stage.clone());
        }
        match key {
            Some(key) => roles.extend(job.exclusive_roles(key, &role, is_joint)),
            None => _ = roles.insert(job.name.clone(), role),
        }
    }
    WorkloadOwner {
        size: Some(1),
        roles,
        may_be_sequential: is_in_order,
        is_inactive: set.suspend,
        ..WorkloadOwner::default()
    }
}

/// Hashes the size, accounting, resources and priority class with which a group is admitted. A rolling update that
/// changes none of them keeps the group's placements.
fn admission_digest(size: Option<u64>, templates: &[&Value], settings: &BridgeSettings) -> String {
    let fields = templates.iter().map(|template| {
        let (meta, spec) = (&template["metadata"], &template["spec"]);
        let keys = ACCOUNTING_KEYS
            .into_iter()
            .chain(settings.queue_labels.iter().map(String::as_str));
        let names = keys.flat_map(|key| [&meta["labels"][key], &meta["annotations"][key]]);
        let resources = spec["containers"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|container| &container["resources"]);
        Vec::from_iter(names.chain(resources).chain([&spec["priorityClassName"]]))
    });
    let digest = Sha256::digest(json!([size, Vec::from_iter(fields)]).to_string());
    u32::from_be_bytes([0, 1, 2, 3].map(|index| digest[index])).to_string()
}

fn read_leader_worker_set(
    Object { metadata, spec, .. }: Object<LeaderWorkerSet>,
    settings: &BridgeSettings,
) -> WorkloadOwner {
    let GroupTemplate {
        size,
        leader_template,
        worker_template,
    } = spec.leader_worker_template;
    let templates = vec![
        leader_template.as_ref().unwrap_or(&worker_template),
        &worker_template,
    ];
    let mut workload = WorkloadOwner {
        identity: admission_digest(size, &templates, settings),
        is_leader_separate: gang_parts(templates, |template| *template, settings).len() == 1,
        group_count: spec.replicas,
        ..WorkloadOwner::default()
    };
    // With an exclusive topology, the controller copies the domain of the leader's node into the workers.
    let are_late = spec.startup_policy == "LeaderReady"
        || metadata
            .annotations
            .contains_key("leaderworkerset.sigs.k8s.io/exclusive-topology");
    if are_late && !workload.is_leader_separate {
        workload.roles = leader_and_workers(size.unwrap_or(1), worker_template);
    }
    workload
}

fn read_training_job(job: TrainingJob, settings: &BridgeSettings) -> WorkloadOwner {
    let parts = gang_parts(
        Vec::from_iter(job.replica_specs),
        |(_, part)| &part.template,
        settings,
    );
    let elastic = job.elastic_policy.and_then(|policy| policy.min_replicas);
    let min_pods = elastic
        .into_iter()
        .chain(job.run_policy.scheduling_policy.min_available)
        .min();
    let has_launcher = parts
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("launcher"));
    let non_workers = parts
        .iter()
        .filter(|(name, _)| !name.eq_ignore_ascii_case("worker"));
    let non_workers = non_workers
        .map(|(_, part)| part.replicas.unwrap_or(1))
        .fold(0, u64::saturating_add);
    let roles = parts.into_iter().map(|(name, part)| {
        let (name, replicas) = (name.to_lowercase(), part.replicas.unwrap_or(1));
        let role = WorkloadRole {
            // Only workers can be missing. A minimum that equals their number leaves out a launcher that waits for them.
            count: match min_pods
                .filter(|min_pods| name == "worker" && !(has_launcher && *min_pods == replicas))
            {
                Some(min_pods) => replicas.min(min_pods.saturating_sub(non_workers)),
                None => replicas,
            },
            // Whether the launcher waits for the workers depends on the operator and its settings.
            late_template: (name == "launcher").then_some(part.template),
            ..WorkloadRole::default()
        };
        (name, role)
    });
    WorkloadOwner {
        size: Some(1),
        roles: roles.collect(),
        is_inactive: job.run_policy.suspend,
        ..WorkloadOwner::default()
    }
}

fn read_ray_cluster(ray: RayCluster, settings: &BridgeSettings) -> WorkloadOwner {
    let mut groups = ray.worker_group_specs;
    groups.push(Replicas {
        group_name: RAY_HEAD.into(),
        min_replicas: Some(1),
        ..ray.head_group_spec
    });
    let roles = gang_parts(groups, |group| &group.template, settings)
        .into_iter()
        .map(|group| {
            let desired = group
                .replicas
                .filter(|_| !ray.enable_in_tree_autoscaling)
                .max(group.min_replicas);
            let replicas = desired
                .filter(|_| !group.suspend)
                .unwrap_or(0)
                .min(group.max_replicas.unwrap_or(u64::MAX));
            let count = replicas.saturating_mul(group.num_of_hosts.unwrap_or(1).max(1));
            (
                group.group_name,
                WorkloadRole {
                    count,
                    hosts_per_replica: group.num_of_hosts,
                    ..WorkloadRole::default()
                },
            )
        });
    WorkloadOwner {
        size: Some(1),
        roles: roles.collect(),
        is_inactive: ray.suspend,
        ..WorkloadOwner::default()
    }
}

/// A RayJob that selects an existing cluster says nothing of that cluster's result, and has no identity.
fn read_ray_job(job: &Value) -> WorkloadOwner {
    let (meta, status) = (&job["metadata"], &job["status"]);
    let selector = job["spec"]["clusterSelector"].as_object();
    let cluster = status["rayClusterName"]
        .as_str()
        .filter(|_| selector.is_none_or(|labels| labels.is_empty()));
    let has_succeeded = status["jobStatus"] == "SUCCEEDED";
    let has_failed = status["jobStatus"] == "FAILED" || status["jobDeploymentStatus"] == "Failed";
    WorkloadOwner {
        identity: cluster
            .map(|name| ray_identity(&string_or_empty(&meta["namespace"]), name))
            .unwrap_or_default(),
        is_inactive: has_succeeded
            || has_failed
            || status["jobStatus"] == "STOPPED"
            || job["spec"]["suspend"] == true
            || meta["deletionTimestamp"].is_string(),
        has_succeeded,
        has_failed,
        ..WorkloadOwner::default()
    }
}

fn read_pod_group(Object { spec, .. }: Object<PodGroup>) -> WorkloadOwner {
    let unchecked = [
        "resourceClaims",
        "parentCompositePodGroupName",
        "networkTopology",
    ];
    let is_required = |key: &&str| {
        spec.others
            .get(*key)
            .is_some_and(|field| !field.is_null() && field["mode"] != "soft")
    };
    WorkloadOwner {
        size: Some(
            spec.min_member
                .or(spec.scheduling_policy.gang.min_count)
                .unwrap_or(1),
        ),
        unsupported: unchecked.into_iter().find(is_required),
        min_resources: ResourceAmounts::read(spec.min_resources.iter().flatten()),
        ..WorkloadOwner::default()
    }
}

fn read_as<'v, S: Default + Deserialize<'v>>(
    object: &'v Value,
    read: impl FnOnce(Object<S>) -> WorkloadOwner,
) -> WorkloadOwner {
    let Ok(object) = Object::<S>::deserialize(object) else {
        return WorkloadOwner {
            unsupported: Some("a negative number or a value of the wrong type"),
            ..WorkloadOwner::default()
        };
    };
    let has_condition = |types: &[&str]| {
        let mut conditions = object.status.conditions.iter().flatten();
        conditions.any(|condition| {
            condition.status == "True" && types.contains(&condition.r#type.as_str())
        })
    };
    let has_succeeded =
        has_condition(&["Complete", "Completed", "Succeeded", "SuccessCriteriaMet"]);
    let has_failed = has_condition(&["Failed", "FailureTarget"]);
    let is_inactive = has_succeeded || has_failed || object.metadata.deletion_timestamp.is_some();
    let uid = object.metadata.uid.clone();
    let mut workload = read(object);
    workload.identity += &uid;
    workload.is_inactive |= is_inactive;
    workload.has_succeeded = has_succeeded;
    workload.has_failed = has_failed;
    workload
}

impl WorkloadOwner {
    pub(crate) fn read(kind: ObjectKind, object: &Value, settings: &BridgeSettings) -> Self {
        match kind {
            ObjectKind::Spark => spark::read(object, settings),
            ObjectKind::RayJob => read_ray_job(object),
            ObjectKind::Job => read_as(object, read_job),
            ObjectKind::JobSet => read_as(object, |set| read_job_set(set, settings)),
            ObjectKind::LeaderWorkerSet => {
                read_as(object, |set| read_leader_worker_set(set, settings))
            }
            ObjectKind::RayCluster => read_as(object, |ray| read_ray_cluster(ray.spec, settings)),
            ObjectKind::PodGroup | ObjectKind::Coscheduling | ObjectKind::Volcano => {
                read_as(object, read_pod_group)
            }
            _ => read_as(object, |job| read_training_job(job.spec, settings)),
        }
    }

    pub(crate) fn roles_in(&self, stage: &str) -> impl Iterator<Item = (&String, &WorkloadRole)> {
        self.roles
            .iter()
            .filter(move |(_, role)| role.stage == stage)
    }

    /// The number of pods of a stage that start together, if the owner declares it.
    pub(crate) fn stage_size(&self, stage: &str) -> Option<u64> {
        let total = self
            .roles_in(stage)
            .map(|(_, role)| role.count)
            .reduce(u64::saturating_add);
        total.or(self.size)
    }
}
