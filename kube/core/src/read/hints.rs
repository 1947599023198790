//! Scheduling hints in the labels and annotations of a pod or its owner, including hints for other schedulers that
//! Berth ignores.

use std::collections::BTreeSet;

use berth_types::pod_workload::PodAccounting;
use serde::Serialize;

use super::{ObjectKind, api};
use crate::BridgeSettings;

/// The label or annotation keys of [`PodAccounting`], in the same order.
pub(crate) const ACCOUNTING_KEYS: [&str; 3] = ["berth/queue", "berth/team", "berth/qos"];
/// These keys have no effect as labels.
const ANNOTATION_ONLY_KEYS: [&str; 3] = ["berth/gang", "berth/expected", "berth/within"];
pub(crate) const VOLCANO_QUEUE: &str = "scheduling.volcano.sh/queue-name";
const FOREIGN_QUEUE_KEYS: [&str; 6] = [
    "kueue.x-k8s.io/queue-name",
    "kai.scheduler/queue",
    "runai/queue",
    VOLCANO_QUEUE,
    "volcano.sh/queue-name",
    "yunikorn.apache.org/queue",
];
const PODSET_TOPOLOGY: &str = "kueue.x-k8s.io/podset-required-topology";
const GANG_TOPOLOGY: &str = "kai.scheduler/topology-required-placement";
/// The prefix of [`RequiredTopology::set`] for a Job with an exclusive topology domain.
const EXCLUSIVE_JOB_PREFIX: &str = "Job ";

pub(crate) const PACKING_ADVICE: &str = "Berth places a gang as compactly as it can";
pub(crate) const PRIORITY_ADVICE: &str = "set the pod's spec.priorityClassName";
/// Key prefixes, each with advice for the user. The first match wins. Empty advice marks a key that is honoured or
/// requests nothing.
const IGNORED_KEY_PREFIXES: [(&str, &str); 29] = [
    ("kueue.x-k8s.io/podset-preferred-topology", PACKING_ADVICE),
    (
        "kueue.x-k8s.io/podset-slice-required-topology",
        "make each slice a gang with a required topology",
    ),
    ("kueue.x-k8s.io/priority-class", PRIORITY_ADVICE),
    (
        "kueue.x-k8s.io/max-exec-time-seconds",
        "set activeDeadlineSeconds",
    ),
    ("priorityClassName", PRIORITY_ADVICE),
    (
        "pod-group-name",
        "name a PodGroup by the label scheduling.x-k8s.io/pod-group",
    ),
    ("kai.scheduler/topology-preferred-placement", PACKING_ADVICE),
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
    ("volcano.sh/task-priority", PRIORITY_ADVICE),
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

/// A co-location constraint: the pods of a gang that have equal constraints share a topology domain.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct RequiredTopology {
    /// The node label whose values name the domains.
    pub(crate) key: String,
    /// Distinguishes sets of pods that may be in different domains. `None` stands for the pod's role, and the empty
    /// name for the whole gang.
    pub(crate) set: Option<String>,
}

#[derive(Default, PartialEq)]
pub(crate) struct SchedulingHints {
    pub(crate) accounting: PodAccounting,
    pub(crate) topologies: Vec<RequiredTopology>,
    /// Whether one of `topologies` comes from a PodGroup's spec.
    pub(crate) has_group_topology: bool,
    /// Keys that name a queue of another scheduler, with their values.
    pub(crate) foreign_queues: Vec<(&'static str, String)>,
    /// The hints that have no effect, each with advice for the user.
    pub(crate) ignored: BTreeSet<String>,
}

impl RequiredTopology {
    /// The constraint of a JobSet's Job that has a domain to itself.
    pub(crate) fn exclusive(key: &str, job: &str) -> Self {
        Self {
            key: key.into(),
            set: Some(format!("{EXCLUSIVE_JOB_PREFIX}{job}")),
        }
    }

    pub(crate) fn exclusive_job(&self) -> Option<&str> {
        self.set.as_ref()?.strip_prefix(EXCLUSIVE_JOB_PREFIX)
    }

    pub(super) fn whole_gang(key: String) -> Self {
        Self {
            key,
            set: Some(String::new()),
        }
    }
}

/// The labels and annotations that have no effect, each with advice.
fn ignored_keys(meta: &api::Metadata, settings: &BridgeSettings) -> BTreeSet<String> {
    let mut ignored = BTreeSet::new();
    for key in meta.labels.keys().chain(meta.annotations.keys()) {
        let mut prefixes = IGNORED_KEY_PREFIXES.iter();
        // Queue keys are reported separately, and only if they name a different queue from the pod's.
        if let Some((_, advice)) = prefixes.find(|(prefix, _)| key.starts_with(prefix))
            && !advice.is_empty()
            && !FOREIGN_QUEUE_KEYS.contains(&key.as_str())
            && !settings.queue_labels.contains(key)
        {
            ignored.insert(format!("{key} ({advice})"));
        }
    }
    for key in ANNOTATION_ONLY_KEYS {
        if meta.labels.contains_key(key) {
            ignored.insert(format!(
                "the label {key} (make it an annotation of the pod)"
            ));
        }
    }
    ignored
}

impl SchedulingHints {
    /// Records that a hint has no effect, so that an event on the pod can say so.
    pub(crate) fn ignore(&mut self, note: impl Into<String>) {
        self.ignored.insert(note.into());
    }

    fn read(meta: &api::Metadata, settings: &BridgeSettings) -> Self {
        let value = |key: &str| meta.label_or_annotation(key).map(String::from);
        let [queue, team, qos] = ACCOUNTING_KEYS.map(value);
        let queue = queue.or_else(|| settings.queue_labels.iter().find_map(|key| value(key)));
        let podset = value(PODSET_TOPOLOGY).map(|key| RequiredTopology {
            key,
            set: value("kueue.x-k8s.io/podset-group-name"),
        });
        let owner_keys =
            ObjectKind::watched_and_fetched().filter_map(|kind| kind.rules().topology_key);
        let gang = std::iter::once(GANG_TOPOLOGY)
            .chain(owner_keys)
            .filter_map(value)
            .map(RequiredTopology::whole_gang);
        Self {
            accounting: PodAccounting { queue, team, qos },
            topologies: gang.chain(podset).collect(),
            has_group_topology: false,
            foreign_queues: FOREIGN_QUEUE_KEYS
                .into_iter()
                .filter_map(|key| Some((key, value(key)?)))
                .collect(),
            ignored: ignored_keys(meta, settings),
        }
    }

    pub(super) fn from_pod(pod: &api::Pod, settings: &BridgeSettings) -> Self {
        let mut hints = Self::read(&pod.metadata, settings);
        for kind in ObjectKind::watched_and_fetched() {
            kind.adapter().amend_hints(pod, &mut hints);
        }
        let affinity = &pod.spec.affinity;
        for (field, terms) in [
            ("nodeAffinity", &affinity.node_affinity.preferred),
            ("podAffinity", &affinity.pod_affinity.preferred),
            ("podAntiAffinity", &affinity.pod_anti_affinity.preferred),
        ] {
            if !terms.is_empty() {
                hints.ignore(format!("the preferred {field} (make it required)"));
            }
        }
        let mut spread = pod.spec.topology_spread_constraints.iter();
        if spread.any(|term| term.when_unsatisfiable == "ScheduleAnyway") {
            hints.ignore("topologySpreadConstraints with ScheduleAnyway (use DoNotSchedule)");
        }
        hints
    }

    /// Reads the labels and annotations of an object that owns or groups pods.
    pub(crate) fn from_owner(metadata: &api::Metadata, settings: &BridgeSettings) -> Self {
        let mut hints = Self::read(metadata, settings);
        let name = &metadata.name;
        // Of Berth's own keys, pods inherit only the accounting ones.
        for key in metadata.annotations.keys() {
            if key.starts_with("berth/") && !ACCOUNTING_KEYS.contains(&key.as_str()) {
                hints.ignore(format!("{key} on {name} (annotate the pod template)"));
            }
        }
        hints
    }
}
