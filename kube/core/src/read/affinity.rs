//! Required pod affinity, anti-affinity and spread: where a pod may go, given where other pods are.

use serde::Serialize;

use super::api::{self, Labels};
use super::node::HOSTNAME;
use super::node_constraints::Terms;

/// What a term looks at in a pod.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Looks {
    pub(super) namespace: String,
    pub(super) labels: Labels,
}

/// Selects pods, and names the node label whose domains matter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Term {
    pub(crate) key: String,
    /// All if `None`.
    namespaces: Option<Vec<String>>,
    labels: Terms,
    /// It also selects namespaces by their labels.
    #[serde(skip)]
    has_unknown_namespaces: bool,
}

/// A spread constraint with `DoNotSchedule`.
#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) term: Term,
    pub(crate) max_skew: u32,
    pub(crate) min_domains: usize,
    pub(crate) honours_affinity: bool,
    pub(crate) honours_taints: bool,
}

#[derive(Clone, Default, PartialEq, Serialize)]
pub(crate) struct Affinity {
    pub(crate) near: Vec<Term>,
    pub(crate) apart: Vec<Term>,
    pub(crate) spread: Vec<Spread>,
}

/// The bridge does not watch namespaces, so it does not know their labels.
pub(super) fn selects_namespaces(term: &api::PodTerm) -> bool {
    (term.namespace_selector.as_ref())
        .is_some_and(|selector| Terms::of_selector(selector) != Terms::default())
}

impl Term {
    fn read(term: &api::PodTerm, pod: &api::Metadata) -> Self {
        let namespaces = match &term.namespaces[..] {
            _ if term.namespace_selector.is_some() && !selects_namespaces(term) => None,
            [] => Some(vec![pod.namespace.clone()]),
            listed => Some(listed.to_vec()),
        };
        Self {
            key: term.topology_key.clone(),
            namespaces,
            labels: Terms::of_pods(term, &pod.labels),
            has_unknown_namespaces: selects_namespaces(term),
        }
    }

    /// Equal for all terms of the form "every group but my own", which operators make for exclusive topology.
    pub(crate) fn widened(&self) -> Self {
        Self {
            labels: self.labels.widened(),
            ..self.clone()
        }
    }

    /// True if it would select the pod, given the right labels on its namespace.
    pub(crate) fn may_mean(&self, pod: &Looks) -> bool {
        self.has_unknown_namespaces && self.labels.hold(None, &pod.labels)
    }

    pub(crate) fn means(&self, pod: &Looks) -> bool {
        (self.namespaces.as_ref()).is_none_or(|all| all.contains(&pod.namespace))
            && self.labels.hold(None, &pod.labels)
    }
}

impl Affinity {
    pub(super) fn read(pod: &api::Pod) -> Self {
        let read = |term| Term::read(term, &pod.metadata);
        let required = (pod.spec.topology_spread_constraints.iter())
            .filter(|term| term.when_unsatisfiable != "ScheduleAnyway");
        let spread = required.map(|term| Spread {
            term: read(term),
            max_skew: term.max_skew,
            min_domains: term.min_domains,
            honours_affinity: term.node_affinity_policy != "Ignore",
            honours_taints: term.node_taints_policy == "Honor",
        });
        let affinity = &pod.spec.affinity;
        Self {
            near: affinity.pod_affinity.required.iter().map(read).collect(),
            apart: affinity
                .pod_anti_affinity
                .required
                .iter()
                .map(read)
                .collect(),
            spread: spread.collect(),
        }
    }

    /// The terms that distribute pods over domains. Anti-affinity by host name is part of a pod's load instead.
    pub(crate) fn scattering(&self) -> impl Iterator<Item = &Term> {
        let apart = self.apart.iter().filter(|term| term.key != HOSTNAME);
        apart.chain(self.spread.iter().map(|spread| &spread.term))
    }

    /// The scattering terms, and those of pod affinity.
    pub(crate) fn terms(&self) -> impl Iterator<Item = &Term> {
        self.scattering().chain(&self.near)
    }
}
