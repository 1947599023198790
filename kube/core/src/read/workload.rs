//! Which pods belong together, and how many of them must start at once, as each kind of controller says it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Kind, find, items, text};
use crate::Settings;

const SET: &str = "jobset.sigs.k8s.io";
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
}

/// What a pod says of its gang.
pub(crate) struct Member {
    pub(crate) gang: GangId,
    /// Its replicated job, or whether it leads.
    pub(crate) role: String,
    /// Counts if there is no object that says.
    pub(crate) size: Option<u64>,
    /// The same: a group that it names beside its set.
    pub(crate) group: Option<(Kind, String)>,
    /// The annotation `berth/gang` is true.
    pub(crate) is_forced: bool,
    /// False for a Job whose pods have no names by which to find each other.
    pub(crate) is_coupled: bool,
}

/// What a controller's object says of its pods.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(crate) size: Option<u64>,
    /// Pods that appear only once others run cannot start with them. By role: the stage, and its size.
    pub(crate) stages: BTreeMap<String, (String, u64)>,
    /// The same of the leader and the workers of a LeaderWorkerSet.
    pub(crate) leads_apart: bool,
    /// A Job whose pods take turns, and so cannot depend on each other.
    pub(crate) takes_turns: bool,
    pub(crate) unsupported: Option<&'static str>,
}

/// A label or an annotation.
fn said(pod: &Value, key: &str) -> Option<String> {
    let [label, annotation] =
        ["labels", "annotations"].map(|all| pod["metadata"][all][key].as_str());
    label
        .or(annotation)
        .filter(|own| !own.is_empty())
        .map(String::from)
}

fn size_in(pod: &Value, key: &str) -> Result<Option<u64>, String> {
    let word = said(pod, key).unwrap_or_default();
    word.trim()
        .parse()
        .map(Some)
        .map_err(|_| format!("{key} is `{word:.60}`: give the number of the group's pods"))
}

/// The PodGroup that a pod names.
fn group_of(pod: &Value) -> Option<(Kind, String)> {
    let own = pod["spec"]["schedulingGroup"]["podGroupName"].as_str();
    let mut others = GROUPS.into_iter();
    (own.map(|name| (Kind::PodGroup, name.into())))
        .or_else(|| others.find_map(|(kind, key)| Some((kind, said(pod, key)?))))
}

impl Member {
    pub(super) fn read(pod: &Value, is_gang: Option<bool>) -> Result<Self, String> {
        let owner = find(&pod["metadata"]["ownerReferences"], "controller", true);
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
        } else if !set("jobset-name").is_empty() {
            role = set("replicatedjob-name");
            (
                Kind::JobSet,
                set("jobset-name"),
                set("jobset-uid") + &set("restart-attempt"),
            )
        } else if !lws("name").is_empty() {
            role = if lws("worker-index") == "0" {
                "leader"
            } else {
                "worker"
            }
            .into();
            size = size_in(pod, &format!("{LWS}/size"))?;
            let part = lws("group-index") + "/" + &lws("template-revision-hash");
            (Kind::LeaderWorkerSet, lws("name"), part)
        } else if let Some((kind, name)) = group.clone() {
            (kind, name, String::new())
        } else if let Some((name, key)) = counted {
            size = size_in(pod, key)?;
            (Kind::Pod, name, String::new())
        } else if owner["kind"] == "Job" && owner["apiVersion"] == "batch/v1" {
            (Kind::Job, text(&owner["name"]), text(&owner["uid"]))
        } else if let Some(key) = UNREAD.into_iter().find(|key| said(pod, key).is_some()) {
            return Err(format!(
                "{key} makes no gang of this pod: name a PodGroup by the label {}",
                GROUPS[0].1
            ));
        } else {
            return Ok(Self::alone(pod));
        };
        let namespace = text(&pod["metadata"]["namespace"]);
        Ok(Self {
            gang: GangId {
                kind,
                namespace,
                name,
                part,
            },
            role,
            size,
            group,
            is_forced: is_gang == Some(true),
            is_coupled: kind != Kind::Job
                || is_gang == Some(true)
                || pod["spec"]["subdomain"].is_string(),
        })
    }

    /// A pod by itself, under the name that it has in common with its like: the policy learns by names.
    pub(super) fn alone(pod: &Value) -> Self {
        let meta = &pod["metadata"];
        let owner = find(&meta["ownerReferences"], "controller", true);
        let name = owner["name"]
            .as_str()
            .or(meta["name"].as_str())
            .unwrap_or_default();
        let hash = format!("-{}", text(&meta["labels"]["pod-template-hash"]));
        Self {
            gang: GangId {
                kind: Kind::Pod,
                namespace: text(&meta["namespace"]),
                name: name.strip_suffix(&hash).unwrap_or(name).into(),
                part: text(&meta["uid"]),
            },
            role: String::new(),
            size: Some(1),
            group: None,
            is_forced: false,
            is_coupled: false,
        }
    }
}

/// How many pods a Job runs at a time, once so many completions are done with.
fn at_once(spec: &Value, done: u64) -> u64 {
    let most = spec["parallelism"].as_u64().unwrap_or(1);
    match spec["completions"].as_u64() {
        Some(all) => most.min(all.saturating_sub(done)),
        // No pod is made after the first success.
        None if done > 0 => 1,
        None => most,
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

fn opts_out(template: &Value) -> bool {
    text(&template["metadata"]["annotations"]["berth/gang"])
        .trim()
        .eq_ignore_ascii_case("false")
}

fn stages_of_set(spec: &Value, settings: &Settings) -> BTreeMap<String, (String, u64)> {
    let is_ours = |job: &Value| settings.schedules(&job["template"]["spec"]["template"]["spec"]);
    let all = items(&spec["replicatedJobs"]);
    // If no template names the scheduler, a webhook does.
    let jobs = all
        .iter()
        .filter(|job| is_ours(job) || !all.iter().any(is_ours));
    let jobs = jobs.filter(|job| !opts_out(&job["template"]["spec"]["template"]));
    let stage = |job: &Value| match spec["startupPolicy"]["startupPolicyOrder"] == "InOrder" {
        true => text(&job["name"]),
        false => items(&job["dependsOn"])
            .iter()
            .map(Value::to_string)
            .collect(),
    };
    let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
    for job in jobs.clone() {
        let pods = at_once(&job["template"]["spec"], 0)
            .saturating_mul(job["replicas"].as_u64().unwrap_or(1));
        let size = sizes.entry(stage(job)).or_default();
        *size = size.saturating_add(pods);
    }
    jobs.map(|job| (text(&job["name"]), (stage(job), sizes[&stage(job)])))
        .collect()
}

impl Workload {
    pub(crate) fn read(kind: Kind, object: &Value, settings: &Settings) -> Self {
        let (spec, status, mut own) = (&object["spec"], &object["status"], Self::default());
        match kind {
            Kind::Job => {
                let done = status["succeeded"].as_u64().unwrap_or(0)
                    + count_indices(&text(&status["failedIndexes"]));
                own.size = Some(at_once(spec, done));
                own.takes_turns = spec["completions"].as_u64() > Some(at_once(spec, 0));
            }
            Kind::JobSet => (own.size, own.stages) = (Some(1), stages_of_set(spec, settings)),
            Kind::LeaderWorkerSet => {
                let both = &spec["leaderWorkerTemplate"];
                let [leader, worker] = ["leaderTemplate", "workerTemplate"].map(|key| {
                    both.get(key)
                        .map(|own| settings.schedules(&own["spec"]) && !opts_out(own))
                });
                own.leads_apart = (leader.is_some() && leader != worker)
                    || spec["startupPolicy"] == "LeaderReady";
            }
            _ => {
                let least = spec["minMember"]
                    .as_u64()
                    .or(spec["schedulingPolicy"]["gang"]["minCount"].as_u64());
                own.size = Some(least.unwrap_or(1));
                let unchecked = [
                    "schedulingConstraints",
                    "resourceClaims",
                    "parentCompositePodGroupName",
                    "networkTopology",
                ];
                own.unsupported = unchecked
                    .into_iter()
                    .find(|key| !spec[key].is_null() && spec[key]["mode"] != "soft");
            }
        }
        own
    }
}
