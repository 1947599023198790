//! Computes a pending pod's resource request and node constraints, including its claims and volumes, or the reason why
//! it cannot be placed yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::node::MAX_GPUS;
use berth_types::pod_workload::PodAccounting;
use berth_types::pods::{MAX_SELECTORS, PodTask};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::Bridge;
use crate::claims::request_mappings;
use crate::explain::PendingReason;
use crate::inter_pod::InterPodConstraints;
use crate::read::amounts::PodLoad;
use crate::read::claim::{DeviceRequest, whole_gpu_count};
use crate::read::node_constraints::{NodeConstraints, SelectorTerms};
use crate::read::pod::Pod;
use crate::read::volume::VolumeRequest;
use crate::subgroups::SUBGROUP_BITS;
use crate::volumes::VolumeClaimState;

#[derive(Serialize)]
pub(crate) enum GpuRequestMode {
    None,
    /// Through this extended resource. The flag says whether a DRA claim can replace it.
    Counted(String, bool),
    /// Through ResourceClaims.
    Claimed,
    /// As [replicas](crate::replicas), which count in the pod's load.
    Replicas {
        is_renamed: bool,
    },
}

/// The requirements on a node that the bridge evaluates for a pod. Masters know only the selector's hash and the
/// matching nodes, so a cordon updates one node and no job.
#[derive(Serialize)]
pub(crate) struct PodSelector {
    pub(crate) rules: NodeConstraints,
    pub(crate) gpus: GpuRequestMode,
    /// Excludes CPUs, memory and whole GPUs.
    pub(crate) load: PodLoad,
    /// Volume claims that are waiting for a node.
    #[serde(rename = "wants")]
    pub(crate) volume_requests: Vec<VolumeRequest>,
    /// ResourceClaims that request more than a plain number of GPUs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) devices: Vec<Arc<[DeviceRequest]>>,
    /// Unallocated claims shared with other pods of the gang, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) shared: BTreeMap<String, Arc<[DeviceRequest]>>,
    /// Claims already allocated for other pods, by name, with their node selectors.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) joined: BTreeMap<String, SelectorTerms>,
    #[serde(skip_serializing_if = "is_default", rename = "ties")]
    pub(crate) inter_pod: InterPodConstraints,
    /// Part of the hash, so that a pending pod is submitted again when its queue, team or QOS changes.
    #[serde(
        skip_serializing_if = "is_default",
        serialize_with = "serialise_accounting"
    )]
    accounting: PodAccounting,
    /// Nodes whose kubelets have rejected a similar pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rejected_by: Vec<String>,
    /// The GPU charge for the pod's [slices](crate::slices).
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) slice_milligpu: u32,
}

/// Released bridges hash the names as a list.
fn serialise_accounting<S: serde::Serializer>(
    names: &PodAccounting,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    [&names.queue, &names.team, &names.qos].serialize(serializer)
}

/// Unused fields stay out of the hash, so that pending jobs survive an upgrade of the bridge.
fn is_default<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// A pod's request as the masters see it. All pods of a worker group have the same one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodRequest {
    pub(crate) selector: u64,
    pub(crate) gpus: u32,
    pub(crate) slice_milligpu: u32,
    pub(crate) millicpu: u32,
    pub(crate) mem_bytes: u64,
}

fn check_still_pending(pod: &Pod, task: &PodTask) -> Result<(), String> {
    let amounts = &pod.load.amounts;
    let millicpu = amounts.millicpu();
    let problem = if !pod.is_alive() {
        "is gone"
    } else if !pod.is_pending() {
        "is no longer pending"
    } else if !task.pod.is_late
        && (millicpu > task.millicpu || amounts.amount("memory") > task.mem_bytes)
    {
        "requests more resources now"
    } else {
        return Ok(());
    };
    Err(format!("pod {} {problem}", task.pod.name))
}

impl Bridge {
    /// Returns the pod's selector, its GPU count, and a message if one of its volumes is not ready yet.
    pub(crate) fn build_selector(
        &self,
        pod: &Pod,
    ) -> Result<(PodSelector, u32, Option<String>), PendingReason> {
        if let Some(reason) = &pod.request.unsupported {
            return Err(PendingReason::unsupported(reason.clone()));
        }
        self.check_group_exists(pod)?;
        let claims: Vec<_> = pod
            .request
            .claims
            .iter()
            .map(|claim| self.claim_requests(pod, claim))
            .collect::<Result<_, _>>()?;
        let (gpus, mut count) = self.gpu_request(pod, &claims)?;
        let mut selector = PodSelector {
            rules: pod.request.rules.clone(),
            gpus,
            load: pod.load.clone(),
            volume_requests: Vec::new(),
            devices: Vec::new(),
            shared: BTreeMap::new(),
            joined: BTreeMap::new(),
            inter_pod: InterPodConstraints::default(),
            accounting: self.accounting(pod),
            rejected_by: self.rejected_by(pod),
            slice_milligpu: 0,
        };
        count -= self.add_claims(&mut selector, pod, claims)? as u32;
        let shared: u64 = selector
            .shared
            .values()
            .map(|requests| whole_gpu_count(requests))
            .sum();
        selector.inter_pod = self.inter_pod_constraints(pod, count - shared as u32);

        let mut pending_volume = None;
        for state in self.cache.volumes.claim_states(pod)? {
            match state {
                VolumeClaimState::Bound(nodes) => selector.rules.volumes.push(nodes.clone()),
                VolumeClaimState::AwaitingNode(_, claim) => {
                    selector.volume_requests.push(claim.request.clone())
                }
                VolumeClaimState::Pending(_, reason) => pending_volume = Some(reason),
            }
        }
        if let Some(reason) = self.active_backoff(pod) {
            return Err(reason.clone());
        }

        // The masters account for CPUs, memory and whole GPUs.
        let are_replicas = matches!(selector.gpus, GpuRequestMode::Replicas { .. });
        selector.load.amounts.retain(|name, _| {
            name != "cpu"
                && name != "memory"
                && (are_replicas || !self.settings.gpu_resources.contains(name))
        });
        selector.slice_milligpu = self.slice_milligpu(pod, &selector);
        Ok((selector, count, pending_volume))
    }

    fn check_group_exists(&self, pod: &Pod) -> Result<(), PendingReason> {
        if let Some((kind, name)) = pod.member.as_ref().and_then(|member| member.group.as_ref())
            && kind.rules().must_exist
            && !pod.uid.is_empty()
            && self.owner(*kind, &pod.namespace, name).is_none()
        {
            return Err(PendingReason::waiting(format!(
                "its PodGroup {name} does not exist"
            )));
        }
        Ok(())
    }

    /// Adds the requests of a pod's claims to its selector. Returns how many of their GPUs are allocated for others.
    fn add_claims(
        &self,
        selector: &mut PodSelector,
        pod: &Pod,
        claims: Vec<Arc<[DeviceRequest]>>,
    ) -> Result<u64, PendingReason> {
        let mut borrowed = 0;
        for (name, requests) in pod.request.claims.iter().zip(claims) {
            let existing = name.as_ref().ok().and_then(|name| {
                let key = (pod.namespace.clone(), name.clone());
                self.cache.claims.get_key_value(&key)
            });
            let is_plain_gpu =
                |request: &DeviceRequest| request.is_gpu && request.filters.is_empty();
            match existing {
                Some((key @ (_, name), claim)) if claim.is_allocated_for_others(&pod.uid) => {
                    self.check_can_share(pod, key, claim)?;
                    selector
                        .joined
                        .insert(name.clone(), claim.node_selector.clone());
                    borrowed += whole_gpu_count(&requests);
                }
                Some(((_, name), _)) if self.is_shared_in_gang(pod, name) => {
                    selector.shared.insert(name.clone(), requests);
                }
                _ if requests.iter().all(is_plain_gpu) => {}
                _ => selector.devices.push(requests),
            }
        }
        Ok(borrowed)
    }

    pub(crate) fn accounting(&self, pod: &Pod) -> PodAccounting {
        let driver = pod
            .gang()
            .filter(|gang| gang.kind.rules().is_owned_by_pod)
            .and_then(|gang| self.cache.pods.get(&gang.part));
        let driver_hints = driver.map(|driver| &driver.request.hints);
        let mut accounting = PodAccounting::default();
        for hints in self.cache.hints_of(pod).chain(driver_hints) {
            accounting.fill_from(&hints.accounting);
        }
        accounting
    }

    pub(crate) fn selector_hash(&self, selector: &PodSelector) -> u64 {
        let bytes = serde_json::to_vec(&(&self.settings.cluster, selector))
            .expect("all maps in a selector have string keys");
        let digest = Sha256::digest(bytes);
        let hash = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
        // Every hash is odd, since even IDs name subgroups.
        match selector.inter_pod.gang {
            Some(_) => hash | SUBGROUP_BITS,
            None => hash | 1,
        }
    }

    /// Computes a pod's request, and registers its selector so that nodes are matched against it.
    pub(crate) fn register_request(&mut self, pod: &Pod) -> Result<PodRequest, PendingReason> {
        let (selector, count, pending_volume) = self.build_selector(pod)?;
        if let Some(reason) = pending_volume {
            return Err(PendingReason::waiting(reason));
        }
        let hash = self.selector_hash(&selector);
        if !self.selectors.contains_key(&hash) {
            if self.selectors.len() >= MAX_SELECTORS {
                return Err(PendingReason::waiting(format!(
                    "pods with {MAX_SELECTORS} different node constraints were pending recently, which is the limit"
                )));
            }
            self.cache.dirty.all_nodes = true;
            if selector.has_inter_pod_constraints() {
                self.topologies
                    .insert(hash, self.topology_view(&selector, &[]));
            }
        }
        let slice_milligpu = selector.slice_milligpu;
        self.selectors.insert(hash, (selector, self.now_ms));
        Ok(PodRequest {
            selector: hash,
            gpus: count,
            slice_milligpu,
            millicpu: pod.load.amounts.millicpu(),
            mem_bytes: pod.load.amounts.amount("memory"),
        })
    }

    /// Fails unless the pod is still pending with the request that `task` was submitted with.
    pub(crate) fn check_request_unchanged(
        &mut self,
        pod: &Pod,
        task: &PodTask,
    ) -> Result<(), String> {
        check_still_pending(pod, task)?;
        let name = &task.pod.name;
        match self.register_request(pod) {
            Ok(request) if request.selector == task.pod.selector => Ok(()),
            Ok(_) => Err(format!("pod {name} asks for something else now")),
            Err(reason) => Err(format!("pod {name}: {}", reason.text)),
        }
    }

    /// Recomputes a placed pod's selector, which may have changed since placement, for example when its volumes were
    /// bound.
    pub(crate) fn current_selector(
        &self,
        pod: &Pod,
        task: &PodTask,
    ) -> Result<PodSelector, String> {
        check_still_pending(pod, task)?;
        let describe = |reason: PendingReason| format!("pod {}: {}", task.pod.name, reason.text);
        let (selector, ..) = self.build_selector(pod).map_err(describe)?;
        Ok(selector)
    }

    fn gpu_request(
        &self,
        pod: &Pod,
        claims: &[Arc<[DeviceRequest]>],
    ) -> Result<(GpuRequestMode, u32), PendingReason> {
        let claimed = claims
            .iter()
            .map(|requests| whole_gpu_count(requests))
            .fold(0, u64::saturating_add);
        let count = claimed.saturating_add(pod.load.amounts.sum(&self.settings.gpu_resources));
        let containers = &pod.request.gpu_containers;
        let mut names = pod.load.amounts.names();
        if let Some(name) =
            names.find(|name| name.starts_with("deviceclass.resource.kubernetes.io/"))
        {
            return Err(PendingReason::unsupported(format!(
                "{name} is not supported: ask by a ResourceClaimTemplate"
            )));
        }
        if count > MAX_GPUS as u64 {
            return Err(PendingReason::unsupported(format!(
                "{count} GPUs in one pod: at most {MAX_GPUS}"
            )));
        }

        let Some(first) = containers.first() else {
            let mode = if claimed > 0 {
                GpuRequestMode::Claimed
            } else if self.settings.has_renamed_replicas(&pod.load.amounts) {
                GpuRequestMode::Replicas { is_renamed: true }
            } else {
                GpuRequestMode::None
            };
            return Ok((mode, count as u32));
        };
        if claimed == 0 && self.requests_replicas(pod) {
            return Ok((GpuRequestMode::Replicas { is_renamed: false }, 0));
        }
        let resource = &first.resource;
        if claimed > 0 || containers.iter().any(|other| other.resource != *resource) {
            return Err(PendingReason::unsupported(format!(
                "it asks for GPUs by {resource} and in another way: keep one"
            )));
        }
        let long_running: u64 = containers
            .iter()
            .filter(|container| container.is_long_running)
            .map(|container| container.count)
            .sum();
        let can_use_claim = request_mappings(pod).is_some() && long_running == count;
        let mode = GpuRequestMode::Counted(resource.clone(), can_use_claim);
        Ok((mode, count as u32))
    }

    /// Returns a claim's device requests. `claim` is `Ok` with the claim's name, or `Err` with its template's name.
    fn claim_requests(
        &self,
        pod: &Pod,
        claim: &Result<String, String>,
    ) -> Result<Arc<[DeviceRequest]>, PendingReason> {
        let (Ok(name) | Err(name)) = claim;
        let key = (pod.namespace.clone(), name.clone());
        let requests = if claim.is_ok() {
            match self.cache.claims.get(&key) {
                Some(claim) if !claim.is_deleting => &claim.requests,
                _ => {
                    let reason = format!("the ResourceClaim {name} does not exist");
                    return Err(PendingReason::waiting(reason));
                }
            }
        } else if let Some(template) = self.cache.claim_templates.get(&key)
            && pod.uid.is_empty()
        {
            template
        } else {
            return Err(PendingReason::waiting(format!(
                "no claim was made from the ResourceClaimTemplate {name} yet: does it exist?"
            )));
        };

        let unsupported = |kind: &str, name: &str, problem: &str| {
            PendingReason::unsupported(format!(
                "the {kind} {name} is not supported, since it has {problem}"
            ))
        };
        let requests = requests
            .as_ref()
            .map_err(|problem| unsupported("ResourceClaim", name, problem))?;
        for DeviceRequest { class, is_gpu, .. } in
            requests.iter().flat_map(DeviceRequest::alternatives)
        {
            match self.cache.classes.get(class).map(|class| &class.filters) {
                None => {
                    return Err(PendingReason::waiting(format!(
                        "the DeviceClass {class} does not exist"
                    )));
                }
                Some(Err(problem)) if !is_gpu => {
                    return Err(unsupported("DeviceClass", class, problem));
                }
                Some(_) => {}
            }
        }
        Ok(Arc::clone(requests))
    }
}
