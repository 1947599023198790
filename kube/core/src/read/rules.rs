//! Node selectors, affinity and tolerations.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::node::Node;
use super::{items, text, texts};

pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";
/// Keeps kube-scheduler off Berth's nodes.
const OWN_TAINT: &str = "berth/only";
const CORDON: &str = "node.kubernetes.io/unschedulable";

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Requirement {
    /// A label; the node's name if `None`.
    key: Option<String>,
    operator: String,
    values: Vec<String>,
}

/// All requirements of one term must hold; any node will do if `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Terms(Option<Vec<Vec<Requirement>>>);

/// A taint, or with an operator its toleration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Taint {
    key: String,
    operator: String,
    value: String,
    effect: String,
}

/// Which nodes a pod will have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Rules {
    labels: BTreeMap<String, String>,
    affinity: Terms,
    tolerations: Vec<Taint>,
    pub(crate) volumes: Vec<Terms>,
}

/// A term of a required `podAntiAffinity`: pods whose node it will not share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Shunned {
    /// All if `None`.
    namespaces: Option<Vec<String>>,
    labels: Terms,
}

/// What such a term looks at.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Looks {
    namespace: String,
    pub(super) labels: BTreeMap<String, String>,
}

impl Looks {
    pub(super) fn read(meta: &Value) -> Self {
        Self {
            namespace: text(&meta["namespace"]),
            labels: texts(&meta["labels"]),
        }
    }
}

impl Shunned {
    /// `None` for one that is not supported.
    pub(super) fn all_of(pod: &Value) -> impl Iterator<Item = Option<Self>> {
        let terms = items(&pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED]).iter();
        // Without a selector it means no pod.
        terms
            .filter(|term| term["labelSelector"].is_object())
            .map(|term| {
                let (selector, listed) = (&term["namespaceSelector"], items(&term["namespaces"]));
                let namespaces = match listed {
                    _ if selector.is_object() => None,
                    [] => Some(vec![text(&pod["metadata"]["namespace"])]),
                    _ => Some(listed.iter().map(text).collect()),
                };
                let is_known =
                    term["topologyKey"] == HOSTNAME && Terms::of_labels(selector).0.is_none();
                is_known.then(|| Self {
                    namespaces,
                    labels: Terms::of_labels(&term["labelSelector"]),
                })
            })
    }

    pub(super) fn means(&self, pod: &Looks) -> bool {
        (self.namespaces.as_ref()).is_none_or(|all| all.contains(&pod.namespace))
            && self.labels.hold(None, &pod.labels)
    }
}

/// For the operators `Gt` and `Lt`.
fn compares(found: &str, operator: &str, bound: &str) -> bool {
    let numbers = found.parse::<i64>().ok().zip(bound.parse::<i64>().ok());
    let order = numbers.map(|(found, bound)| found.cmp(&bound));
    matches!(
        (operator, order),
        ("Gt", Some(Ordering::Greater)) | ("Lt", Some(Ordering::Less))
    )
}

impl Requirement {
    fn read(own: &Value, is_label: bool) -> Self {
        Self {
            key: is_label.then(|| text(&own["key"])),
            operator: own["operator"].as_str().unwrap_or("In").into(),
            values: items(&own["values"]).iter().map(text).collect(),
        }
    }

    fn holds(&self, name: Option<&String>, labels: &BTreeMap<String, String>) -> bool {
        let found = self.key.as_ref().map_or(name, |key| labels.get(key));
        let is_in = found.is_some_and(|own| self.values.contains(own));
        match self.operator.as_str() {
            "In" => is_in,
            "NotIn" => !is_in,
            "Exists" => found.is_some(),
            "DoesNotExist" => found.is_none(),
            other => found
                .zip(self.values.first())
                .is_some_and(|(found, bound)| compares(found, other, bound)),
        }
    }
}

impl Terms {
    fn read(selector: &Value) -> Self {
        let one = Requirement::read;
        let terms = items(&selector["nodeSelectorTerms"]).iter().map(|term| {
            let labels = items(&term["matchExpressions"])
                .iter()
                .map(|own| one(own, true));
            labels
                .chain(
                    items(&term["matchFields"])
                        .iter()
                        .map(|own| one(own, false)),
                )
                .collect()
        });
        Self(selector.is_object().then(|| terms.collect()))
    }

    /// Where a persistent volume can be used. Old ones tell it by a label.
    pub(crate) fn of_volume(volume: &Value) -> Self {
        const ZONE: &str = "topology.kubernetes.io/zone";
        let labels = &volume["metadata"]["labels"];
        let zones = labels[ZONE]
            .as_str()
            .or(labels["failure-domain.beta.kubernetes.io/zone"].as_str());
        let in_zones = zones.map(|zones| Requirement {
            key: Some(ZONE.into()),
            operator: "In".into(),
            values: zones.split("__").map(String::from).collect(),
        });
        let Self(terms) = Self::read(&volume["spec"]["nodeAffinity"]["required"]);
        Self(terms.or(in_zones.map(|own| vec![vec![own]])))
    }

    /// Those of a StorageClass.
    pub(super) fn of_topologies(list: &Value) -> Self {
        let terms = items(list).iter().map(|term| {
            let all = items(&term["matchLabelExpressions"]).iter();
            all.map(|own| Requirement::read(own, true)).collect()
        });
        Self((!items(list).is_empty()).then(|| terms.collect()))
    }

    /// A selector of labels.
    pub(crate) fn of_labels(selector: &Value) -> Self {
        let equal = texts(&selector["matchLabels"])
            .into_iter()
            .map(|(key, value)| Requirement {
                key: Some(key),
                operator: "In".into(),
                values: vec![value],
            });
        let others = items(&selector["matchExpressions"]).iter();
        let all = Vec::from_iter(equal.chain(others.map(|own| Requirement::read(own, true))));
        Self((!all.is_empty()).then(|| vec![all]))
    }

    pub(crate) fn allow(&self, node: &Node) -> bool {
        self.hold(Some(&node.name), &node.labels)
    }

    pub(super) fn hold(&self, name: Option<&String>, labels: &BTreeMap<String, String>) -> bool {
        let holds = |term: &Vec<Requirement>| {
            !term.is_empty() && term.iter().all(|own| own.holds(name, labels))
        };
        self.0.as_ref().is_none_or(|terms| terms.iter().any(holds))
    }
}

impl Taint {
    fn read(own: &Value) -> Self {
        Self {
            key: text(&own["key"]),
            operator: text(&own["operator"]),
            value: text(&own["value"]),
            effect: text(&own["effect"]),
        }
    }

    /// Those of a node's spec or of a device that keep Berth's pods away.
    pub(super) fn all_of(spec: &Value) -> Vec<Self> {
        let cordon = (spec["unschedulable"] == true).then(|| Self {
            key: CORDON.into(),
            effect: "NoSchedule".into(),
            ..Self::default()
        });
        let all = cordon
            .into_iter()
            .chain(items(&spec["taints"]).iter().map(Self::read));
        all.filter(|own| {
            own.effect == "NoExecute" || (own.effect == "NoSchedule" && own.key != OWN_TAINT)
        })
        .collect()
    }

    fn tolerates(&self, taint: &Taint) -> bool {
        let by_value = match self.operator.as_str() {
            "" | "Equal" => self.value == taint.value,
            "Exists" => true,
            other => compares(&taint.value, other, &self.value),
        };
        by_value
            && (self.key.is_empty() || self.key == taint.key)
            && (self.effect.is_empty() || self.effect == taint.effect)
    }
}

impl Rules {
    pub(super) fn read(spec: &Value) -> Self {
        Self {
            labels: texts(&spec["nodeSelector"]),
            affinity: Terms::read(&spec["affinity"]["nodeAffinity"][REQUIRED]),
            tolerations: items(&spec["tolerations"])
                .iter()
                .map(Taint::read)
                .collect(),
            volumes: Vec::new(),
        }
    }

    pub(crate) fn tolerate_like(&mut self, other: &Self) {
        self.tolerations
            .retain(|own| !other.tolerations.contains(own));
        self.tolerations.extend_from_slice(&other.tolerations);
    }

    /// Why a node will not do.
    pub(crate) fn mismatch(&self, node: &Node) -> Option<String> {
        let label = self
            .labels
            .iter()
            .find(|(key, value)| node.labels.get(*key) != Some(value));
        let taint = node
            .taints
            .iter()
            .find(|taint| !self.tolerations.iter().any(|own| own.tolerates(taint)));
        Some(match (label, taint) {
            (Some((key, value)), _) => format!("no label {key}={value}, as nodeSelector asks"),
            _ if !self.affinity.allow(node) => "outside the node affinity".into(),
            _ if !self.volumes.iter().all(|own| own.allow(node)) => {
                "a volume is out of reach".into()
            }
            (_, Some(taint)) if taint.key == CORDON => "cordoned".into(),
            (_, Some(taint)) => {
                format!("the taint {}:{} is not tolerated", taint.key, taint.effect)
            }
            _ if !node.is_ready => "not ready".into(),
            _ => return None,
        })
    }
}
