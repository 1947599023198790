//! What watches have told of Kubernetes, and what must be looked at again because of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::JobId;
use serde_json::Value;

use crate::Settings;
use crate::owner_result::OwnerResults;
use crate::read::affinity::Term;
use crate::read::claim::{Claim, DeviceClass, Requests, read_template};
use crate::read::hints::Hints;
use crate::read::node::{Device, DeviceId, Node};
use crate::read::node_constraints::Terms;
use crate::read::owner::Workload;
use crate::read::pod::{End, Pod};
use crate::read::volume::{StorageClass, Volume, VolumeClaim};
use crate::read::workload::{GangId, GangKey};
use crate::read::{Kind, Name, text};
use crate::volumes::Volumes;

/// Sets by key, none of them empty.
pub(crate) struct Index<K, V = String>(BTreeMap<K, BTreeSet<V>>);

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone, V: Ord + Clone> Index<K, V> {
    pub(crate) fn set(&mut self, key: &K, value: &V, is_in: bool) {
        if is_in {
            self.0.entry(key.clone()).or_default().insert(value.clone());
        } else if self
            .0
            .get_mut(key)
            .is_some_and(|all| all.remove(value) && all.is_empty())
        {
            self.0.remove(key);
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub(crate) fn of(&self, key: &K) -> impl Iterator<Item = &V> + use<'_, K, V> {
        self.0.get(key).into_iter().flatten()
    }
}

/// What the next decision looks at.
#[derive(Default)]
pub(crate) struct Due {
    pub(crate) pods: BTreeSet<String>,
    pub(crate) jobs: BTreeSet<JobId>,
    pub(crate) gangs: BTreeSet<GangId>,
    pub(crate) claims: BTreeSet<Name>,
    pub(crate) nodes: BTreeSet<String>,
    pub(crate) all_nodes: bool,
    /// Pods that have come to a node or left it, or whose labels have changed there.
    pub(crate) moved: Vec<Arc<Pod>>,
    pub(crate) all_views: bool,
    pub(crate) all_jobs: bool,
    /// Placed jobs that lack some.
    pub(crate) volumes: bool,
}

#[derive(Default)]
pub(crate) struct Mirror {
    /// By UID.
    pub(crate) pods: BTreeMap<String, Arc<Pod>>,
    /// Those of them that are deleted, and stay until their jobs are over.
    pub(crate) gone: BTreeSet<String>,
    pub(crate) waiting: BTreeSet<String>,
    pub(crate) gangs: Index<GangId>,
    /// The pods that [have ties](Pod::has_ties), by gang.
    pub(crate) tied: Index<GangId>,
    /// Bound pods by their anti-affinity terms.
    pub(crate) repelling: Index<Term>,
    /// Those terms by their [widened](Term::widened) form. A key stays while a selector has it.
    pub(crate) repelling_forms: BTreeMap<Term, BTreeSet<Term>>,
    /// Bound and pending pods by their anti-affinity terms.
    pub(crate) may_repel: Index<Term>,
    /// The hints of objects that own or group pods.
    hints: BTreeMap<(Kind, Name), Hints>,
    /// Pods that are not over, by node.
    pub(crate) bound: Index<String>,
    pub(crate) nodes: BTreeMap<String, Node>,
    /// With their nodes.
    pub(crate) slices: BTreeMap<String, (String, Vec<Device>)>,
    pub(crate) slices_of: Index<String>,
    slices_in_pool: Index<String>,
    pub(crate) classes: BTreeMap<String, DeviceClass>,
    pub(crate) claim_templates: BTreeMap<Name, Requests>,
    pub(crate) claims: BTreeMap<Name, Claim>,
    /// Pods by the claims that they name.
    pub(crate) claimants: Index<Name>,
    /// Claims by [holder](Claim::holders).
    pub(crate) held: Index<String, Name>,
    pub(crate) allocated: Index<DeviceId, Name>,
    pub(crate) volumes: Volumes,
    pub(crate) workloads: BTreeMap<(Kind, Name), Workload>,
    pub(crate) results: OwnerResults,
    /// The selectors of PodDisruptionBudgets.
    pub(crate) budgets: BTreeMap<Name, Terms>,
    /// Everything, and whether the list that is under way has had it.
    listed: BTreeMap<(Kind, Name), bool>,
    pub(crate) due: Due,
}

pub(crate) fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Mirror {
    pub(crate) fn take(&mut self, kind: Kind, object: &Value, exists: bool, settings: &Settings) {
        let meta = &object["metadata"];
        let name = (
            text(&meta["namespace"]),
            text(&meta[if kind == Kind::Pod { "uid" } else { "name" }]),
        );
        // The last word of a pod may be the first of its end.
        self.set(kind, name.clone(), Some(object), settings);
        if !exists {
            if let Some(owner) = self
                .workloads
                .get(&(kind, name.clone()))
                .filter(|_| kind.has_result())
            {
                self.results.abort(owner);
            }
            self.set(kind, name, None, settings);
        }
    }

    pub(crate) fn begin_list(&mut self, kind: Kind) {
        let own = self.listed.iter_mut().filter(|(key, _)| key.0 == kind);
        own.for_each(|(_, is_listed)| *is_listed = false);
    }

    pub(crate) fn end_list(&mut self, kind: Kind, settings: &Settings) {
        let missing = self
            .listed
            .extract_if(.., |key, is_listed| key.0 == kind && !*is_listed);
        for ((_, name), _) in Vec::from_iter(missing) {
            self.set(kind, name, None, settings);
        }
    }

    fn set(&mut self, kind: Kind, name: Name, object: Option<&Value>, settings: &Settings) {
        put(&mut self.listed, (kind, name.clone()), object.map(|_| true));
        match kind {
            Kind::Pod => match object {
                Some(pod) => self.set_pod(Pod::read(pod, settings)),
                None => self.bury(name.1),
            },
            Kind::Node => self.set_node(name.1, object.map(|node| Node::read(node, settings))),
            Kind::Volume => {
                let volume = object.map(Volume::read);
                (self.volumes).set_volume(name.1, volume, &self.nodes, &mut self.due);
            }
            Kind::VolumeClaim => {
                (self.volumes).set_claim(name, object.map(VolumeClaim::read), &mut self.due)
            }
            Kind::StorageClass => {
                let class = object.map(StorageClass::read);
                put(&mut self.volumes.classes, name.1, class);
                self.due.all_nodes = true;
            }
            Kind::Claim => {
                self.index_claim(&name, false);
                put(
                    &mut self.claims,
                    name.clone(),
                    object.map(|own| Claim::read(own, settings)),
                );
                self.index_claim(&name, true);
            }
            Kind::ClaimTemplate => put(
                &mut self.claim_templates,
                name,
                object.map(|template| read_template(template, settings)),
            ),
            Kind::Slice => {
                let slice = object.map(|slice| Device::all_of(slice, settings));
                self.index_slice(&name.1, false);
                put(&mut self.slices, name.1.clone(), slice);
                self.index_slice(&name.1, true);
            }
            Kind::DeviceClass => {
                put(&mut self.classes, name.1, object.map(DeviceClass::read));
                self.due.all_nodes = true;
            }
            Kind::DisruptionBudget => self.set_budget(name, object),
            _ => {
                let hints = object.and_then(|owner| Hints::of_owner(owner, settings));
                put(&mut self.hints, (kind, name.clone()), hints);
                self.set_workload(
                    (kind, name),
                    object
                        .filter(|_| kind != Kind::TrainJob)
                        .map(|owner| Workload::read(kind, owner, settings)),
                );
            }
        }
    }

    fn set_node(&mut self, name: String, node: Option<Node>) {
        let [before, now] = [self.nodes.get(&name), node.as_ref()]
            .map(|node| node.map(|node| (&node.labels, &node.taints)));
        self.due.all_views |= before != now;
        self.due.nodes.insert(name.clone());
        put(&mut self.nodes, name, node);
    }

    /// The hints of a pod, then those of its owners and its PodGroup.
    pub(crate) fn hints_of<'m>(&'m self, pod: &'m Pod) -> impl Iterator<Item = &'m Hints> {
        let member = pod.member.iter().filter(|_| !self.hints.is_empty());
        let owners = member.flat_map(|member| {
            let above = [Kind::JobSet, Kind::TrainJob]
                .into_iter()
                .filter(|kind| *kind != member.gang.kind);
            std::iter::once((member.gang.kind, member.gang.name.clone()))
                .chain(above.filter_map(|kind| Some((kind, member.job_set.clone()?))))
                .chain(member.group.clone())
        });
        let inherited = owners
            .filter_map(|(kind, name)| self.hints.get(&(kind, (pod.namespace.clone(), name))));
        std::iter::once(&pod.wish.hints).chain(inherited)
    }

    /// The pods of a gang, of all its stages and restarts.
    pub(crate) fn members(
        &self,
        namespace: &str,
        key: &GangKey<'_>,
    ) -> impl Iterator<Item = &Arc<Pod>> {
        let id = |restart: String| GangId {
            kind: key.kind,
            namespace: namespace.into(),
            name: key.name.into(),
            part: key.part.into(),
            restart,
        };
        let gangs = self.gangs.0.range(id(String::new())..id(char::MAX.into()));
        gangs
            .flat_map(|(_, uids)| uids)
            .filter_map(|uid| self.pods.get(uid))
    }

    fn set_budget(&mut self, name: Name, budget: Option<&Value>) {
        let selector = budget
            .map(|budget| &budget["spec"]["selector"])
            .filter(|selector| selector.is_object())
            .map(Terms::of_labels);
        self.due.all_jobs |= self.budgets.get(&name) != selector.as_ref();
        put(&mut self.budgets, name, selector);
    }

    pub(crate) fn set_workload(&mut self, key: (Kind, Name), workload: Option<Workload>) {
        if self.workloads.get(&key) == workload.as_ref() {
            return;
        }
        let (kind, (namespace, name)) = key.clone();
        let first = GangId {
            kind,
            namespace,
            name,
            part: String::new(),
            restart: String::new(),
        };
        let is_own = |own: &&GangId| {
            (own.kind, &own.namespace, &own.name) == (kind, &first.namespace, &first.name)
        };
        let has_ended = kind.has_result() && workload.as_ref().is_none_or(|owner| owner.is_over);
        for (id, pods) in self
            .gangs
            .0
            .range(&first..)
            .take_while(|(id, _)| is_own(id))
        {
            self.due.gangs.insert(id.clone());
            if has_ended {
                self.due.pods.extend(pods.iter().cloned());
            }
        }
        if kind.has_result() {
            self.results
                .update(self.workloads.get(&key), workload.as_ref());
        }
        put(&mut self.workloads, key, workload);
    }

    fn set_pod(&mut self, mut pod: Pod) {
        let is_together = self.hints_of(&pod).any(|hints| !hints.together.is_empty());
        if let Some(member) = &mut pod.member {
            member.is_coupled |= is_together;
        }
        let before = self.pods.remove(&pod.uid);
        if let Some(before) = &before {
            self.index_pod(before, false);
            if pod.end.is_some()
                && before
                    .member
                    .as_ref()
                    .is_some_and(|member| member.config_map.is_some())
            {
                self.set_workload(
                    (Kind::Spark, (before.namespace.clone(), before.name.clone())),
                    None,
                );
            }
            // A deletion afterwards does not change how it has ended.
            pod.end = before.end.clone().or(pod.end);
        }
        self.index_pod(&pod, true);
        let pod = Arc::new(pod);
        let both = [before.as_ref(), Some(&pod)]
            .map(|pod| pod.filter(|pod| !pod.node.is_empty() && pod.end.is_none()));
        let [old, new] = both.map(|pod| pod.map(|pod| (pod.is_deleting, pod.load.looks())));
        if old != new {
            self.due.moved.extend(both.into_iter().flatten().cloned());
        }
        self.pods.insert(pod.uid.clone(), pod);
    }

    /// A pod is known not to exist.
    pub(crate) fn bury(&mut self, uid: String) {
        let bound_for = self.pods.get(&uid).and_then(|own| own.bound_for);
        let result_source = self.pods.get(&uid).map(|pod| pod.result_source.clone());
        self.gone.insert(uid.clone());
        self.set_pod(Pod {
            uid,
            bound_for,
            result_source: result_source.unwrap_or_default(),
            end: Some(End::DELETED),
            ..Pod::default()
        });
    }

    pub(crate) fn forget_pod(&mut self, uid: &String) {
        self.gone.remove(uid);
        if let Some(pod) = self.pods.remove(uid) {
            self.index_pod(&pod, false);
        }
    }

    fn index_pod(&mut self, pod: &Pod, is_in: bool) {
        self.due.pods.insert(pod.uid.clone());
        if !pod.node.is_empty() && pod.end.is_none() {
            self.bound.set(&pod.node, &pod.uid, is_in);
            self.due.nodes.insert(pod.node.clone());
        }
        for term in pod.affinity.apart.iter().filter(|_| pod.end.is_none()) {
            self.may_repel.set(term, &pod.uid, is_in);
            self.repelling
                .set(term, &pod.uid, is_in && !pod.node.is_empty());
            if !pod.node.is_empty() {
                let terms = self.repelling_forms.entry(term.widened()).or_default();
                match self.repelling.of(term).next() {
                    Some(_) => terms.insert(term.clone()),
                    None => terms.remove(term),
                };
            }
        }
        if let Some(member) = &pod.member {
            self.tied
                .set(&member.gang, &pod.uid, is_in && pod.has_ties());
            self.gangs.set(&member.gang, &pod.uid, is_in);
            self.due.gangs.insert(member.gang.clone());
        }
        match is_in && pod.waits() {
            true => self.waiting.insert(pod.uid.clone()),
            false => self.waiting.remove(&pod.uid),
        };
        for name in pod.claim_names() {
            self.claimants.set(&name, &pod.uid, is_in);
        }
    }

    fn index_claim(&mut self, name: &Name, is_in: bool) {
        let Some(claim) = self.claims.get(name) else {
            return;
        };
        self.due
            .pods
            .extend(self.claimants.of(name).chain(claim.holders()).cloned());
        for uid in claim.holders() {
            self.held.set(uid, name, is_in);
        }
        for device in claim.devices.iter().flatten() {
            self.allocated.set(device, name, is_in);
            let slices = self
                .slices_in_pool
                .of(&device.pool)
                .filter_map(|own| self.slices.get(own));
            self.due.nodes.extend(slices.map(|(node, _)| node.clone()));
        }
    }

    fn index_slice(&mut self, name: &String, is_in: bool) {
        if let Some((node, devices)) = self.slices.get(name) {
            self.slices_of.set(node, name, is_in);
            self.due.nodes.insert(node.clone());
            if let Some(device) = devices.first() {
                self.slices_in_pool.set(&device.id.pool, name, is_in);
            }
        }
    }
}
