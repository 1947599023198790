//! Node selectors, affinity and tolerations.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::api::{self, Labels};
use super::node::Node;

/// Keeps kube-scheduler off Berth's nodes.
const OWN_TAINT: &str = "berth/only";
const CORDON: &str = "node.kubernetes.io/unschedulable";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Requirement {
    /// A label; the node's name if `None`.
    key: Option<String>,
    operator: String,
    values: Vec<String>,
}

/// All requirements of one term must hold; any node will do if `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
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
    fn new(key: &str, operator: &str, values: Vec<String>) -> Self {
        Self {
            key: Some(key.into()),
            operator: operator.into(),
            values,
        }
    }

    fn read(given: &api::Requirement) -> Self {
        Self::new(
            &given.key,
            given.operator.as_deref().unwrap_or("In"),
            given.values.clone(),
        )
    }

    fn all_of(selector: &api::LabelSelector) -> impl Iterator<Item = Self> {
        let equal = selector
            .match_labels
            .iter()
            .map(|(key, value)| Self::new(key, "In", vec![value.clone()]));
        equal.chain(selector.match_expressions.iter().map(Self::read))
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
    pub(super) fn any_of(terms: &[api::NodeTerm]) -> Self {
        let terms = terms.iter().map(|term| {
            let labels = term
                .match_expressions
                .iter()
                .chain(&term.match_label_expressions);
            let names = term.match_fields.iter().map(|field| Requirement {
                key: None,
                ..Requirement::read(field)
            });
            labels.map(Requirement::read).chain(names).collect()
        });
        Self(Some(terms.collect()))
    }

    fn all_of(requirements: impl IntoIterator<Item = Requirement>) -> Self {
        let all = Vec::from_iter(requirements);
        Self((!all.is_empty()).then(|| vec![all]))
    }

    /// Where a persistent volume can be used. Old ones tell it by a label.
    pub(super) fn of_volume(volume: &api::Volume) -> Self {
        const ZONE: &str = "topology.kubernetes.io/zone";
        let labels = &volume.metadata.labels;
        let zones = labels
            .get(ZONE)
            .or(labels.get("failure-domain.beta.kubernetes.io/zone"));
        match &volume.spec.node_affinity.required {
            Some(selector) => Self::any_of(&selector.node_selector_terms),
            None => Self::all_of(zones.map(|zones| {
                Requirement::new(ZONE, "In", zones.split("__").map(String::from).collect())
            })),
        }
    }

    /// Those of a StorageClass.
    pub(super) fn of_topologies(list: &[api::NodeTerm]) -> Self {
        if list.is_empty() {
            Self(None)
        } else {
            Self::any_of(list)
        }
    }

    /// A selector of labels.
    pub(crate) fn of_labels(selector: &Value) -> Self {
        Self::of_selector(&api::parse(selector))
    }

    pub(super) fn of_selector(selector: &api::LabelSelector) -> Self {
        Self::all_of(Requirement::all_of(selector))
    }

    /// The pods that a term of a pod with these labels selects: none if it has no selector.
    pub(super) fn of_pods(term: &api::PodTerm, labels: &Labels) -> Self {
        let Some(selector) = &term.label_selector else {
            return Self(Some(Vec::new()));
        };
        let lists = [
            ("In", &term.match_label_keys),
            ("NotIn", &term.mismatch_label_keys),
        ];
        let by_keys = lists.into_iter().flat_map(|(operator, keys)| {
            keys.iter().filter_map(move |key| {
                Some(Requirement::new(
                    key,
                    operator,
                    vec![labels.get(key)?.clone()],
                ))
            })
        });
        Self::all_of(Requirement::all_of(selector).chain(by_keys))
    }

    /// The same without the values of `NotIn`.
    pub(super) fn widened(&self) -> Self {
        let mut wide = self.clone();
        let all = wide.0.iter_mut().flatten().flatten();
        all.filter(|requirement| requirement.operator == "NotIn")
            .for_each(|requirement| requirement.values.clear());
        wide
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
    fn read(taint: &api::Taint) -> Self {
        Self {
            key: taint.key.clone(),
            operator: taint.operator.clone(),
            value: taint.value.clone(),
            effect: taint.effect.clone(),
        }
    }

    /// Those of a node's spec or of a device that keep Berth's pods away.
    pub(super) fn all_of(taints: &[api::Taint], is_cordoned: bool) -> Vec<Self> {
        let cordon = is_cordoned.then(|| Self {
            key: CORDON.into(),
            effect: "NoSchedule".into(),
            ..Self::default()
        });
        let all = cordon.into_iter().chain(taints.iter().map(Self::read));
        all.filter(|own| {
            own.effect == "NoExecute" || (own.effect == "NoSchedule" && own.key != OWN_TAINT)
        })
        .collect()
    }

    /// Those that only ask pods to stay away.
    pub(super) fn preferences(taints: &[api::Taint]) -> Vec<Self> {
        taints
            .iter()
            .filter(|taint| taint.effect == "PreferNoSchedule" && taint.key != OWN_TAINT)
            .map(Self::read)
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
    pub(super) fn read(spec: &api::PodSpec) -> Self {
        Self {
            labels: spec.node_selector.clone(),
            affinity: (spec.affinity.node_affinity.required.as_ref())
                .map_or(Terms(None), |selector| {
                    Terms::any_of(&selector.node_selector_terms)
                }),
            tolerations: spec.tolerations.iter().map(Taint::read).collect(),
            volumes: Vec::new(),
        }
    }

    pub(crate) fn tolerate_like(&mut self, other: &Self) {
        self.tolerations
            .retain(|own| !other.tolerations.contains(own));
        self.tolerations.extend_from_slice(&other.tolerations);
    }

    /// True if the node selector and the node affinity allow a node.
    pub(crate) fn selects(&self, node: &Node) -> bool {
        self.labels
            .iter()
            .all(|(key, value)| node.labels.get(key) == Some(value))
            && self.affinity.allow(node)
    }

    /// True if it allows a node, apart from passing states such as a cordon.
    pub(crate) fn usually_allows(&self, node: &Node) -> bool {
        self.selects(node)
            && node
                .taints
                .iter()
                .all(|taint| taint.key.starts_with("node.kubernetes.io/") || self.tolerates(taint))
    }

    fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations
            .iter()
            .any(|toleration| toleration.tolerates(taint))
    }

    pub(crate) fn untolerated<'n>(&self, node: &'n Node) -> Option<&'n Taint> {
        node.taints.iter().find(|taint| !self.tolerates(taint))
    }

    /// The key of a `PreferNoSchedule` taint.
    pub(crate) fn untolerated_preference<'n>(&self, node: &'n Node) -> Option<&'n str> {
        Some(
            &node
                .soft_taints
                .iter()
                .find(|taint| !self.tolerates(taint))?
                .key,
        )
    }

    /// Why a node will not do.
    pub(crate) fn mismatch(&self, node: &Node) -> Option<String> {
        let label = self
            .labels
            .iter()
            .find(|(key, value)| node.labels.get(*key) != Some(value));
        Some(match (label, self.untolerated(node)) {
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
