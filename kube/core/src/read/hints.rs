//! What labels and annotations of a pod or its owner ask of a scheduler, and which of that has no effect.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

use super::api;
use super::workload::{EXCLUSIVE, exclusive_job};
use crate::Settings;

/// The keys of [`Accounting`], in its order.
pub(crate) const ACCOUNTING: [&str; 3] = ["berth/queue", "berth/team", "berth/qos"];
const VOLCANO_QUEUE: &str = "scheduling.volcano.sh/queue-name";
const OTHER_QUEUES: [&str; 6] = [
    "kueue.x-k8s.io/queue-name",
    "kai.scheduler/queue",
    "runai/queue",
    VOLCANO_QUEUE,
    "volcano.sh/queue-name",
    "yunikorn.apache.org/queue",
];
const PODSET_TOPOLOGY: &str = "kueue.x-k8s.io/podset-required-topology";
const SUBGROUP_TOPOLOGY: &str = "leaderworkerset.sigs.k8s.io/subgroup-exclusive-topology";
const GANG_TOPOLOGY: [&str; 2] = [
    "kai.scheduler/topology-required-placement",
    "leaderworkerset.sigs.k8s.io/exclusive-topology",
];
/// Begins the [set](Together::set) of a Job that has a domain to itself.
const OF_JOB: &str = "Job ";

const PACKS: &str = "Berth places a gang as compactly as it can";
const PRIORITY: &str = "set the pod's spec.priorityClassName";
/// Prefixes of keys, with advice. The first that matches counts; an empty advice marks a key that is honoured or asks for nothing.
const NO_EFFECT: [(&str, &str); 29] = [
    ("kueue.x-k8s.io/podset-preferred-topology", PACKS),
    (
        "kueue.x-k8s.io/podset-slice-required-topology",
        "make each slice a gang with a required topology",
    ),
    ("kueue.x-k8s.io/priority-class", PRIORITY),
    (
        "kueue.x-k8s.io/max-exec-time-seconds",
        "set activeDeadlineSeconds",
    ),
    ("priorityClassName", PRIORITY),
    (
        "pod-group-name",
        "name a PodGroup by the label scheduling.x-k8s.io/pod-group",
    ),
    ("kai.scheduler/topology-preferred-placement", PACKS),
    ("kai.scheduler/topology", ""),
    (
        "kai.scheduler/segment-",
        "make each segment a gang with a required topology",
    ),
    (
        "kai.scheduler/preemptibility",
        "choose a QOS with berth/qos",
    ),
    ("kai.scheduler/node-pool", "use a nodeSelector"),
    ("kai.scheduler/", "only KAI reads it"),
    ("volcano.sh/preemptable", "choose a QOS with berth/qos"),
    ("volcano.sh/jdb-", "use a PodDisruptionBudget"),
    (
        "volcano.sh/numa-topology-policy",
        "configure the kubelet's topology manager",
    ),
    ("volcano.sh/network-topology-", "use berth/within"),
    (
        "volcano.sh/task-topology-",
        "use a required podAffinity or podAntiAffinity",
    ),
    ("volcano.sh/task-priority", PRIORITY),
    ("volcano.sh/task-", ""),
    ("volcano.sh/job-", ""),
    ("volcano.sh/template-uid", ""),
    ("volcano.sh/", "only Volcano reads it"),
    ("scheduling.volcano.sh/group-name", ""),
    ("scheduling.volcano.sh/", "only Volcano reads it"),
    ("yunikorn.apache.org/", "only YuniKorn reads it"),
    ("nvidia.com/use-gpu", "use a nodeSelector"),
    ("nvidia.com/nouse-gpu", "use a required nodeAffinity"),
    ("hami.io/", "only HAMi reads it"),
    ("gpu-fraction-", "only KAI reads it"),
];

/// Queue, team and QOS, where they are named.
pub(crate) type Accounting = [Option<String>; 3];

/// A required topology. The pods of a gang that have an equal one share a domain.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Together {
    pub(crate) key: String,
    /// Tells apart sets of pods that may be in different domains. `None` stands for the pod's role.
    pub(crate) set: Option<String>,
}

#[derive(Default, PartialEq)]
pub(crate) struct Hints {
    pub(crate) accounting: Accounting,
    pub(crate) together: Vec<Together>,
    /// One of those is from the spec of a PodGroup.
    pub(crate) has_group_topology: bool,
    /// Keys that name a queue of another scheduler, with their values.
    pub(crate) other_queues: Vec<(&'static str, String)>,
    /// Each with its advice.
    pub(crate) ignored: BTreeSet<String>,
}

impl Together {
    pub(crate) fn exclusive_job(&self) -> Option<&str> {
        self.set.as_ref()?.strip_prefix(OF_JOB)
    }

    pub(super) fn whole_gang(key: String) -> Self {
        Self {
            key,
            set: Some(String::new()),
        }
    }
}

impl Hints {
    fn read(meta: &api::Metadata, settings: &Settings) -> Self {
        let value = |key: &str| meta.said(key).map(String::from);
        let [queue, team, qos] = ACCOUNTING.map(value);
        let queue = queue.or_else(|| settings.queue_labels.iter().find_map(|key| value(key)));
        let podset = value(PODSET_TOPOLOGY).map(|key| Together {
            key,
            set: value("kueue.x-k8s.io/podset-group-name"),
        });
        let gang = GANG_TOPOLOGY
            .into_iter()
            .filter_map(value)
            .map(Together::whole_gang);
        let keys = meta.labels.keys().chain(meta.annotations.keys());
        let ignored = keys.filter_map(|key| {
            let (_, advice) = NO_EFFECT
                .iter()
                .find(|(prefix, _)| key.starts_with(prefix))?;
            let is_queue =
                OTHER_QUEUES.contains(&key.as_str()) || settings.queue_labels.contains(key);
            (!advice.is_empty() && !is_queue).then(|| format!("{key} ({advice})"))
        });
        let misplaced = (meta.labels.keys())
            .filter(|key| ["berth/gang", "berth/expected", "berth/within"].contains(&key.as_str()));
        Self {
            accounting: [queue, team, qos],
            together: gang.chain(podset).collect(),
            has_group_topology: false,
            other_queues: OTHER_QUEUES
                .into_iter()
                .filter_map(|key| Some((key, value(key)?)))
                .collect(),
            ignored: ignored
                .chain(
                    misplaced
                        .map(|key| format!("the label {key} (make it an annotation of the pod)")),
                )
                .collect(),
        }
    }

    pub(super) fn of_pod(pod: &api::Pod, settings: &Settings) -> Self {
        let (mut hints, affinity) = (Self::read(&pod.metadata, settings), &pod.spec.affinity);
        if let Some((job, key)) = exclusive_job(&pod.metadata).zip(pod.metadata.said(EXCLUSIVE)) {
            hints.together.push(Together {
                key: key.into(),
                set: Some(format!("{OF_JOB}{job}")),
            });
        }
        for (field, terms) in [
            ("nodeAffinity", &affinity.node_affinity.preferred),
            ("podAffinity", &affinity.pod_affinity.preferred),
            ("podAntiAffinity", &affinity.pod_anti_affinity.preferred),
        ] {
            hints.ignored.extend(
                terms
                    .first()
                    .map(|_| format!("the preferred {field} (make it required)")),
            );
        }
        if (pod.spec.topology_spread_constraints.iter())
            .any(|term| term.when_unsatisfiable == "ScheduleAnyway")
        {
            hints
                .ignored
                .insert("topologySpreadConstraints with ScheduleAnyway (use DoNotSchedule)".into());
        }
        let is_alone = pod
            .metadata
            .annotations
            .get("berth/gang")
            .is_some_and(|word| word.trim().eq_ignore_ascii_case("false"));
        if is_alone && pod.spec.scheduling_group.pod_group_name.is_some() {
            hints
                .ignored
                .insert("schedulingGroup and its topology (drop berth/gang)".into());
        }
        hints
    }

    /// Those of an object that owns or groups pods; `None` if it has none.
    pub(crate) fn of_owner(object: &Value, settings: &Settings) -> Option<Self> {
        let api::Group { mut metadata, spec } = api::parse(object);
        // Volcano fills in `default`.
        if !["", "default"].contains(&spec.queue.as_str()) {
            metadata
                .annotations
                .insert(VOLCANO_QUEUE.into(), spec.queue);
        }
        let mut hints = Self::read(&metadata, settings);
        for api::GroupTopology { key } in spec.scheduling_constraints.topology {
            let set = Some(format!("PodGroup {}", metadata.name));
            hints.together.push(Together { key, set });
            hints.has_group_topology = true;
        }
        for (field, value, advice) in [
            (
                "minTaskMember",
                spec.min_task_member,
                "only minMember counts",
            ),
            (
                "subGroupPolicy",
                spec.sub_group_policy,
                "only minMember counts",
            ),
            ("priorityClassName", spec.priority_class_name, PRIORITY),
            ("networkTopology", spec.network_topology, PACKS),
        ] {
            hints
                .ignored
                .extend(value.map(|_| format!("{field} of its PodGroup ({advice})")));
        }
        if spec.startup_policy == "LeaderReady" && metadata.said(SUBGROUP_TOPOLOGY).is_some() {
            hints.ignored.insert(format!("{SUBGROUP_TOPOLOGY} on the placements kept for workers, which may then wait (use startupPolicy LeaderCreated)"));
        }
        let misplaced = (metadata.annotations.keys())
            .filter(|key| key.starts_with("berth/") && !ACCOUNTING.contains(&key.as_str()));
        hints.ignored.extend(
            misplaced.map(|key| format!("{key} on {} (annotate the pod template)", metadata.name)),
        );
        (hints != Self::default()).then_some(hints)
    }
}
