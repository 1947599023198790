//! Binds and provisions volumes. A `WaitForFirstConsumer` claim gets a volume where its pod was placed, before any pod
//! of the gang is bound.
//!
//! This cannot be undone, so it begins only once every pod of the gang fits.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::pods::PodJob;
use serde_json::json;

use crate::Bridge;
use crate::cache::{DirtySet, MultiIndex, insert_or_remove};
use crate::explain::PendingReason;
use crate::job::{FilledBy, TaskPod};
use crate::read::node::KubeNode;
use crate::read::node_constraints::SelectorTerms;
use crate::read::pod::Pod;
use crate::read::volume::{
    PersistentVolume, SELECTED_NODE, StorageClass, VolumeClaim, VolumeRequest,
};
use crate::read::{NamespacedName, ObjectKind};
use crate::write::{ApiCall, ApiVerb};

/// How long GPUs may idle while a volume is pending. After that, the pod waits without a placement.
const MAX_VOLUME_WAIT_MS: u64 = 120_000;
/// How long a node is avoided for an equal request after provisioning has failed there.
const PROVISION_BACKOFF_MS: u64 = 300_000;
const UNCHECKED_LIMIT: &str = "its node's limit of attached CSI volumes (if one fails to attach, choose another node with a nodeSelector)";

#[derive(Default)]
pub(crate) struct VolumeCache {
    by_name: BTreeMap<String, PersistentVolume>,
    free: BTreeSet<String>,
    /// Volume names, by the claim that they are reserved for.
    by_claim: MultiIndex<NamespacedName>,
    claims: BTreeMap<NamespacedName, VolumeClaim>,
    pub(crate) classes: BTreeMap<String, StorageClass>,
    /// The requests that failed to provision, by node, each with the time of the first sweep that saw it.
    failures: BTreeMap<String, Vec<(VolumeRequest, Option<u64>)>>,
}

pub(crate) enum VolumeClaimState<'v> {
    Bound(&'v SelectorTerms),
    AwaitingNode(NamespacedName, &'v VolumeClaim),
    /// The volume is being bound or provisioned. Carries a message for the user.
    Pending(NamespacedName, String),
}

impl VolumeCache {
    pub(crate) fn set_volume(
        &mut self,
        name: String,
        volume: Option<PersistentVolume>,
        nodes: &BTreeMap<String, KubeNode>,
        dirty: &mut DirtySet,
    ) {
        let previous = self.by_name.remove(&name);
        let versions = [(&previous, false), (&volume, true)].into_iter();
        for (volume, is_present) in
            versions.filter_map(|(volume, is_present)| Some((volume.as_ref()?, is_present)))
        {
            if let Some((claim, _)) = &volume.claim_ref {
                self.by_claim.set(claim, &name, is_present);
            }
            if volume.is_free {
                let reachable = nodes
                    .values()
                    .filter(|node| volume.node_affinity.matches_node(node));
                dirty.nodes.extend(reachable.map(|node| node.name.clone()));
            }
        }
        if volume.as_ref().is_some_and(|volume| volume.is_free) {
            self.free.insert(name.clone())
        } else {
            self.free.remove(&name)
        };
        insert_or_remove(&mut self.by_name, name, volume);
        dirty.volumes = true;
    }

    pub(crate) fn set_claim(
        &mut self,
        name: NamespacedName,
        mut claim: Option<VolumeClaim>,
        dirty: &mut DirtySet,
    ) {
        let versions = self.claims.get(&name).zip(claim.as_mut());
        if let Some((previous, current)) =
            versions.filter(|(previous, current)| previous.uid == current.uid)
        {
            if previous.selected_node == current.selected_node {
                current.awaited_since_ms = previous.awaited_since_ms;
            } else if current.selected_node.is_empty() && current.volume.is_empty() {
                let failures = self
                    .failures
                    .entry(previous.selected_node.clone())
                    .or_default();
                failures.push((current.request.clone(), None));
                dirty.nodes.insert(previous.selected_node.clone());
            }
        }
        insert_or_remove(&mut self.claims, name, claim);
        dirty.volumes = true;
    }

    pub(crate) fn expire_failures(&mut self, now_ms: u64, dirty: &mut DirtySet) {
        self.failures.retain(|node, requests| {
            let expired = requests.extract_if(.., |failure| {
                *failure.1.get_or_insert(now_ms) + PROVISION_BACKOFF_MS <= now_ms
            });
            dirty.nodes.extend(expired.map(|_| node.clone()));
            !requests.is_empty()
        });
    }

    pub(crate) fn claim_states(
        &self,
        pod: &Pod,
    ) -> Result<Vec<VolumeClaimState<'_>>, PendingReason> {
        let claims = pod.request.volume_claims.iter();
        claims
            .map(|(name, is_ephemeral)| {
                let owner = Some(&pod.uid).filter(|_| *is_ephemeral);
                self.claim_state((pod.namespace.clone(), name.clone()), owner)
            })
            .collect()
    }

    fn claim_state(
        &self,
        name: NamespacedName,
        owner: Option<&String>,
    ) -> Result<VolumeClaimState<'_>, PendingReason> {
        let describe = |problem: &str| format!("the PersistentVolumeClaim {} {problem}", name.1);
        let waiting = |problem: &str| Err(PendingReason::waiting(describe(problem)));
        let pending = |problem: String| {
            let hint = format!("{problem}: `kubectl describe pvc {}` has more", name.1);
            Ok(VolumeClaimState::Pending(name.clone(), describe(&hint)))
        };
        let Some(claim) = self.claims.get(&name) else {
            return waiting("does not exist");
        };
        let storage = &claim.request.storage;
        let class = self.classes.get(&storage.class);
        let reserved = self.by_claim.lookup(&name).find(|volume| {
            let claim_ref = self
                .by_name
                .get(*volume)
                .and_then(|volume| volume.claim_ref.as_ref());
            claim_ref.is_some_and(|(_, uid)| uid.is_empty() || *uid == claim.uid)
        });
        let named = Some(&claim.volume).filter(|volume| !volume.is_empty());
        if storage.access.iter().any(|mode| mode == "ReadWriteOncePod") {
            let problem = "is ReadWriteOncePod, which is not supported: use ReadWriteOnce";
            Err(PendingReason::unsupported(describe(problem)))
        } else if claim.is_deleting {
            waiting("is being deleted")
        } else if owner.is_some_and(|uid| *uid != claim.owner_uid) {
            waiting("was not made for this pod")
        } else if let Some(volume) = self.by_name.get(&claim.volume)
            && claim.is_bound
        {
            Ok(VolumeClaimState::Bound(&volume.node_affinity))
        } else if let Some(volume) = named.or(reserved) {
            pending(format!("is not bound to the volume {volume} yet"))
        } else if !claim.selected_node.is_empty() {
            pending(format!(
                "waits for its provisioner to make a volume for node {}, whose storage capacity Berth has not checked",
                claim.selected_node
            ))
        } else if class.is_some_and(|class| class.waits_for_consumer) {
            Ok(VolumeClaimState::AwaitingNode(name, claim))
        } else if storage.class.is_empty() {
            waiting("is not bound, and has no StorageClass")
        } else if class.is_none() {
            waiting(&format!(
                "is not bound, and its StorageClass {} does not exist",
                storage.class
            ))
        } else {
            waiting(&format!(
                "is not bound: `kubectl describe pvc {}` has more",
                name.1
            ))
        }
    }

    /// Describes the limit that Berth does not check, if the pod has CSI volumes.
    pub(crate) fn caveats(&self, pod: &Pod) -> Option<&'static str> {
        let claims = pod
            .request
            .volume_claims
            .keys()
            .filter_map(|name| self.claims.get(&(pod.namespace.clone(), name.clone())));
        claims
            .filter_map(|claim| self.by_name.get(&claim.volume))
            .any(|volume| volume.is_csi)
            .then_some(UNCHECKED_LIMIT)
    }

    /// The nodes for which the volume can be provisioned; `None` without a provisioner.
    pub(crate) fn provisioning_topology(&self, request: &VolumeRequest) -> Option<&SelectorTerms> {
        self.classes
            .get(&request.storage.class)?
            .provisioning_topology
            .as_ref()
    }

    /// Picks the smallest suitable free volume, and adds it to `taken`. Returns `Ok(None)` if a volume can be
    /// provisioned instead.
    fn pick<'v>(
        &'v self,
        request: &VolumeRequest,
        node: &KubeNode,
        taken: &mut BTreeSet<&'v String>,
    ) -> Result<Option<(&'v String, &'v PersistentVolume)>, String> {
        let free = self
            .free
            .iter()
            .filter(|name| !taken.contains(name))
            .filter_map(|name| self.by_name.get_key_value(name))
            .filter(|(_, volume)| volume.node_affinity.matches_node(node));
        let fitting = free.filter_map(|entry| Some((entry.1.surplus_bytes(request)?, entry)));
        if let Some((_, best)) = fitting.min_by_key(|entry| entry.0) {
            taken.insert(best.0);
            return Ok(Some(best));
        }
        let name = &request.storage.class;
        let mut failures = self.failures.get(&node.name).into_iter().flatten();
        match self.provisioning_topology(request) {
            None => Err(format!("no free volume of the StorageClass {name} will do")),
            Some(nodes) if !nodes.matches_node(node) => Err(format!(
                "outside the allowedTopologies of the StorageClass {name}"
            )),
            Some(_) if failures.any(|failure| failure.0 == *request) => Err(format!(
                "the StorageClass {name} has failed to make such a volume there lately"
            )),
            Some(_) => Ok(None),
        }
    }

    /// Explains why `node` cannot satisfy all of `requests`; `None` if it can.
    pub(crate) fn shortage(&self, requests: &[VolumeRequest], node: &KubeNode) -> Option<String> {
        let mut taken = BTreeSet::new();
        requests
            .iter()
            .find_map(|request| self.pick(request, node, &mut taken).err())
    }

    /// The number of pods, up to `limit`, that can each have `requests` satisfied on `node`.
    pub(crate) fn max_pods(&self, requests: &[&VolumeRequest], node: &KubeNode, limit: u64) -> u64 {
        let mut taken = BTreeSet::new();
        let mut fits = || {
            requests
                .iter()
                .all(|request| self.pick(request, node, &mut taken).is_ok())
        };
        (0..limit).take_while(|_| fits()).count() as u64
    }

    /// The requests of `pod`'s claims that await a node and are not shared with `other`.
    pub(crate) fn unshared_requests(&self, pod: &Pod, other: &Pod) -> Vec<&VolumeRequest> {
        let states = self.claim_states(pod).into_iter().flatten();
        let unshared = states.filter_map(|state| match state {
            VolumeClaimState::AwaitingNode(name, claim)
                if !other.request.volume_claims.contains_key(&name.1) =>
            {
                Some(&claim.request)
            }
            _ => None,
        });
        unshared.collect()
    }
}

/// Sets a volume's `claimRef`, as kube-scheduler does. Kubernetes frees the volume again if the claim gets another.
fn prebind_volume(
    (name, volume): (&String, &PersistentVolume),
    to: (&NamespacedName, &VolumeClaim),
    pod: &Pod,
) -> ApiCall {
    let (namespace, claim) = to.0;
    let uid = &to.1.uid;
    let body = json!({
        "metadata": { "resourceVersion": volume.resource_version, "annotations": { "pv.kubernetes.io/bound-by-controller": "yes" } },
        "spec": { "claimRef": { "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": claim, "uid": uid } },
    });
    let object = (ObjectKind::Volume, (String::new(), name.clone()));
    ApiCall::new(
        ApiVerb::Patch,
        object,
        (&pod.uid, &volume.resource_version),
        body,
    )
}

fn select_node(
    node: &KubeNode,
    (name, claim): (&NamespacedName, &VolumeClaim),
    pod: &Pod,
) -> ApiCall {
    let annotations = json!({ SELECTED_NODE: node.name });
    let body = json!({ "metadata": { "resourceVersion": claim.resource_version, "annotations": annotations } });
    let object = (ObjectKind::VolumeClaim, name.clone());
    ApiCall::new(
        ApiVerb::Patch,
        object,
        (&pod.uid, &claim.resource_version),
        body,
    )
}

impl Bridge {
    /// Advances the binding and provisioning of placed pods' volumes. Returns true once all are bound, or an error if
    /// the placement is unusable.
    pub(crate) fn provision_volumes(
        &mut self,
        job: &PodJob,
        placed: &[TaskPod],
    ) -> Result<bool, String> {
        let volumes = &self.cache.volumes;
        let mut writes = Vec::new();
        let mut pending = Vec::new();
        let mut taken = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut shortages = Vec::new();
        for (task, pod) in placed {
            for state in volumes.claim_states(pod).map_err(|reason| reason.text)? {
                match (state, self.cache.nodes.get(&task.node)) {
                    (VolumeClaimState::Pending(name, reason), _) => {
                        pending.push((name, reason, *pod))
                    }
                    // If pods share a claim, the first one determines the node.
                    (VolumeClaimState::AwaitingNode(name, claim), Some(node))
                        if seen.insert(&claim.uid) =>
                    {
                        match volumes.pick(&claim.request, node, &mut taken) {
                            Ok(Some(volume)) => {
                                writes.push(prebind_volume(volume, (&name, claim), pod))
                            }
                            Ok(None) => writes.push(select_node(node, (&name, claim), pod)),
                            Err(reason) => shortages.push((*task, reason)),
                        }
                    }
                    _ => {}
                }
            }
        }
        shortages
            .iter()
            .for_each(|(task, _)| self.avoid_node(task, FilledBy::OwnGang));
        if let Some((task, reason)) = shortages.first() {
            return Err(format!("node {}: {reason}", task.node));
        }
        for (name, reason, pod) in &pending {
            let claim = self.cache.volumes.claims.get_mut(name);
            let since_ms = claim.map(|claim| *claim.awaited_since_ms.get_or_insert(self.now_ms));
            if since_ms.is_some_and(|ms| ms + MAX_VOLUME_WAIT_MS <= self.now_ms) {
                return Err(format!("pod {}: {reason}", pod.name));
            }
        }
        if let Some((_, reason, _)) = pending.first() {
            let reason =
                PendingReason::waiting(format!("job {} has a placement, and {reason}", job.id));
            placed
                .iter()
                .for_each(|(_, pod)| self.explain(pod, &reason));
        }
        let has_all = writes.is_empty() && pending.is_empty();
        if !has_all {
            self.awaiting_volumes.insert(job.id);
        }
        writes.into_iter().for_each(|write| self.send(write));
        Ok(has_all)
    }
}
