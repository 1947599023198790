//! What the object that owns or groups pods declares: how many start together, and which of them come later.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::amounts::Amounts;
use super::api::Quantities;
use super::hints::ACCOUNTING;
use super::workload::{EXCLUSIVE, MAX_EXCLUSIVE, RAY_HEAD, SET, is_exclusive, ray_identity};
use super::{Kind, spark, text};
use crate::Settings;

/// What a controller's object says of its pods.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Workload {
    /// For pods without a role here.
    pub(crate) size: Option<u64>,
    pub(crate) roles: BTreeMap<String, Role>,
    /// Pods take over no placement that was given under another identity: to an earlier object of this name, or on other terms.
    pub(crate) identity: String,
    /// Only the leader or only the workers of a LeaderWorkerSet are Berth's.
    pub(crate) leads_apart: bool,
    /// How many groups a LeaderWorkerSet has.
    pub(crate) groups: Option<u64>,
    /// A Job whose pods take turns, and so cannot depend on each other.
    pub(crate) takes_turns: bool,
    /// A role may have ended before the next one begins.
    pub(crate) may_be_sequence: bool,
    /// Finished, suspended or being deleted: no more pods will come.
    pub(crate) is_over: bool,
    pub(crate) has_succeeded: bool,
    pub(crate) has_failed: bool,
    /// Of a PodGroup: what its pods need together, including those that are yet to be created.
    pub(crate) min_resources: Amounts,
    pub(crate) unsupported: Option<&'static str>,
}

#[derive(Default, PartialEq, Eq)]
pub(crate) struct Role {
    /// Roles of one stage run at the same time.
    pub(crate) stage: String,
    pub(crate) count: u64,
    /// So many of them have succeeded, and may no longer exist.
    pub(crate) done: u64,
    /// If it is a part of one Job: that Job's name, after the JobSet's and a dash.
    pub(crate) job: Option<String>,
    /// Of a Ray worker group: so many pods make one replica.
    pub(crate) hosts: Option<u64>,
    /// The template of pods that are created only once others of the stage run.
    pub(crate) late: Option<Value>,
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
    /// How many pods it runs at a time, once so many completions are done with.
    fn at_once(&self, done: u64) -> u64 {
        let most = self.parallelism.unwrap_or(1);
        match self.completions {
            Some(all) => most.min(all.saturating_sub(done)),
            // No pod is made after the first success.
            None if done > 0 => 1,
            None => most,
        }
    }
}

/// Of a list such as `1,3-5`.
fn count_indices(list: &str) -> u64 {
    let length = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (u64::from(last.parse::<u32>().ok()?) + 1).checked_sub(first.parse().ok()?)
    };
    list.split(',').filter_map(length).sum()
}

/// The parts whose pods are in Berth's gang. If no template names the scheduler, a webhook does.
pub(super) fn in_gang<T>(
    mut parts: Vec<T>,
    template: fn(&T) -> &Value,
    settings: &Settings,
) -> Vec<T> {
    let is_ours = |part: &T| settings.schedules(&template(part)["spec"]);
    let is_named = parts.iter().any(is_ours);
    parts.retain(|part| {
        let gang = template(part)["metadata"]["annotations"]["berth/gang"].as_str();
        (is_ours(part) || !is_named)
            && gang.is_none_or(|word| !word.trim().eq_ignore_ascii_case("false"))
    });
    parts
}

fn leader_and_workers(size: u64, template: Value) -> BTreeMap<String, Role> {
    let roles = [
        ("leader", 1, None),
        ("worker", size.saturating_sub(1), Some(template)),
    ];
    roles
        .map(|(name, count, late)| {
            (
                name.into(),
                Role {
                    count,
                    late,
                    ..Role::default()
                },
            )
        })
        .into()
}

fn of_job(
    Object {
        metadata,
        spec,
        status,
    }: Object<Job>,
) -> Workload {
    let size = spec.at_once(status.succeeded + count_indices(&status.failed_indexes));
    Workload {
        size: Some(size),
        takes_turns: spec.completions > Some(spec.at_once(0)),
        is_over: spec.suspend,
        roles: match is_exclusive(|key| metadata.annotations.contains_key(key)) {
            true => leader_and_workers(size, spec.template),
            false => BTreeMap::new(),
        },
        ..Workload::default()
    }
}

impl ReplicatedJob {
    /// The node label of the domains that its Jobs have to themselves.
    fn exclusive_key<'m>(&'m self, set: &'m Metadata) -> Option<&'m String> {
        let said = |key: &str| {
            self.template
                .metadata
                .annotations
                .get(key)
                .or(set.annotations.get(key))
        };
        said(EXCLUSIVE).filter(|_| is_exclusive(|key| said(key).is_some()))
    }

    /// Splits its role into a leader and workers for each exclusive Job. Unless `is_joint`, each Job is a stage.
    fn exclusive_roles(&self, key: &str, whole: &Role, is_joint: bool) -> Vec<(String, Role)> {
        let (spec, mut roles) = (&self.template.spec, Vec::new());
        for index in 0..self.replicas.unwrap_or(1) {
            let (job, meta) = (format!("{}.{index}", self.name), &spec.template["metadata"]);
            let mut notes = meta["annotations"].as_object().cloned().unwrap_or_default();
            notes.insert(EXCLUSIVE.into(), key.into());
            notes.insert(
                format!("{SET}/replicatedjob-name"),
                self.name.as_str().into(),
            );
            notes.insert(format!("{SET}/job-index"), index.to_string().into());
            let template = json!({ "metadata": { "labels": meta["labels"], "annotations": notes }, "spec": spec.template["spec"] });
            for (name, mut role) in leader_and_workers(spec.at_once(0), template) {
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

/// A role that waits for another to be ready joins its stage. One that waits for completion begins a stage, so no GPU waits for a download.
fn of_job_set(
    Object {
        metadata,
        spec: set,
        status,
    }: Object<JobSet>,
    settings: &Settings,
) -> Workload {
    let exclusive = |job: &ReplicatedJob| {
        job.exclusive_key(&metadata)
            .map(|_| job.replicas.unwrap_or(1))
    };
    let mut jobs = in_gang(
        set.replicated_jobs,
        |job| &job.template.spec.template,
        settings,
    );
    // Each of those Jobs is a gang of its own.
    jobs.retain(|job| exclusive(job) <= Some(MAX_EXCLUSIVE));
    let are_few = jobs
        .iter()
        .map(|job| exclusive(job).unwrap_or(1))
        .sum::<u64>()
        <= MAX_EXCLUSIVE;
    let is_in_order = set.startup_policy.startup_policy_order == "InOrder";
    let (mut roles, mut stages) = (BTreeMap::new(), BTreeMap::<&String, String>::new());
    for job in &jobs {
        let mut ready = job
            .depends_on
            .iter()
            .filter(|other| other.status == "Ready");
        let beside = ready
            .find_map(|other| stages.get(&other.name))
            .or(stages.values().next().filter(|_| is_in_order));
        let mut awaited = Vec::from_iter(job.depends_on.iter().map(|other| other.name.as_str()));
        awaited.sort_unstable();
        let pods = |jobs| job.template.spec.at_once(0).saturating_mul(jobs);
        let status = status
            .replicated_jobs_status
            .iter()
            .find(|role| role.name == job.name);
        let role = Role {
            stage: beside.map_or_else(|| awaited.join(","), String::clone),
            count: pods(job.replicas.unwrap_or(1)),
            done: pods(status.map_or(0, |status| status.succeeded)),
            hosts: None,
            job: None,
            late: beside.map(|_| job.template.spec.template.clone()),
        };
        // A template lacks the anti-affinity that keeps late Jobs apart.
        let (key, is_joint) = (job.exclusive_key(&metadata), are_few && beside.is_none());
        if key.is_none() || is_joint {
            stages.insert(&job.name, role.stage.clone());
        }
        match key {
            Some(key) => roles.extend(job.exclusive_roles(key, &role, is_joint)),
            None => _ = roles.insert(job.name.clone(), role),
        }
    }
    Workload {
        size: Some(1),
        roles,
        may_be_sequence: is_in_order,
        is_over: set.suspend,
        ..Workload::default()
    }
}

/// A digest of what a group was admitted for. A rolling update that changes nothing of it keeps the group's placements.
fn terms_of(size: Option<u64>, templates: &[&Value], settings: &Settings) -> String {
    let terms = templates.iter().map(|template| {
        let (meta, spec) = (&template["metadata"], &template["spec"]);
        let keys = ACCOUNTING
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
    let digest = Sha256::digest(json!([size, Vec::from_iter(terms)]).to_string());
    u32::from_be_bytes([0, 1, 2, 3].map(|at| digest[at])).to_string()
}

fn of_leader_worker_set(
    Object { metadata, spec, .. }: Object<LeaderWorkerSet>,
    settings: &Settings,
) -> Workload {
    let GroupTemplate {
        size,
        leader_template,
        worker_template,
    } = spec.leader_worker_template;
    let both = vec![
        leader_template.as_ref().unwrap_or(&worker_template),
        &worker_template,
    ];
    let mut workload = Workload {
        identity: terms_of(size, &both, settings),
        leads_apart: in_gang(both, |template| *template, settings).len() == 1,
        groups: spec.replicas,
        ..Workload::default()
    };
    // With an exclusive topology, the controller copies the domain of the leader's node into the workers.
    let are_late = spec.startup_policy == "LeaderReady"
        || metadata
            .annotations
            .contains_key("leaderworkerset.sigs.k8s.io/exclusive-topology");
    if are_late && !workload.leads_apart {
        workload.roles = leader_and_workers(size.unwrap_or(1), worker_template);
    }
    workload
}

fn of_training_job(job: TrainingJob, settings: &Settings) -> Workload {
    let parts = in_gang(
        Vec::from_iter(job.replica_specs),
        |(_, part)| &part.template,
        settings,
    );
    let elastic = job.elastic_policy.and_then(|policy| policy.min_replicas);
    let enough = elastic
        .into_iter()
        .chain(job.run_policy.scheduling_policy.min_available)
        .min();
    let has_launcher = parts
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("launcher"));
    let others = parts
        .iter()
        .filter(|(name, _)| !name.eq_ignore_ascii_case("worker"));
    let others = others
        .map(|(_, part)| part.replicas.unwrap_or(1))
        .fold(0, u64::saturating_add);
    let roles = parts.into_iter().map(|(name, part)| {
        let (name, all) = (name.to_lowercase(), part.replicas.unwrap_or(1));
        let role = Role {
            // Only workers can be missing. A minimum that equals their number leaves out a launcher that waits for them.
            count: match enough
                .filter(|enough| name == "worker" && !(has_launcher && *enough == all))
            {
                Some(enough) => all.min(enough.saturating_sub(others)),
                None => all,
            },
            // Whether it waits for the workers depends on the operator and its settings.
            late: (name == "launcher").then_some(part.template),
            ..Role::default()
        };
        (name, role)
    });
    Workload {
        size: Some(1),
        roles: roles.collect(),
        is_over: job.run_policy.suspend,
        ..Workload::default()
    }
}

fn of_ray_cluster(ray: RayCluster, settings: &Settings) -> Workload {
    let mut groups = ray.worker_group_specs;
    groups.push(Replicas {
        group_name: RAY_HEAD.into(),
        min_replicas: Some(1),
        ..ray.head_group_spec
    });
    let roles = in_gang(groups, |group| &group.template, settings)
        .into_iter()
        .map(|group| {
            let wanted = group
                .replicas
                .filter(|_| !ray.enable_in_tree_autoscaling)
                .max(group.min_replicas);
            let replicas = wanted
                .filter(|_| !group.suspend)
                .unwrap_or(0)
                .min(group.max_replicas.unwrap_or(u64::MAX));
            let count = replicas.saturating_mul(group.num_of_hosts.unwrap_or(1).max(1));
            (
                group.group_name,
                Role {
                    count,
                    hosts: group.num_of_hosts,
                    ..Role::default()
                },
            )
        });
    Workload {
        size: Some(1),
        roles: roles.collect(),
        is_over: ray.suspend,
        ..Workload::default()
    }
}

/// A RayJob that selects an existing cluster says nothing of that cluster's result, and has no identity.
fn of_ray_job(job: &Value) -> Workload {
    let (meta, status) = (&job["metadata"], &job["status"]);
    let selector = job["spec"]["clusterSelector"].as_object();
    let cluster = status["rayClusterName"]
        .as_str()
        .filter(|_| selector.is_none_or(|labels| labels.is_empty()));
    let has_succeeded = status["jobStatus"] == "SUCCEEDED";
    let has_failed = status["jobStatus"] == "FAILED" || status["jobDeploymentStatus"] == "Failed";
    Workload {
        identity: cluster
            .map(|name| ray_identity(&text(&meta["namespace"]), name))
            .unwrap_or_default(),
        is_over: has_succeeded
            || has_failed
            || status["jobStatus"] == "STOPPED"
            || job["spec"]["suspend"] == true
            || meta["deletionTimestamp"].is_string(),
        has_succeeded,
        has_failed,
        ..Workload::default()
    }
}

fn of_pod_group(Object { spec, .. }: Object<PodGroup>) -> Workload {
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
    Workload {
        size: Some(
            spec.min_member
                .or(spec.scheduling_policy.gang.min_count)
                .unwrap_or(1),
        ),
        unsupported: unchecked.into_iter().find(is_required),
        min_resources: Amounts::read(spec.min_resources.iter().flatten()),
        ..Workload::default()
    }
}

fn read_as<'v, S: Default + Deserialize<'v>>(
    object: &'v Value,
    read: impl FnOnce(Object<S>) -> Workload,
) -> Workload {
    let Ok(object) = Object::<S>::deserialize(object) else {
        return Workload {
            unsupported: Some("a negative number or a value of the wrong type"),
            ..Workload::default()
        };
    };
    let has_any = |types: &[&str]| {
        let mut conditions = object.status.conditions.iter().flatten();
        conditions.any(|condition| {
            condition.status == "True" && types.contains(&condition.r#type.as_str())
        })
    };
    let has_succeeded = has_any(&["Complete", "Completed", "Succeeded", "SuccessCriteriaMet"]);
    let has_failed = has_any(&["Failed", "FailureTarget"]);
    let is_over = has_succeeded || has_failed || object.metadata.deletion_timestamp.is_some();
    let uid = object.metadata.uid.clone();
    let mut workload = read(object);
    workload.identity += &uid;
    workload.is_over |= is_over;
    workload.has_succeeded = has_succeeded;
    workload.has_failed = has_failed;
    workload
}

impl Workload {
    pub(crate) fn read(kind: Kind, object: &Value, settings: &Settings) -> Self {
        match kind {
            Kind::Spark => spark::read(object, settings),
            Kind::RayJob => of_ray_job(object),
            Kind::Job => read_as(object, of_job),
            Kind::JobSet => read_as(object, |set| of_job_set(set, settings)),
            Kind::LeaderWorkerSet => read_as(object, |set| of_leader_worker_set(set, settings)),
            Kind::RayCluster => read_as(object, |ray| of_ray_cluster(ray.spec, settings)),
            Kind::PodGroup | Kind::Coscheduling | Kind::Volcano => read_as(object, of_pod_group),
            _ => read_as(object, |job| of_training_job(job.spec, settings)),
        }
    }

    pub(crate) fn roles_in(&self, stage: &str) -> impl Iterator<Item = (&String, &Role)> {
        self.roles
            .iter()
            .filter(move |(_, role)| role.stage == stage)
    }

    /// How many pods of a stage start together, if it says.
    pub(crate) fn size_of(&self, stage: &str) -> Option<u64> {
        let all = self
            .roles_in(stage)
            .map(|(_, role)| role.count)
            .reduce(u64::saturating_add);
        all.or(self.size)
    }
}
