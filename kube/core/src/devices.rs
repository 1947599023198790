//! Node-local devices other than whole GPUs, such as a ComputeDomain's channel or a NIC. The masters do not know them, so the bridge
//! chooses them once a pod is placed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Bridge;
use crate::job::Seat;
use crate::read::Name;
use crate::read::cel::Scalar;
use crate::read::claim::{Claim, Request};
use crate::read::node::{Device, DeviceId};
use crate::read::pod::Pod;

/// The devices of one claim, each with the name of its request.
pub(crate) type Picks = Vec<(String, DeviceId)>;

/// Devices that were chosen for claims, and count as taken before a watch shows that. By node, and then by the pod's UID.
pub(crate) type Chosen = BTreeMap<String, BTreeMap<String, BTreeMap<Name, Picks>>>;

/// The devices of one node.
pub(crate) struct Stock<'b> {
    bridge: &'b Bridge,
    all: Vec<&'b Device>,
    taken: BTreeSet<&'b DeviceId>,
    agent_has_gpus: bool,
}

impl<'b> Stock<'b> {
    fn matching(&self, request: &Request) -> Vec<&'b Device> {
        let class = self.bridge.mirror.classes.get(&request.class);
        let Some(Ok(filters)) = class.map(|class| &class.filters) else {
            return Vec::new();
        };
        let matches = |device: &&Device| {
            filters
                .iter()
                .chain(&request.filters)
                .all(|filter| filter.selects(&device.facts))
        };
        self.all.iter().copied().filter(matches).collect()
    }

    /// True if the masters may give this device, or the GPU that it is part of, to a job.
    fn overlaps_gpu(&self, device: &Device) -> bool {
        device.id.driver == self.bridge.settings.driver
            && (self.agent_has_gpus || !device.is_vfio)
            && self
                .gpus()
                .any(|gpu| device.overlaps(gpu) || device.uuid.is_empty())
    }

    fn gpus(&self) -> impl Iterator<Item = &'b Device> {
        self.all.iter().copied().filter(|device| device.is_whole)
    }

    fn is_taken(&self, device: &Device) -> bool {
        self.taken.contains(&device.id)
            || device.is_vfio
                && self
                    .gpus()
                    .any(|gpu| device.overlaps(gpu) && self.taken.contains(&gpu.id))
    }

    /// The first alternative of a request for whole GPUs that holds whichever of them the masters choose.
    pub(crate) fn gpu_alternative<'r>(
        &self,
        request: &'r Request,
    ) -> Result<&'r Request, &'static str> {
        let selects = |request: &Request, gpu: &Device| {
            request
                .filters
                .iter()
                .all(|filter| filter.selects(&gpu.facts))
        };
        match request
            .alternatives()
            .find(|request| self.gpus().all(|gpu| selects(request, gpu)))
        {
            Some(request) => Ok(request),
            None if request
                .alternatives()
                .any(|request| self.gpus().any(|gpu| selects(request, gpu))) =>
            {
                Err(
                    "a claim's selector must match every GPU of a node, and does not: drop it, or select by what they have in common",
                )
            }
            None => Err(
                "no GPU matches a claim's selector: drop it, or correct it by `kubectl get resourceslices -o yaml`",
            ),
        }
    }

    fn shortage(&self, request: &Request, matching: &[&Device]) -> String {
        let class = &request.class;
        if matching.is_empty() {
            format!(
                "no node-local device of the class {class} matches the request {}",
                request.name
            )
        } else if matching
            .iter()
            .all(|device| device.is_vfio && self.overlaps_gpu(device))
        {
            format!(
                "VFIO would take a GPU away from its Berth agent: use a node whose agent is configured without `gpus`, or request the class {}",
                self.bridge.settings.device_class
            )
        } else if matching.iter().all(|device| self.overlaps_gpu(device)) {
            format!(
                "its devices of the class {class} overlap whole GPUs, which Berth allocates only by the class {}: request that class",
                self.bridge.settings.device_class
            )
        } else if matching
            .iter()
            .all(|device| device.is_withheld || device.is_divisible)
        {
            format!(
                "its devices of the class {class} are tainted, partitionable, shared or have binding conditions, and Berth allocates none of those"
            )
        } else {
            format!("not enough free devices of the class {class}")
        }
    }

    /// Picks for one value of the claim's shared attribute.
    fn pick(
        &self,
        wants: &[(&Request, Vec<&'b Device>)],
        shared: Option<&Scalar>,
    ) -> Result<Vec<(String, &'b DeviceId)>, String> {
        let mut picks: Vec<(String, &DeviceId)> = Vec::new();
        for (request, matching) in wants {
            let free = matching.iter().filter(|device| {
                let is_taken =
                    self.is_taken(device) || picks.iter().any(|pick| *pick.1 == device.id);
                !(is_taken
                    || device.is_withheld
                    || device.is_divisible
                    || self.overlaps_gpu(device))
                    && (request.shared_attribute.as_ref())
                        .is_none_or(|path| shared.is_some() && device.facts.get(path) == shared)
            });
            let count = request
                .count
                .map_or(matching.len().max(1), |count| count as usize);
            let found = Vec::from_iter(free.take(count));
            if found.len() < count {
                return Err(self.shortage(request, matching));
            }
            picks.extend(
                found
                    .into_iter()
                    .map(|device| (request.name.clone(), &device.id)),
            );
        }
        Ok(picks)
    }

    /// Takes the devices for one claim.
    pub(crate) fn take(&mut self, requests: &[Request]) -> Result<Picks, String> {
        self.take_first(
            &[],
            &Vec::from_iter(requests.iter().filter(|request| !request.is_gpu)),
        )
    }

    /// Tries the alternatives of the `open` requests in order. An error is that of the last.
    fn take_first(&mut self, settled: &[&Request], open: &[&Request]) -> Result<Picks, String> {
        let [next, rest @ ..] = open else {
            return self.take_exactly(settled);
        };
        let mut result = Err(String::new());
        for alternative in next.alternatives() {
            result = result.or_else(|_| self.take_first(&[settled, &[alternative]].concat(), rest));
        }
        result
    }

    /// The request with the fewest candidates chooses first.
    fn take_exactly(&mut self, requests: &[&Request]) -> Result<Picks, String> {
        let mut wants = Vec::from_iter(
            requests
                .iter()
                .map(|request| (*request, self.matching(request))),
        );
        wants.sort_by_key(|(_, matching)| matching.len());
        let path = requests
            .iter()
            .find_map(|request| request.shared_attribute.as_ref());
        let values =
            BTreeSet::from_iter(self.all.iter().filter_map(|device| device.facts.get(path?)));
        let agreed = values
            .into_iter()
            .find_map(|value| self.pick(&wants, Some(value)).ok());
        let picks = agreed.map_or_else(|| self.pick(&wants, None), Ok)?;
        self.taken.extend(picks.iter().map(|pick| pick.1));
        Ok(picks
            .into_iter()
            .map(|(request, id)| (request, id.clone()))
            .collect())
    }

    /// Takes the devices for all claims of a pod, or says why it cannot.
    pub(crate) fn lacks<'c>(
        &mut self,
        mut claims: impl Iterator<Item = &'c Arc<[Request]>> + Clone,
    ) -> Option<String> {
        let mut of_gpus = claims
            .clone()
            .flat_map(|requests| requests.iter())
            .filter(|request| request.is_gpu);
        if let Some(why) = of_gpus.find_map(|request| self.gpu_alternative(request).err()) {
            return Some(why.into());
        }
        claims.find_map(|requests| self.take(requests).err())
    }
}

impl Bridge {
    /// A node's devices. Those of pods that Berth has placed count as free, unless `is_current`.
    pub(crate) fn stock(&self, node: &String, is_current: bool) -> Stock<'_> {
        let all = self.published(node);
        let held = all.iter().filter(|device| match is_current {
            true => self.mirror.allocated.of(&device.id).next().is_some(),
            false => self.is_claimed_by_others(device),
        });
        let pods = self
            .chosen
            .get(node)
            .filter(|_| is_current)
            .into_iter()
            .flat_map(BTreeMap::values);
        let chosen = pods
            .flat_map(BTreeMap::values)
            .flatten()
            .map(|pick| &pick.1);
        let taken = held.map(|device| &device.id).chain(chosen).collect();
        Stock {
            bridge: self,
            all,
            taken,
            agent_has_gpus: self
                .agents
                .get(node)
                .is_none_or(|agent| !agent.gpus.is_empty()),
        }
    }

    /// What a claim is to get on a node besides GPUs.
    pub(crate) fn picks(
        &self,
        pod: &Pod,
        node: &String,
        name: &Name,
        requests: &[Request],
    ) -> Result<Picks, String> {
        match self
            .chosen
            .get(node)
            .and_then(|pods| pods.values().find_map(|claims| claims.get(name)))
        {
            Some(picks) => Ok(picks.clone()),
            None if requests.iter().all(|request| request.is_gpu) => Ok(Vec::new()),
            None => match self.place_of(&pod.uid) {
                Some((job, task)) if !task.pod.is_late => {
                    self.unreserved_stock(node, Some(job.id)).take(requests)
                }
                _ => self.stock(node, true).take(requests),
            },
        }
    }

    /// True if a bound pod has the claim.
    fn is_in_use(&self, claim: &Claim) -> bool {
        claim
            .users
            .iter()
            .filter_map(|uid| self.mirror.pods.get(uid))
            .any(|user| !user.node.is_empty())
    }

    fn choose_for(&mut self, pod: &Pod, node: &String) -> Result<(), String> {
        for name in pod.claim_names() {
            let claim = self.mirror.claims.get(&name);
            let Some(claim) = claim.filter(|claim| {
                !self.is_in_use(claim)
                    && claim
                        .supported_requests()
                        .iter()
                        .any(|request| !request.is_gpu)
            }) else {
                continue;
            };
            let picks = match claim.devices {
                Some(_) => Vec::new(),
                None => self.picks(pod, node, &name, claim.supported_requests())?,
            };
            // Another scheduler may have allocated the same device at the same time.
            let here = self.published(node);
            let mut devices = claim
                .devices
                .iter()
                .flatten()
                .chain(picks.iter().map(|pick| &pick.1));
            let is_lost = |id: &&DeviceId| {
                self.mirror.allocated.of(id).any(|other| *other != name)
                    || here.iter().all(|device| device.id != **id)
            };
            if let Some(id) = devices.find(is_lost) {
                return Err(format!(
                    "the device {} of {} is no longer available",
                    id.name, id.driver
                ));
            }
            if !picks.is_empty() {
                let pods = self.chosen.entry(node.clone()).or_default();
                pods.entry(pod.uid.clone()).or_default().insert(name, picks);
            }
        }
        Ok(())
    }

    /// Chooses the devices of placed pods. It tries all nodes, so that the next attempt avoids all that lack some.
    pub(crate) fn choose_devices(&mut self, seats: &[Seat]) -> Result<(), String> {
        let (mut result, mut served) = (Ok(()), BTreeSet::new());
        for (task, pod) in seats.iter().filter(|(_, pod)| !pod.wish.claims.is_empty()) {
            self.leave_room_for_sharers(pod, task)?;
            match self.choose_for(pod, &task.node) {
                Ok(()) => _ = served.insert(&task.node),
                Err(why) => {
                    self.crowd(task, served.contains(&task.node));
                    result = Err(format!("node {}: {why}", task.node));
                }
            }
        }
        result
    }
}
