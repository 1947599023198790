//! What a waiting pod asks for, with its claims and volumes; or why it cannot have a place yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::node::MAX_GPUS;
use berth_types::pods::{MAX_SELECTORS, PodTask};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::Bridge;
use crate::claims::mapping;
use crate::explain::Why;
use crate::inter_pod::Ties;
use crate::read::Kind;
use crate::read::amounts::Load;
use crate::read::claim::{Request, gpus_in};
use crate::read::hints::Accounting;
use crate::read::node_constraints::{Rules, Terms};
use crate::read::pod::Pod;
use crate::read::volume::Want;
use crate::subgroups::SUBGROUP_BITS;
use crate::volumes::Need;

/// How a pod asks for GPUs.
#[derive(Serialize)]
pub(crate) enum Gpus {
    None,
    /// By this extended resource; true if a claim can stand for it.
    Counted(String, bool),
    Claimed,
    /// As [replicas](crate::replicas), which are part of its load.
    Replicas {
        is_renamed: bool,
    },
}

/// What a pod demands of a node and the masters do not judge. They know it by its hash, and which nodes match: so a cordon changes
/// one node, and no job.
#[derive(Serialize)]
pub(crate) struct Selector {
    pub(crate) rules: Rules,
    pub(crate) gpus: Gpus,
    /// Without CPUs, memory and whole GPUs.
    pub(crate) load: Load,
    /// Of its claims that wait for a node.
    pub(crate) wants: Vec<Want>,
    /// Its claims that ask for more than a number of GPUs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) devices: Vec<Arc<[Request]>>,
    /// By name: the claims that are yet to be allocated for it and other pods of its gang.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) shared: BTreeMap<String, Arc<[Request]>>,
    /// By name: the claims that are allocated for other pods, with their nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) joined: BTreeMap<String, Terms>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ties: Ties,
    /// Part of the hash, so that a pending pod is submitted again when its queue, team or QOS changes.
    #[serde(skip_serializing_if = "is_default")]
    accounting: Accounting,
    /// Nodes whose kubelets have rejected a similar pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rejected_by: Vec<String>,
    /// The charge for its [slices](crate::slices).
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) slice_milligpu: u32,
}

/// Unused fields stay out of the hash, so that pending jobs survive an upgrade of the bridge.
fn is_default<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// Equal for the pods of one group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ask {
    pub(crate) selector: u64,
    pub(crate) gpus: u32,
    pub(crate) slice_milligpu: u32,
    pub(crate) millicpu: u32,
    pub(crate) mem_bytes: u64,
}

fn still_waits(pod: &Pod, task: &PodTask) -> Result<(), String> {
    let amounts = &pod.load.amounts;
    let millicpu = amounts.of("cpu").try_into().unwrap_or(u32::MAX);
    let what = if pod.end.is_some() || pod.is_deleting {
        "is gone"
    } else if !pod.waits() {
        "is no longer pending"
    } else if !task.pod.is_late
        && (millicpu > task.millicpu || amounts.of("memory") > task.mem_bytes)
    {
        "requests more resources now"
    } else {
        return Ok(());
    };
    Err(format!("pod {} {what}", task.pod.name))
}

impl Bridge {
    /// With its number of GPUs, and what is told of a volume that is on its way.
    pub(crate) fn selector_of(&self, pod: &Pod) -> Result<(Selector, u32, Option<String>), Why> {
        if let Some(why) = &pod.wish.refusal {
            return Err(Why::unsupported(why.clone()));
        }
        // It may require a topology.
        if let Some((Kind::PodGroup, name)) =
            pod.member.as_ref().and_then(|member| member.group.as_ref())
            && !pod.uid.is_empty()
            && self.owner(Kind::PodGroup, &pod.namespace, name).is_none()
        {
            return Err(Why::waiting(format!("its PodGroup {name} does not exist")));
        }
        let claims = pod
            .wish
            .claims
            .iter()
            .map(|claim| self.requests_of(pod, claim));
        let claims: Vec<_> = claims.collect::<Result<_, _>>()?;
        let ((gpus, mut count), mut coming) = (self.gpus_of(pod, &claims)?, None);
        let mut selector = Selector {
            rules: pod.wish.rules.clone(),
            gpus,
            load: pod.load.clone(),
            wants: Vec::new(),
            devices: Vec::new(),
            shared: BTreeMap::new(),
            joined: BTreeMap::new(),
            ties: Ties::default(),
            accounting: self.accounting(pod),
            rejected_by: self.rejected_by(pod),
            slice_milligpu: 0,
        };
        count -= self.add_claims(&mut selector, pod, claims)? as u32;
        let shared: u64 = selector
            .shared
            .values()
            .map(|requests| gpus_in(requests))
            .sum();
        selector.ties = self.ties_of(pod, count - shared as u32);
        for need in self.mirror.volumes.needs(pod)? {
            match need {
                Need::Bound(reach) => selector.rules.volumes.push(reach.clone()),
                Need::Open(_, claim) => selector.wants.push(claim.want.clone()),
                Need::Coming(_, why) => coming = Some(why),
            }
        }
        let pause = self
            .troubles
            .get(&pod.uid)
            .and_then(|own| own.pause.as_ref());
        if let Some((_, why)) = pause.filter(|(until_ms, _)| self.now_ms < *until_ms) {
            return Err(why.clone());
        }
        let are_replicas = matches!(selector.gpus, Gpus::Replicas { .. });
        (selector.load.amounts.0).retain(|name, _| {
            name != "cpu"
                && name != "memory"
                && (are_replicas || !self.settings.gpu_resources.contains(name))
        });
        selector.slice_milligpu = self.slice_milligpu(pod, &selector);
        Ok((selector, count, coming))
    }

    /// Adds the requests of a pod's claims to its selector. Returns how many of their GPUs are allocated for other pods.
    fn add_claims(
        &self,
        selector: &mut Selector,
        pod: &Pod,
        claims: Vec<Arc<[Request]>>,
    ) -> Result<u64, Why> {
        let mut borrowed = 0;
        for (name, requests) in pod.wish.claims.iter().zip(claims) {
            let known = name.as_ref().ok().and_then(|name| {
                self.mirror
                    .claims
                    .get_key_value(&(pod.namespace.clone(), name.clone()))
            });
            match known {
                Some((name, claim)) if claim.serves_others(&pod.uid) => {
                    self.may_join(pod, name, claim)?;
                    selector.joined.insert(name.1.clone(), claim.reach.clone());
                    borrowed += gpus_in(&requests);
                }
                Some(((_, name), _)) if self.is_shared_in_gang(pod, name) => {
                    selector.shared.insert(name.clone(), requests);
                }
                _ if requests
                    .iter()
                    .all(|request| request.is_gpu && request.filters.is_empty()) => {}
                _ => selector.devices.push(requests),
            }
        }
        Ok(borrowed)
    }

    pub(crate) fn accounting(&self, pod: &Pod) -> Accounting {
        let driver = pod
            .gang()
            .filter(|gang| gang.kind == Kind::Spark)
            .and_then(|gang| self.mirror.pods.get(&gang.part));
        std::array::from_fn(|at| {
            self.mirror
                .hints_of(pod)
                .chain(driver.map(|driver| &driver.wish.hints))
                .find_map(|hints| hints.accounting[at].clone())
        })
    }

    pub(crate) fn hash(&self, selector: &Selector) -> u64 {
        let bytes = serde_json::to_vec(&(&self.settings.cluster, selector)).expect("plain data");
        Sha256::digest(bytes)[..8]
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
            | selector.ties.gang.as_ref().map_or(1, |_| SUBGROUP_BITS)
    }

    pub(crate) fn ask(&mut self, pod: &Pod) -> Result<Ask, Why> {
        let (selector, count, coming) = self.selector_of(pod)?;
        if let Some(why) = coming {
            return Err(Why::waiting(why));
        }
        let hash = self.hash(&selector);
        if !self.selectors.contains_key(&hash) {
            if self.selectors.len() >= MAX_SELECTORS {
                return Err(Why::waiting(format!(
                    "pods with {MAX_SELECTORS} different node constraints were pending recently, which is the limit"
                )));
            }
            self.mirror.due.all_nodes = true;
            if selector.has_ties() {
                self.views.insert(hash, self.view(&selector, &[]));
            }
        }
        let slice_milligpu = selector.slice_milligpu;
        self.selectors.insert(hash, (selector, self.now_ms));
        Ok(Ask {
            selector: hash,
            gpus: count,
            slice_milligpu,
            millicpu: pod.load.amounts.of("cpu").try_into().unwrap_or(u32::MAX),
            mem_bytes: pod.load.amounts.of("memory"),
        })
    }

    /// An error unless a pod still waits for what its task in the queue says.
    pub(crate) fn still_asks(&mut self, pod: &Pod, task: &PodTask) -> Result<(), String> {
        still_waits(pod, task)?;
        let name = &task.pod.name;
        match self.ask(pod) {
            Ok(ask) if ask.selector == task.pod.selector => Ok(()),
            Ok(_) => Err(format!("pod {name} asks for something else now")),
            Err(why) => Err(format!("pod {name}: {}", why.text)),
        }
    }

    /// What a placed pod demands now. That may differ from what it was placed for, as when it has got its volumes.
    pub(crate) fn demands(&self, pod: &Pod, task: &PodTask) -> Result<Selector, String> {
        still_waits(pod, task)?;
        let about = |why: Why| format!("pod {}: {}", task.pod.name, why.text);
        Ok(self.selector_of(pod).map_err(about)?.0)
    }

    fn gpus_of(&self, pod: &Pod, claims: &[Arc<[Request]>]) -> Result<(Gpus, u32), Why> {
        let claimed = claims
            .iter()
            .map(|requests| gpus_in(requests))
            .fold(0, u64::saturating_add);
        let count = claimed.saturating_add(pod.load.amounts.sum(&self.settings.gpu_resources));
        let users = &pod.wish.gpu_users;
        let mut names = pod.load.amounts.0.keys();
        if let Some(name) = names.find(|own| own.starts_with("deviceclass.resource.kubernetes.io/"))
        {
            return Err(Why::unsupported(format!(
                "{name} is not supported: ask by a ResourceClaimTemplate"
            )));
        }
        let gpus = match users.first() {
            _ if count > MAX_GPUS as u64 => {
                return Err(Why::unsupported(format!(
                    "{count} GPUs in one pod: at most {MAX_GPUS}"
                )));
            }
            None if claimed == 0 && self.settings.has_renamed_replicas(&pod.load.amounts) => {
                Gpus::Replicas { is_renamed: true }
            }
            Some(_) if claimed == 0 && self.takes_replicas(pod) => {
                return Ok((Gpus::Replicas { is_renamed: false }, 0));
            }
            None if claimed == 0 => Gpus::None,
            None => Gpus::Claimed,
            Some(first)
                if claimed == 0 && users.iter().all(|own| own.resource == first.resource) =>
            {
                let lasting = users.iter().filter(|own| own.lasts).map(|own| own.count);
                Gpus::Counted(
                    first.resource.clone(),
                    mapping(pod).is_some() && lasting.sum::<u64>() == count,
                )
            }
            Some(first) => {
                return Err(Why::unsupported(format!(
                    "it asks for GPUs by {} and in another way: keep one",
                    first.resource
                )));
            }
        };
        Ok((gpus, count as u32))
    }

    /// The requests of a claim, which is given by its name or by its template.
    fn requests_of(
        &self,
        pod: &Pod,
        claim: &Result<String, String>,
    ) -> Result<Arc<[Request]>, Why> {
        let (Ok(name) | Err(name)) = claim;
        let key = (pod.namespace.clone(), name.clone());
        let requests = if claim.is_ok() {
            let claim = self
                .mirror
                .claims
                .get(&key)
                .filter(|claim| !claim.is_deleting);
            let claim = claim
                .ok_or_else(|| Why::waiting(format!("the ResourceClaim {name} does not exist")))?;
            &claim.requests
        } else if let Some(template) = self
            .mirror
            .claim_templates
            .get(&key)
            .filter(|_| pod.uid.is_empty())
        {
            template
        } else {
            return Err(Why::waiting(format!(
                "no claim was made from the ResourceClaimTemplate {name} yet: does it exist?"
            )));
        };
        let unsupported = |kind: &str, name: &str, what: &str| {
            Why::unsupported(format!(
                "the {kind} {name} is not supported, since it has {what}"
            ))
        };
        let requests = requests
            .as_ref()
            .map_err(|what| unsupported("ResourceClaim", name, what))?;
        for Request { class, is_gpu, .. } in requests.iter().flat_map(Request::alternatives) {
            match self.mirror.classes.get(class).map(|class| &class.filters) {
                None => {
                    return Err(Why::waiting(format!(
                        "the DeviceClass {class} does not exist"
                    )));
                }
                Some(Err(what)) if !is_gpu => return Err(unsupported("DeviceClass", class, what)),
                Some(_) => {}
            }
        }
        Ok(Arc::clone(requests))
    }
}
