//! Allocates a pod's DRA claims to its task's GPUs and to [other devices](crate::devices), and frees them before the
//! task ends.

use berth_types::pods::PodTask;
use serde_json::{Value, json};

use crate::Bridge;
use crate::devices::{DevicePicks, TakenBy};
use crate::explain::WAITING;
use crate::job::abandon_reason;
use crate::read::claim::{
    DeviceRequest, ResourceClaim, generated_claim_name, refers_to, whole_gpu_count,
};
use crate::read::pod::Pod;
use crate::read::{NamespacedName, ObjectKind};
use crate::write::{ApiCall, ApiVerb};

/// Makes Kubernetes keep a claim while it is in use, and free it if no bridge does.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Maps each container to a request in the bridge's generated claim. An init container reuses the GPUs of a
/// long-running container with the same count.
pub(crate) fn request_mappings(pod: &Pod) -> Option<Vec<Value>> {
    let containers = &pod.request.gpu_containers;
    let mappings = containers.iter().map(|container| {
        let host = std::iter::once(container).chain(containers).find(|other| other.is_long_running && other.count == container.count)?;
        Some(json!({ "containerName": container.container, "resourceName": container.resource, "requestName": host.container }))
    });
    mappings.collect()
}

fn conditional_write(
    verb: ApiVerb,
    (name, claim): (&NamespacedName, &ResourceClaim),
    uid: &str,
    mut body: Value,
) -> ApiCall {
    let guard = if verb == ApiVerb::Delete {
        "preconditions"
    } else {
        "metadata"
    };
    body[guard]["resourceVersion"] = claim.resource_version.as_str().into();
    ApiCall::new(
        verb,
        (ObjectKind::Claim, name.clone()),
        (uid, &claim.resource_version),
        body,
    )
}

impl Bridge {
    /// Returns the next writes that give a pod its task's GPUs and its other devices. The list is empty once it has
    /// them.
    pub(crate) fn claim_devices(&self, pod: &Pod, task: &PodTask) -> Result<Vec<ApiCall>, String> {
        let agent = self.agents.get(&task.node);
        let mut writes = Vec::new();
        let node = pod
            .claim_names()
            .next()
            .and_then(|_| self.joined_node(&task.node));
        let needs_mapping = node.as_ref().is_some_and(|node| !node.has_plugin)
            && !pod.request.gpu_containers.is_empty();
        if pod.has_extended_claim != needs_mapping {
            let status = needs_mapping.then(|| json!({ "resourceClaimName": generated_claim_name(&pod.uid), "requestMappings": request_mappings(pod) }));
            writes.push(ApiCall::patch_status(
                pod,
                json!({ "extendedResourceClaimStatus": status }),
            ));
        }
        let Some(node) = node else {
            return Ok(writes);
        };
        let mut devices = task.gpus.iter().map(|gpu| {
            let is_unavailable = agent
                .and_then(|agent| agent.gpus.get(usize::from(*gpu)))
                .is_none_or(|info| info.is_out);
            let device = node.devices.get(usize::from(*gpu)).copied().flatten();
            let device = device.filter(|_| !is_unavailable && !node.is_gpu_taken(*gpu));
            device
                .map(|device| device.id.clone())
                .ok_or_else(|| format!("GPU {gpu} of node {} is unavailable", task.node))
        });
        let is_needed =
            |name: &NamespacedName| needs_mapping || name.1 != generated_claim_name(&pod.uid);
        let mut borrowed = None;
        for name in pod.claim_names().filter(is_needed) {
            let Some(claim) = self.cache.claims.get(&name) else {
                writes.extend(needs_mapping.then(|| self.create_claim(pod, name)));
                continue;
            };
            if self.is_allocated_by_sibling(pod, &name) {
                continue;
            }
            let requests = claim.supported_requests();
            let is_lent = whole_gpu_count(requests) > 0
                && self
                    .lender(&name, claim)
                    .is_some_and(|(_, lender)| lender.pod.uid != pod.uid);
            let mut gpus = DevicePicks::new();
            for request in requests.iter().filter(|request| request.is_gpu && !is_lent) {
                let request = if request.filters.is_empty() {
                    request
                } else {
                    self.device_inventory(&task.node, TakenBy::ForeignPods)
                        .gpu_alternative(request)?
                };
                for _ in 0..request.count.unwrap_or(0) {
                    let gpu = devices
                        .next()
                        .ok_or("a ResourceClaim requests more GPUs than were allocated")?;
                    gpus.push((request.name.clone(), gpu?));
                }
            }
            writes.extend(self.reserve_claim(pod, &task.node, (&name, claim), gpus)?);
            borrowed = borrowed.or(is_lent.then_some(name.1));
        }
        match borrowed.zip(devices.next()) {
            Some((name, _)) => Err(format!("the ResourceClaim {name} has other GPUs")),
            None => Ok(writes),
        }
    }

    /// Returns the next write that allocates a claim, with the GPUs in `results`, and reserves it for a pod.
    fn reserve_claim(
        &self,
        pod: &Pod,
        node: &String,
        (name, claim): (&NamespacedName, &ResourceClaim),
        mut results: DevicePicks,
    ) -> Result<Option<ApiCall>, String> {
        let use_finalizer = self
            .pod_errors
            .get(&pod.uid)
            .is_none_or(|trouble| !trouble.lacks_finalizer);
        // The API server merges this list by UID.
        let mut status =
            json!({ "reservedFor": [{ "resource": "pods", "name": pod.name, "uid": pod.uid }] });
        match &claim.devices {
            Some(allocated)
                if allocated
                    .iter()
                    .take(results.len())
                    .ne(results.iter().map(|gpu| &gpu.1)) =>
            {
                return Err(format!("the ResourceClaim {} has other GPUs", name.1));
            }
            Some(_) if claim.holders().contains(&pod.uid) => return Ok(None),
            Some(_) => {}
            None if use_finalizer
                && claim.generated_for.is_none()
                && !claim.finalizers.iter().any(|entry| entry == FINALIZER) =>
            {
                let body = json!({ "metadata": { "finalizers": [FINALIZER] } });
                return Ok(Some(conditional_write(
                    ApiVerb::Patch,
                    (name, claim),
                    &pod.uid,
                    body,
                )));
            }
            None => {
                results.extend(self.picks_for_claim(
                    pod,
                    node,
                    name,
                    claim.supported_requests(),
                )?);
                status["allocation"] = self.allocation(claim, &results, node);
            }
        }
        let body = json!({ "status": status });
        Ok(Some(conditional_write(
            ApiVerb::PatchStatus,
            (name, claim),
            &pod.uid,
            body,
        )))
    }

    /// The claim has no finalizer, so it is deleted with its pod even if the bridge is gone.
    fn create_claim(&self, pod: &Pod, name: NamespacedName) -> ApiCall {
        let class = &self.settings.device_class;
        let containers = pod.request.gpu_containers.iter();
        let requests = containers.filter(|container| container.is_long_running).map(|container| {
            json!({ "name": container.container, "exactly": { "deviceClassName": class, "count": container.count } })
        });
        let body = json!({
            "apiVersion": "resource.k8s.io/v1",
            "kind": "ResourceClaim",
            "metadata": {
                "name": name.1,
                "annotations": { "resource.kubernetes.io/extended-resource-claim": "true" },
                "ownerReferences": [{ "apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid, "controller": true }],
            },
            "spec": { "devices": { "requests": Vec::from_iter(requests) } },
        });
        ApiCall::new(
            ApiVerb::Create,
            (ObjectKind::Claim, name),
            (&pod.uid, ""),
            body,
        )
    }

    fn allocation(&self, claim: &ResourceClaim, results: &DevicePicks, node: &str) -> Value {
        let is_used = |name: &str| results.iter().any(|(request, _)| refers_to(name, request));
        let claim_config = claim.config.iter().filter(|entry| {
            let names = entry["requests"]
                .as_array()
                .filter(|names| !names.is_empty());
            names.is_none_or(|names| names.iter().filter_map(Value::as_str).any(is_used))
        });
        let requests = claim
            .supported_requests()
            .iter()
            .flat_map(DeviceRequest::alternatives)
            .filter(|request| is_used(&request.name));
        let results = results.iter().map(|(request, id)| {
            json!({ "request": request, "driver": id.driver, "pool": id.pool, "device": id.name })
        });
        let class_config = requests.flat_map(|request| {
            let class = self.cache.classes.get(&request.class);
            class
                .into_iter()
                .flat_map(|class| &class.config)
                .map(|entry| (entry, Some(&request.name)))
        });
        let config = class_config
            .chain(claim_config.map(|entry| (entry, None)))
            .map(|(entry, request)| {
                let mut entry = entry.clone();
                entry["source"] = request.map_or("FromClaim", |_| "FromClass").into();
                if let Some(name) = request {
                    entry["requests"] = json!([name]);
                }
                entry
            });
        let this_node = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
        json!({
            "devices": { "results": Vec::from_iter(results), "config": Vec::from_iter(config) },
            "nodeSelector": { "nodeSelectorTerms": [{ "matchFields": [this_node] }] },
        })
    }

    /// Returns true if the pod holds no claim, and no write to one of its claims is in flight.
    pub(crate) fn has_no_claims(&self, pod: &Pod) -> bool {
        let claims = &self.cache.claims;
        let mut held = self
            .cache
            .claims_by_holder
            .lookup(&pod.uid)
            .filter_map(|name| claims.get(name));
        held.all(|claim| claim.is_deleting && claim.devices.is_none())
            && pod.claim_names().all(|name| {
                let version = claims
                    .get(&name)
                    .map_or("", |claim| &claim.resource_version);
                self.in_flight_verb(ObjectKind::Claim, name, version)
                    .is_none()
            })
    }

    /// Returns the message to write to an unbound, unplaced pod before its GPUs are freed, or `None` if it has none.
    /// The claims' versions distinguish it from earlier marks.
    pub(crate) fn release_mark(&self, pod: &Pod) -> Option<String> {
        let held = self
            .cache
            .claims_by_holder
            .lookup(&pod.uid)
            .filter_map(|name| self.cache.claims.get(name));
        let allocated = held.filter(|claim| claim.devices.is_some());
        let versions =
            Vec::from_iter(allocated.map(|claim| claim.resource_version.as_str())).join(", ");
        (!versions.is_empty()).then(|| {
            format!("the ResourceClaims of its last placement are being freed (version {versions})")
        })
    }

    /// Returns true if one of Berth's pods holds a claim that it cannot use.
    fn must_release(&self, pod: &Pod, claim: &ResourceClaim) -> bool {
        let placement = self.placement_of(&pod.uid);
        let is_ours = pod.member.is_some() || placement.is_some() || claim.generated_for.is_some();
        let is_released = placement.is_none_or(|(job, task)| {
            (job.stop.is_some() || task.pod.is_late) && abandon_reason(pod, job).is_some()
        });
        is_ours && (pod.termination.is_some() || (pod.node.is_empty() && is_released))
    }

    /// Releases a claim from the pods that cannot use it, and deallocates it with the last one.
    pub(crate) fn reconcile_claim(&mut self, name: &NamespacedName) {
        let Some(claim) = self.cache.claims.get(name) else {
            return;
        };
        let mut leaving = Vec::new();
        let mut writes = Vec::new();
        let holders = claim
            .holders()
            .iter()
            .filter_map(|uid| self.cache.pods.get(uid));
        for pod in holders.filter(|pod| self.must_release(pod, claim)) {
            // Fencing takes a placement away without a mark, so a binding may be in flight. Any write to the pod makes that fail.
            if self.placement_of(&pod.uid).is_none()
                && pod.termination.is_none()
                && let Some(mark) = self
                    .release_mark(pod)
                    .filter(|mark| *mark != pod.scheduled_condition.1)
            {
                writes.push(ApiCall::unscheduled(pod, WAITING, &mark, self.now_ms));
            } else {
                leaving.push(&pod.uid);
            }
        }
        if let Some(uid) = leaving.first() {
            if claim.generated_for.is_some() && !claim.is_deleting {
                writes.push(conditional_write(
                    ApiVerb::Delete,
                    (name, claim),
                    uid,
                    json!({}),
                ));
            } else if claim.devices.is_some() {
                let removals = leaving
                    .iter()
                    .map(|uid| json!({ "$patch": "delete", "uid": uid }));
                let status = if leaving.len() < claim.holders().len() {
                    json!({ "reservedFor": Vec::from_iter(removals) })
                } else {
                    json!({ "allocation": null, "reservedFor": null, "devices": null })
                };
                let body = json!({ "status": status });
                writes.push(conditional_write(
                    ApiVerb::PatchStatus,
                    (name, claim),
                    uid,
                    body,
                ));
            }
        }
        writes.into_iter().for_each(|write| self.send(write));
    }
}
