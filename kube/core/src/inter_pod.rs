//! Constraints between pods: affinity, anti-affinity, spread and required topology.
//!
//! A selector's [`View`] counts the bound pods by domain, and so decides which nodes match it. Pods that are placed at the same time do
//! not see each other that way, so every placement is checked before it is bound. For the pods of one job, see [`crate::steer`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use berth_types::pods::PodJob;
use serde::{Serialize, Serializer};

use crate::Bridge;
use crate::job::Seat;
use crate::pod_request::Selector;
use crate::read::affinity::{Affinity, Looks, Term};
use crate::read::hints::Together;
use crate::read::node::{HOSTNAME, Node, WITHIN};
use crate::read::pod::Pod;
use crate::read::workload::GangId;

/// The part of a selector that depends on other pods.
#[derive(Default, PartialEq, Serialize)]
pub(crate) struct Ties {
    pub(crate) affinity: Affinity,
    pub(crate) together: BTreeSet<Together>,
    /// The widened anti-affinity terms of bound pods that select this one, each followed by the terms that exempt it. That gives the pod
    /// a selector apart from pods with other labels, which does not change as the bound pods come and go.
    pub(crate) repelled_by: Vec<Term>,
    /// For each term, whether it selects the pod itself. Labels are otherwise no part of a selector.
    selects_itself: Vec<bool>,
    /// The gang and the pod's number of unshared GPUs, if any pod of the gang has ties. No other gang then shares the selector.
    #[serde(serialize_with = "as_text")]
    pub(crate) gang: Option<(GangId, u32)>,
    /// The pod is yet to be created, so the labels that its controller adds are unknown.
    pub(crate) is_expected: bool,
}

fn as_text<S: Serializer>(gang: &Option<(GangId, u32)>, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&format_args!("{gang:?}"))
}

/// What is wrong with a node, and the topology key that completes the sentence.
pub(crate) type Breach<'s> = (&'static str, &'s str);

/// Where the pods are that matter to one selector.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct View {
    /// Domains, for each affinity term and for each required topology.
    near: Vec<BTreeSet<String>>,
    together: Vec<BTreeSet<String>>,
    /// Domains by topology key.
    barred: BTreeMap<String, BTreeSet<String>>,
    /// Pods by domain, for each spread constraint.
    spread: Vec<BTreeMap<String, u32>>,
}

impl Selector {
    pub(crate) fn has_ties(&self) -> bool {
        self.ties != Ties::default()
    }

    pub(crate) fn exclusive_job(&self) -> Option<&str> {
        self.ties.together.iter().find_map(Together::exclusive_job)
    }

    /// True if one of its affinity terms draws it to a pod of the same job. Pods that select each other do not follow a launcher that
    /// only has their labels. A pod that is yet to be created is taken to match a term like its own.
    pub(crate) fn is_drawn(&self, term: &Term, other: &Self) -> bool {
        let is_unknown = (self.ties.is_expected || other.ties.is_expected)
            && self.exclusive_job() == other.exclusive_job();
        let mut keys = (other.ties.affinity.near.iter().map(|term| &term.key))
            .chain(other.ties.together.iter().map(|together| &together.key));
        match keys.any(|key| *key == term.key) {
            true => is_unknown || term.means(other.load.looks()),
            false => term.means(other.load.looks()) && !term.means(self.load.looks()),
        }
    }

    /// For each spread constraint, the node's domain if the node counts.
    fn spread_domains<'n>(&self, node: &'n Node) -> impl Iterator<Item = Option<&'n String>> {
        let all = &self.ties.affinity.spread;
        all.iter().map(move |spread| {
            let counts = all
                .iter()
                .all(|spread| node.domain(&spread.term.key).is_some())
                && (!spread.honours_affinity || self.rules.selects(node))
                && (!spread.honours_taints || self.rules.untolerated(node).is_none());
            node.domain(&spread.term.key).filter(|_| counts)
        })
    }
}

impl View {
    fn bar<'t>(&mut self, terms: impl IntoIterator<Item = &'t Term>, pod: &Looks, node: &Node) {
        for term in terms.into_iter().filter(|term| term.means(pod)) {
            self.barred
                .entry(term.key.clone())
                .or_default()
                .extend(node.domain(&term.key).cloned());
        }
    }

    fn count(
        &mut self,
        selector: &Selector,
        pod: &Looks,
        node: &Node,
        draws: impl Fn(&Term) -> bool,
    ) {
        let Affinity { near, spread, .. } = &selector.ties.affinity;
        for (term, domains) in near
            .iter()
            .zip(&mut self.near)
            .filter(|(term, _)| draws(term))
        {
            domains.extend(node.domain(&term.key).cloned());
        }
        for ((spread, counts), domain) in spread
            .iter()
            .zip(&mut self.spread)
            .zip(selector.spread_domains(node))
        {
            if let Some(count) = domain.and_then(|domain| counts.get_mut(domain)) {
                *count += u32::from(spread.term.means(pod));
            }
        }
    }

    fn join(&mut self, selector: &Selector, node: &Node, shares: impl Fn(&Together) -> bool) {
        let all = selector.ties.together.iter().zip(&mut self.together);
        for (together, domains) in all.filter(|(together, _)| shares(together)) {
            domains.extend(node.domain(&together.key).cloned());
        }
    }

    /// Adds a pod of the same job. Among those, the masters enforce `berth/within`.
    pub(crate) fn add(&mut self, selector: &Selector, other: &Selector, node: &Node) {
        self.bar(&selector.ties.affinity.apart, other.load.looks(), node);
        self.bar(&other.ties.affinity.apart, selector.load.looks(), node);
        self.count(selector, other.load.looks(), node, |term| {
            selector.is_drawn(term, other)
        });
        self.join(selector, node, |together| {
            !together.key.starts_with(WITHIN) && other.ties.together.contains(together)
        });
    }

    /// Why one more pod of the selector cannot go to a node.
    pub(crate) fn breach<'s>(&'s self, selector: &'s Selector, node: &Node) -> Option<Breach<'s>> {
        let Ties {
            affinity, together, ..
        } = &selector.ties;
        let is_in = |key: &str, domains: &BTreeSet<String>| {
            node.domain(key)
                .is_some_and(|domain| domains.contains(domain))
        };
        let terms = affinity
            .near
            .iter()
            .chain(affinity.spread.iter().map(|spread| &spread.term));
        let mut keys = terms
            .map(|term| &term.key)
            .chain(together.iter().map(|together| &together.key));
        if let Some(key) = keys.find(|key| node.domain(key).is_none()) {
            return Some(("no topology label ", key));
        }
        for (Together { key, .. }, domains) in together.iter().zip(&self.together) {
            if !domains.is_empty() && !is_in(key, domains) {
                return Some(("its labels do not put it into the gang's domain for ", key));
            }
        }
        for (term, domains) in affinity.near.iter().zip(&self.near) {
            let is_first = domains.is_empty() && selector.is_drawn(term, selector);
            if !is_first && !is_in(&term.key, domains) {
                return Some(("no pod that podAffinity asks for shares its ", &term.key));
            }
        }
        if let Some((key, _)) = self
            .barred
            .iter()
            .find(|(key, domains)| is_in(key, domains))
        {
            return Some(("podAntiAffinity rules out its ", key));
        }
        affinity
            .spread
            .iter()
            .zip(&self.spread)
            .find_map(|(spread, counts)| {
                let here = counts.get(node.domain(&spread.term.key)?)?
                    + u32::from(spread.term.means(selector.load.looks()));
                let least = here
                    .checked_sub(spread.max_skew)
                    .filter(|least| *least > 0)?;
                let is_skewed = counts.len() < spread.min_domains
                    || counts.values().any(|count| *count < least);
                is_skewed.then_some((
                    "it would exceed the maxSkew of topologySpreadConstraints by ",
                    &*spread.term.key,
                ))
            })
    }
}

impl Bridge {
    /// The required topologies of a pod and its owner. Pods that share a claim share a node.
    fn together(&self, pod: &Pod) -> BTreeSet<Together> {
        let all = self
            .mirror
            .hints_of(pod)
            .flat_map(|hints| &hints.together)
            .cloned();
        let shared = pod
            .wish
            .claims
            .iter()
            .flatten()
            .filter(|name| self.is_shared_in_gang(pod, name));
        let by_claims = shared.map(|name| Together {
            key: HOSTNAME.into(),
            set: Some(format!("ResourceClaim {name}")),
        });
        all.chain(by_claims)
            .map(|Together { key, set }| Together {
                key,
                set: set.or_else(|| Some(pod.role().into())),
            })
            .collect()
    }

    pub(crate) fn ties_of(&self, pod: &Pod, gpus: u32) -> Ties {
        let together = self.together(pod);
        let is_tied = |gang: &&GangId| {
            pod.has_ties() || !together.is_empty() || self.mirror.tied.of(gang).next().is_some()
        };
        let gang = pod.gang().filter(is_tied).map(|gang| (gang.clone(), gpus));
        // A selector that changes costs its job its queue position, and these are distinct enough already.
        let is_distinct = gang.is_some() || !pod.affinity.apart.is_empty();
        let looks = pod.load.looks();
        let forms = self
            .mirror
            .repelling_forms
            .iter()
            .filter(|(form, _)| !is_distinct && form.means(looks));
        let repelling = forms.flat_map(|(form, terms)| {
            std::iter::once(form).chain(terms.iter().filter(|term| !term.means(looks)))
        });
        Ties {
            affinity: pod.affinity.clone(),
            together,
            selects_itself: pod
                .affinity
                .terms()
                .map(|term| term.means(pod.load.looks()))
                .collect(),
            repelled_by: repelling.cloned().collect(),
            is_expected: pod.uid.is_empty() && (gang.is_some() || pod.has_ties()),
            gang,
        }
    }

    /// Counts the bound pods, and `coming` with their nodes.
    pub(crate) fn view(&self, selector: &Selector, coming: &[(&Pod, &String)]) -> View {
        let (
            mirror,
            Ties {
                affinity,
                together,
                gang,
                ..
            },
        ) = (&self.mirror, &selector.ties);
        let mut view = View {
            near: vec![BTreeSet::new(); affinity.near.len()],
            together: vec![BTreeSet::new(); together.len()],
            spread: vec![BTreeMap::new(); affinity.spread.len()],
            ..View::default()
        };
        for node in mirror
            .nodes
            .values()
            .take_while(|_| !affinity.spread.is_empty())
        {
            for (counts, domain) in view.spread.iter_mut().zip(selector.spread_domains(node)) {
                counts.extend(domain.map(|domain| (domain.clone(), 0)));
            }
        }
        let gang = gang.as_ref().map(|(gang, _)| gang);
        // Without terms, only its gang and the pods that repel it matter.
        let pods: Vec<_> = if affinity.terms().next().is_some() {
            mirror.pods.values().collect()
        } else {
            let terms = mirror
                .repelling
                .keys()
                .filter(|term| term.means(selector.load.looks()));
            let uids = terms
                .flat_map(|term| mirror.repelling.of(term))
                .chain(gang.into_iter().flat_map(|gang| mirror.gangs.of(gang)));
            uids.filter_map(|uid| mirror.pods.get(uid)).collect()
        };
        for (pod, node) in pods
            .into_iter()
            .map(|pod| (&**pod, &pod.node))
            .chain(coming.iter().copied())
        {
            let Some(node) = mirror.nodes.get(node).filter(|_| pod.end.is_none()) else {
                continue;
            };
            view.bar(&affinity.apart, pod.load.looks(), node);
            view.bar(&pod.affinity.apart, selector.load.looks(), node);
            if !pod.is_deleting {
                let is_sibling = gang.is_some() && pod.gang() == gang;
                let is_bystander = |term: &Term| {
                    is_sibling && !pod.has_ties() && term.means(selector.load.looks())
                };
                view.count(selector, pod.load.looks(), node, |term| {
                    term.means(pod.load.looks()) && !is_bystander(term)
                });
                view.join(selector, node, |together| {
                    is_sibling && self.together(pod).contains(together)
                });
            }
        }
        view
    }

    /// Recounts the views that have changed, because pods have come or gone or nodes were labelled.
    pub(crate) fn review_views(&mut self) {
        let (moved, all) = (
            take(&mut self.mirror.due.moved),
            take(&mut self.mirror.due.all_views),
        );
        let mut views = take(&mut self.views);
        views.retain(|id, view| {
            let Some((selector, _)) = self.selectors.get(id) else {
                return false;
            };
            let Ties { affinity, gang, .. } = &selector.ties;
            let matters = |pod: &Pod| {
                affinity
                    .terms()
                    .chain(&affinity.apart)
                    .any(|term| term.means(pod.load.looks()))
                    || pod
                        .affinity
                        .apart
                        .iter()
                        .any(|term| term.means(selector.load.looks()))
                    || gang
                        .as_ref()
                        .is_some_and(|(gang, _)| pod.gang() == Some(gang))
            };
            if all || moved.iter().any(|pod| matters(pod)) {
                let before = std::mem::replace(view, self.view(selector, &[]));
                let has_changed = before != *view;
                let nodes = self.mirror.nodes.values().take_while(|_| has_changed);
                let changed = nodes
                    .filter(|node| before.breach(selector, node) != view.breach(selector, node));
                self.mirror
                    .due
                    .nodes
                    .extend(changed.map(|node| node.name.clone()));
            }
            true
        });
        self.views = views;
    }

    /// The pods that are about to be bound besides `seats`, with their nodes.
    fn coming(&self, seats: &[Seat]) -> Vec<(&Pod, &String)> {
        let uids = BTreeSet::from_iter(seats.iter().map(|(_, pod)| &pod.uid));
        let coming = |uid: &String| {
            let (pod, (_, task)) = (self.mirror.pods.get(uid)?, self.place_of(uid)?);
            let is_seated =
                !uids.contains(uid) && self.seated.of(&task.node).any(|seated| seated == uid);
            is_seated.then_some((&**pod, &task.node))
        };
        self.mirror.waiting.iter().filter_map(coming).collect()
    }

    /// An error unless there is an order in which kube-scheduler could have bound these pods to their nodes.
    pub(crate) fn check_ties(&self, job: &PodJob, seats: &[Seat]) -> Result<(), String> {
        let is_repelled = |pod: &Pod| {
            self.mirror
                .may_repel
                .keys()
                .any(|term| term.means(pod.load.looks()))
        };
        if !seats
            .iter()
            .any(|(_, pod)| is_repelled(pod) || self.ties_of(pod, 0) != Ties::default())
        {
            return Ok(());
        }
        let coming = self.coming(seats);
        let (mut views, mut open) = (BTreeMap::new(), Vec::new());
        for (task, pod) in seats {
            let mut selector = self.demands(pod, task)?;
            if job.tasks.len() > 1 {
                selector
                    .ties
                    .together
                    .retain(|together| !together.key.starts_with(WITHIN));
            }
            // The placement was made for the gang's whole spread, and late pods come in any order.
            if task.pod.is_late {
                selector.ties.affinity.spread.clear();
            }
            // `seat` checks these, and has advice for a gang that cannot meet them.
            selector
                .ties
                .affinity
                .apart
                .retain(|term| term.key != HOSTNAME);
            let id = self.hash(&selector);
            open.extend(
                self.mirror
                    .nodes
                    .get(&task.node)
                    .map(|node| (id, node, selector)),
            );
        }
        for (id, _, selector) in &open {
            views
                .entry(*id)
                .or_insert_with(|| (selector, self.view(selector, &coming)));
        }
        let mut open = Vec::from_iter(&open);
        // Pods without terms go last, so that they skew nothing.
        open.sort_by_key(|(_, _, selector)| selector.ties.affinity.terms().next().is_none());
        while let Some(at) = open
            .iter()
            .position(|(id, node, selector)| views[id].1.breach(selector, node).is_none())
        {
            let (_, node, other) = open.remove(at);
            views
                .values_mut()
                .for_each(|(selector, view)| view.add(selector, other, node));
        }
        let breach = open
            .first()
            .and_then(|(id, node, selector)| Some((node, views[id].1.breach(selector, node)?)));
        breach.map_or(Ok(()), |(node, (what, key))| {
            Err(format!("node {}: {what}{key}", node.name))
        })
    }
}
