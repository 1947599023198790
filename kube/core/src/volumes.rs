//! Volumes. A claim that waits for its first consumer gets one where its pod was placed, before any pod of the gang is bound.
//!
//! That cannot be undone, so it is begun only once every pod of the gang fits.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::pods::PodJob;
use serde_json::json;

use crate::Bridge;
use crate::cache::{Due, Index, put};
use crate::explain::Why;
use crate::job::Seat;
use crate::read::node::Node;
use crate::read::node_constraints::Terms;
use crate::read::pod::Pod;
use crate::read::volume::{SELECTED_NODE, StorageClass, Volume, VolumeClaim, Want};
use crate::read::{Kind, Name};
use crate::write::{Verb, Write};

/// GPUs stand idle so long for a volume. Then its pod waits without a place.
const HOLD_MS: u64 = 120_000;
/// A node for which a provisioner could not make a volume is not asked for its like so long.
const SHUN_MS: u64 = 300_000;
const UNCHECKED_LIMIT: &str = "its node's limit of attached CSI volumes (if one fails to attach, choose another node with a nodeSelector)";

#[derive(Default)]
pub(crate) struct Volumes {
    all: BTreeMap<String, Volume>,
    free: BTreeSet<String>,
    /// By the claims that they are meant for.
    meant: Index<Name>,
    claims: BTreeMap<Name, VolumeClaim>,
    pub(crate) classes: BTreeMap<String, StorageClass>,
    /// By node: what could not be made there, and since which sweep.
    failed: BTreeMap<String, Vec<(Want, Option<u64>)>>,
}

/// How far a claim is.
pub(crate) enum Need<'v> {
    Bound(&'v Terms),
    /// It waits for a node.
    Open(Name, &'v VolumeClaim),
    /// With what people are told.
    Coming(Name, String),
}

impl Volumes {
    pub(crate) fn set_volume(
        &mut self,
        name: String,
        volume: Option<Volume>,
        nodes: &BTreeMap<String, Node>,
        due: &mut Due,
    ) {
        let before = self.all.remove(&name);
        let both = [(&before, false), (&volume, true)].into_iter();
        for (own, is_in) in both.filter_map(|(own, is_in)| Some((own.as_ref()?, is_in))) {
            if let Some((claim, _)) = &own.claim {
                self.meant.set(claim, &name, is_in);
            }
            if own.is_free {
                let near = nodes.values().filter(|node| own.reach.allow(node));
                due.nodes.extend(near.map(|node| node.name.clone()));
            }
        }
        match volume.as_ref().is_some_and(|own| own.is_free) {
            true => self.free.insert(name.clone()),
            false => self.free.remove(&name),
        };
        put(&mut self.all, name, volume);
        due.volumes = true;
    }

    pub(crate) fn set_claim(&mut self, name: Name, mut claim: Option<VolumeClaim>, due: &mut Due) {
        let both = self.claims.get(&name).zip(claim.as_mut());
        if let Some((before, now)) = both.filter(|(before, now)| before.uid == now.uid) {
            if before.node == now.node {
                now.awaited_ms = before.awaited_ms;
            } else if now.node.is_empty() && now.volume.is_empty() {
                let failed = self.failed.entry(before.node.clone()).or_default();
                failed.push((now.want.clone(), None));
                due.nodes.insert(before.node.clone());
            }
        }
        put(&mut self.claims, name, claim);
        due.volumes = true;
    }

    pub(crate) fn sweep(&mut self, now_ms: u64, due: &mut Due) {
        self.failed.retain(|node, wants| {
            let over = wants.extract_if(.., |own| *own.1.get_or_insert(now_ms) + SHUN_MS <= now_ms);
            due.nodes.extend(over.map(|_| node.clone()));
            !wants.is_empty()
        });
    }

    /// For each claim of a pod.
    pub(crate) fn needs(&self, pod: &Pod) -> Result<Vec<Need<'_>>, Why> {
        let claims = pod.wish.volume_claims.iter();
        claims
            .map(|(name, is_own)| {
                let owner = Some(&pod.uid).filter(|_| *is_own);
                self.need((pod.namespace.clone(), name.clone()), owner)
            })
            .collect()
    }

    fn need(&self, name: Name, owner: Option<&String>) -> Result<Need<'_>, Why> {
        let about = |what: &str| format!("the PersistentVolumeClaim {} {what}", name.1);
        let waits = |what: &str| Err(Why::waiting(about(what)));
        let coming = |what: String| {
            let hint = format!("{what}: `kubectl describe pvc {}` has more", name.1);
            Ok(Need::Coming(name.clone(), about(&hint)))
        };
        let Some(claim) = self.claims.get(&name) else {
            return waits("does not exist");
        };
        let storage = &claim.want.storage;
        let class = self.classes.get(&storage.class);
        let meant = self.meant.of(&name).find(|volume| {
            let meant_for = self.all.get(*volume).and_then(|own| own.claim.as_ref());
            meant_for.is_some_and(|(_, uid)| uid.is_empty() || *uid == claim.uid)
        });
        let named = Some(&claim.volume).filter(|own| !own.is_empty());
        if storage.access.iter().any(|own| own == "ReadWriteOncePod") {
            let what = "is ReadWriteOncePod, which is not supported: use ReadWriteOnce";
            Err(Why::unsupported(about(what)))
        } else if claim.is_deleting {
            waits("is being deleted")
        } else if owner.is_some_and(|uid| *uid != claim.owner) {
            waits("was not made for this pod")
        } else if let Some(volume) = self.all.get(&claim.volume).filter(|_| claim.is_bound) {
            Ok(Need::Bound(&volume.reach))
        } else if let Some(volume) = named.or(meant) {
            coming(format!("is not bound to the volume {volume} yet"))
        } else if !claim.node.is_empty() {
            coming(format!(
                "waits for its provisioner to make a volume for node {}, whose storage capacity Berth has not checked",
                claim.node
            ))
        } else if class.is_some_and(|own| own.waits) {
            Ok(Need::Open(name, claim))
        } else if storage.class.is_empty() {
            waits("is not bound, and has no StorageClass")
        } else if class.is_none() {
            waits(&format!(
                "is not bound, and its StorageClass {} does not exist",
                storage.class
            ))
        } else {
            waits(&format!(
                "is not bound: `kubectl describe pvc {}` has more",
                name.1
            ))
        }
    }

    /// What is not checked for the CSI volumes of a pod.
    pub(crate) fn caveats(&self, pod: &Pod) -> Option<&'static str> {
        let claims = pod
            .wish
            .volume_claims
            .keys()
            .filter_map(|name| self.claims.get(&(pod.namespace.clone(), name.clone())));
        claims
            .filter_map(|claim| self.all.get(&claim.volume))
            .any(|volume| volume.is_csi)
            .then_some(UNCHECKED_LIMIT)
    }

    /// Where a provisioner can make it.
    pub(crate) fn makes(&self, want: &Want) -> Option<&Terms> {
        self.classes.get(&want.storage.class)?.makes.as_ref()
    }

    /// The smallest free volume that will do and is not taken; `None` if one can be made.
    fn pick<'v>(
        &'v self,
        want: &Want,
        node: &Node,
        taken: &mut BTreeSet<&'v String>,
    ) -> Result<Option<(&'v String, &'v Volume)>, String> {
        let free = (self.free.iter().filter(|name| !taken.contains(name)))
            .filter_map(|name| self.all.get_key_value(name))
            .filter(|(_, own)| own.reach.allow(node));
        let fitting = free.filter_map(|own| Some((own.1.surplus(want)?, own)));
        if let Some((_, best)) = fitting.min_by_key(|own| own.0) {
            taken.insert(best.0);
            return Ok(Some(best));
        }
        let name = &want.storage.class;
        let mut failed = self.failed.get(&node.name).into_iter().flatten();
        match self.makes(want) {
            None => Err(format!("no free volume of the StorageClass {name} will do")),
            Some(reach) if !reach.allow(node) => Err(format!(
                "outside the allowedTopologies of the StorageClass {name}"
            )),
            Some(_) if failed.any(|own| own.0 == *want) => Err(format!(
                "the StorageClass {name} has failed to make such a volume there lately"
            )),
            Some(_) => Ok(None),
        }
    }

    /// Why a pod cannot have all of these on a node.
    pub(crate) fn lacks(&self, wants: &[Want], node: &Node) -> Option<String> {
        let mut taken = BTreeSet::new();
        (wants.iter()).find_map(|want| self.pick(want, node, &mut taken).err())
    }

    /// How many pods can have them there, up to `most`.
    pub(crate) fn holds(&self, wants: &[&Want], node: &Node, most: u64) -> u64 {
        let mut taken = BTreeSet::new();
        let mut fits = || (wants.iter()).all(|want| self.pick(want, node, &mut taken).is_ok());
        (0..most).take_while(|_| fits()).count() as u64
    }

    /// What a pod wants and does not share with another.
    pub(crate) fn own_wants(&self, pod: &Pod, other: &Pod) -> Vec<&Want> {
        let needs = self.needs(pod).into_iter().flatten();
        let own = needs.filter_map(|need| match need {
            Need::Open(name, claim) if !other.wish.volume_claims.contains_key(&name.1) => {
                Some(&claim.want)
            }
            _ => None,
        });
        own.collect()
    }
}

/// As kube-scheduler does it. Kubernetes frees the volume again if the claim gets another.
fn give((name, volume): (&String, &Volume), to: (&Name, &VolumeClaim), pod: &Pod) -> Write {
    let ((namespace, claim), uid) = (to.0, &to.1.uid);
    let body = json!({
        "metadata": { "resourceVersion": volume.version, "annotations": { "pv.kubernetes.io/bound-by-controller": "yes" } },
        "spec": { "claimRef": { "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": claim, "uid": uid } },
    });
    let object = (Kind::Volume, (String::new(), name.clone()));
    Write::new(Verb::Patch, object, (&pod.uid, &volume.version), body)
}

fn select(node: &Node, (name, claim): (&Name, &VolumeClaim), pod: &Pod) -> Write {
    let notes = json!({ SELECTED_NODE: node.name });
    let body = json!({ "metadata": { "resourceVersion": claim.version, "annotations": notes } });
    let object = (Kind::VolumeClaim, name.clone());
    Write::new(Verb::Patch, object, (&pod.uid, &claim.version), body)
}

impl Bridge {
    /// The next step towards the volumes of placed pods. True once they have all; an error if their places will not do.
    pub(crate) fn provide(&mut self, job: &PodJob, seats: &[Seat]) -> Result<bool, String> {
        let (volumes, mut writes, mut coming) = (&self.mirror.volumes, Vec::new(), Vec::new());
        let (mut taken, mut seen, mut short) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for (task, pod) in seats {
            for need in volumes.needs(pod).map_err(|why| why.text)? {
                match (need, self.mirror.nodes.get(&task.node)) {
                    (Need::Coming(name, why), _) => coming.push((name, why, *pod)),
                    // Of pods that share a claim, the first says where.
                    (Need::Open(name, claim), Some(node)) if seen.insert(&claim.uid) => {
                        match volumes.pick(&claim.want, node, &mut taken) {
                            Ok(Some(volume)) => writes.push(give(volume, (&name, claim), pod)),
                            Ok(None) => writes.push(select(node, (&name, claim), pod)),
                            Err(why) => short.push((*task, why)),
                        }
                    }
                    _ => {}
                }
            }
        }
        short.iter().for_each(|(task, _)| self.crowd(task, true));
        if let Some((task, why)) = short.first() {
            return Err(format!("node {}: {why}", task.node));
        }
        for (name, why, pod) in &coming {
            let claim = self.mirror.volumes.claims.get_mut(name);
            let since_ms = claim.map(|own| *own.awaited_ms.get_or_insert(self.now_ms));
            if since_ms.is_some_and(|ms| ms + HOLD_MS <= self.now_ms) {
                return Err(format!("pod {}: {why}", pod.name));
            }
        }
        if let Some((_, why, _)) = coming.first() {
            let why = Why::waiting(format!("job {} has a placement, and {why}", job.id));
            seats.iter().for_each(|(_, pod)| self.explain(pod, &why));
        }
        let has_all = writes.is_empty() && coming.is_empty();
        if !has_all {
            self.lack_volumes.insert(job.id);
        }
        writes.into_iter().for_each(|write| self.send(write));
        Ok(has_all)
    }
}
