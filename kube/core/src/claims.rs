//! Under DRA a pod's claims are allocated to the GPUs of its task and to [other devices](crate::devices), and freed before that task ends.

use berth_types::pods::PodTask;
use serde_json::{Value, json};

use crate::Bridge;
use crate::devices::Picks;
use crate::explain::WAITING;
use crate::job::marked;
use crate::read::claim::{Claim, Request, gpus_in, own_name, refers_to};
use crate::read::pod::Pod;
use crate::read::{Kind, Name};
use crate::write::{Verb, Write};

/// With it, Kubernetes keeps a claim while it is in use, and frees it if no bridge does.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Which request of the bridge's claim each container gets. One that ends first has the GPUs of one that lasts.
pub(crate) fn mapping(pod: &Pod) -> Option<Vec<Value>> {
    let users = &pod.wish.gpu_users;
    let all = users.iter().map(|own| {
        let host = std::iter::once(own).chain(users).find(|other| other.lasts && other.count == own.count)?;
        Some(json!({ "containerName": own.container, "resourceName": own.resource, "requestName": host.container }))
    });
    all.collect()
}

fn change(verb: Verb, (name, claim): (&Name, &Claim), uid: &str, mut body: Value) -> Write {
    let guard = if verb == Verb::Delete {
        "preconditions"
    } else {
        "metadata"
    };
    body[guard]["resourceVersion"] = claim.version.as_str().into();
    Write::new(
        verb,
        (Kind::Claim, name.clone()),
        (uid, &claim.version),
        body,
    )
}

impl Bridge {
    /// The next writes that give a pod the GPUs of its task and its other devices; none once it has them.
    pub(crate) fn claim_devices(&self, pod: &Pod, task: &PodTask) -> Result<Vec<Write>, String> {
        let (agent, mut writes) = (self.agents.get(&task.node), Vec::new());
        let site = pod.claim_names().next().and_then(|_| self.site(&task.node));
        let needs_mapping =
            site.as_ref().is_some_and(|site| !site.has_plugin) && !pod.wish.gpu_users.is_empty();
        if pod.is_mapped != needs_mapping {
            let status = needs_mapping.then(|| json!({ "resourceClaimName": own_name(&pod.uid), "requestMappings": mapping(pod) }));
            writes.push(Write::status(
                pod,
                json!({ "extendedResourceClaimStatus": status }),
            ));
        }
        let Some(site) = site else {
            return Ok(writes);
        };
        let mut devices = task.gpus.iter().map(|gpu| {
            let is_out = agent
                .and_then(|own| own.gpus.get(usize::from(*gpu)))
                .is_none_or(|own| own.is_out);
            let device = site.devices.get(usize::from(*gpu)).copied().flatten();
            let device = device.filter(|_| !is_out && !site.is_taken(*gpu));
            device
                .map(|own| own.id.clone())
                .ok_or_else(|| format!("GPU {gpu} of node {} is unavailable", task.node))
        });
        let is_needed = |name: &Name| needs_mapping || name.1 != own_name(&pod.uid);
        let mut borrowed = None;
        for name in pod.claim_names().filter(is_needed) {
            let Some(claim) = self.mirror.claims.get(&name) else {
                writes.extend(needs_mapping.then(|| self.make_claim(pod, name)));
                continue;
            };
            if self.is_left_to_sibling(pod, &name) {
                continue;
            }
            let requests = claim.supported_requests();
            let is_lent = gpus_in(requests) > 0
                && self
                    .lender(&name, claim)
                    .is_some_and(|(_, lender)| lender.pod.uid != pod.uid);
            let mut gpus = Picks::new();
            for request in requests.iter().filter(|request| request.is_gpu && !is_lent) {
                let request = match request.filters.is_empty() {
                    true => request,
                    false => self.stock(&task.node, false).gpu_alternative(request)?,
                };
                for _ in 0..request.count.unwrap_or(0) {
                    let gpu = devices
                        .next()
                        .ok_or("a ResourceClaim requests more GPUs than were allocated")?;
                    gpus.push((request.name.clone(), gpu?));
                }
            }
            writes.extend(self.reserve(pod, &task.node, (&name, claim), gpus)?);
            borrowed = borrowed.or(is_lent.then_some(name.1));
        }
        match borrowed.zip(devices.next()) {
            Some((name, _)) => Err(format!("the ResourceClaim {name} has other GPUs")),
            None => Ok(writes),
        }
    }

    /// The next write that allocates a claim, with these GPUs, and reserves it for a pod.
    fn reserve(
        &self,
        pod: &Pod,
        node: &String,
        (name, claim): (&Name, &Claim),
        mut results: Picks,
    ) -> Result<Option<Write>, String> {
        let protects = self
            .troubles
            .get(&pod.uid)
            .is_none_or(|trouble| !trouble.lacks_finalizer);
        // The API server merges this list by UID.
        let mut status =
            json!({ "reservedFor": [{ "resource": "pods", "name": pod.name, "uid": pod.uid }] });
        match &claim.devices {
            Some(held)
                if held
                    .iter()
                    .take(results.len())
                    .ne(results.iter().map(|gpu| &gpu.1)) =>
            {
                return Err(format!("the ResourceClaim {} has other GPUs", name.1));
            }
            Some(_) if claim.holders().contains(&pod.uid) => return Ok(None),
            Some(_) => {}
            None if protects
                && claim.made_for.is_none()
                && !claim.finalizers.iter().any(|own| own == FINALIZER) =>
            {
                let body = json!({ "metadata": { "finalizers": [FINALIZER] } });
                return Ok(Some(change(Verb::Patch, (name, claim), &pod.uid, body)));
            }
            None => {
                results.extend(self.picks(pod, node, name, claim.supported_requests())?);
                status["allocation"] = self.allocation(claim, &results, node);
            }
        }
        let body = json!({ "status": status });
        Ok(Some(change(
            Verb::PatchStatus,
            (name, claim),
            &pod.uid,
            body,
        )))
    }

    /// Without the finalizer, so that it goes with its pod whatever becomes of the bridge.
    fn make_claim(&self, pod: &Pod, name: Name) -> Write {
        let (class, users) = (&self.settings.device_class, pod.wish.gpu_users.iter());
        let requests = users.filter(|own| own.lasts).map(|own| {
            json!({ "name": own.container, "exactly": { "deviceClassName": class, "count": own.count } })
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
        Write::new(Verb::Create, (Kind::Claim, name), (&pod.uid, ""), body)
    }

    fn allocation(&self, claim: &Claim, results: &Picks, node: &str) -> Value {
        let is_used = |name: &str| results.iter().any(|(request, _)| refers_to(name, request));
        let of_claim = claim.config.iter().filter(|entry| {
            let names = entry["requests"]
                .as_array()
                .filter(|names| !names.is_empty());
            names.is_none_or(|names| names.iter().filter_map(Value::as_str).any(is_used))
        });
        let requests = claim
            .supported_requests()
            .iter()
            .flat_map(Request::alternatives)
            .filter(|request| is_used(&request.name));
        let results = results.iter().map(|(request, id)| {
            json!({ "request": request, "driver": id.driver, "pool": id.pool, "device": id.name })
        });
        let of_classes = requests.flat_map(|request| {
            let class = self.mirror.classes.get(&request.class);
            class
                .into_iter()
                .flat_map(|class| &class.config)
                .map(|entry| (entry, Some(&request.name)))
        });
        let config =
            of_classes
                .chain(of_claim.map(|entry| (entry, None)))
                .map(|(entry, request)| {
                    let mut entry = entry.clone();
                    entry["source"] = request.map_or("FromClaim", |_| "FromClass").into();
                    if let Some(name) = request {
                        entry["requests"] = json!([name]);
                    }
                    entry
                });
        let here = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
        json!({
            "devices": { "results": Vec::from_iter(results), "config": Vec::from_iter(config) },
            "nodeSelector": { "nodeSelectorTerms": [{ "matchFields": [here] }] },
        })
    }

    /// True if a pod holds none, and none is on its way.
    pub(crate) fn has_no_claims(&self, pod: &Pod) -> bool {
        let claims = &self.mirror.claims;
        let mut held = self
            .mirror
            .held
            .of(&pod.uid)
            .filter_map(|name| claims.get(name));
        held.all(|claim| claim.is_deleting && claim.devices.is_none())
            && pod.claim_names().all(|name| {
                let version = claims.get(&name).map_or("", |own| &own.version);
                self.under_way(Kind::Claim, name, version).is_none()
            })
    }

    /// What an unbound pod without a placement is told before its GPUs are freed; `None` if it has none.
    /// The claims' versions tell it from an earlier mark.
    pub(crate) fn release_mark(&self, pod: &Pod) -> Option<String> {
        let held = self
            .mirror
            .held
            .of(&pod.uid)
            .filter_map(|name| self.mirror.claims.get(name));
        let allocated = held.filter(|claim| claim.devices.is_some());
        let versions = Vec::from_iter(allocated.map(|claim| claim.version.as_str())).join(", ");
        (!versions.is_empty()).then(|| {
            format!("the ResourceClaims of its last placement are being freed (version {versions})")
        })
    }

    /// True if a pod of Berth's has a claim that it cannot use.
    fn must_release(&self, pod: &Pod, claim: &Claim) -> bool {
        let place = self.place_of(&pod.uid);
        let is_ours = pod.member.is_some() || place.is_some() || claim.made_for.is_some();
        let is_let_go = place.is_none_or(|(job, task)| {
            (job.stop.is_some() || task.pod.is_late) && marked(pod, job).is_some()
        });
        is_ours && (pod.end.is_some() || (pod.node.is_empty() && is_let_go))
    }

    /// Takes a claim from the pods that cannot use it, and frees it with the last.
    pub(crate) fn review_claim(&mut self, name: &Name) {
        let Some(claim) = self.mirror.claims.get(name) else {
            return;
        };
        let (mut leaving, mut writes) = (Vec::new(), Vec::new());
        let holders = claim
            .holders()
            .iter()
            .filter_map(|uid| self.mirror.pods.get(uid));
        for pod in holders.filter(|pod| self.must_release(pod, claim)) {
            // Fencing takes a placement away without a mark, so a binding may be in flight. Any write to the pod makes that fail.
            if self.place_of(&pod.uid).is_none()
                && pod.end.is_none()
                && let Some(mark) = self.release_mark(pod).filter(|mark| *mark != pod.told.1)
            {
                writes.push(Write::unscheduled(pod, WAITING, &mark, self.now_ms));
            } else {
                leaving.push(&pod.uid);
            }
        }
        if let Some(uid) = leaving.first() {
            if claim.made_for.is_some() && !claim.is_deleting {
                writes.push(change(Verb::Delete, (name, claim), uid, json!({})));
            } else if claim.devices.is_some() {
                let gone = leaving
                    .iter()
                    .map(|uid| json!({ "$patch": "delete", "uid": uid }));
                let status = match leaving.len() < claim.holders().len() {
                    true => json!({ "reservedFor": Vec::from_iter(gone) }),
                    false => json!({ "allocation": null, "reservedFor": null, "devices": null }),
                };
                let body = json!({ "status": status });
                writes.push(change(Verb::PatchStatus, (name, claim), uid, body));
            }
        }
        writes.into_iter().for_each(|write| self.send(write));
    }
}
