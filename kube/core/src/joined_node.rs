//! A node as Kubernetes and Berth see it together: which pods suit it, and what the masters are told of it.

use std::collections::BTreeSet;

use berth_types::node::MAX_GPUS;
use berth_types::pods::{ForeignUse, Kubelet, MAX_SELECTORS, PodNode};

use crate::Bridge;
use crate::pod_request::{Gpus, Selector};
use crate::read::amounts::{Clash, Load};
use crate::read::node::{Device, Node};
use crate::read::pod::Pod;
use crate::steer::Room;

const SHUNNED: &str = "it has a pod that podAntiAffinity rules out";

pub(crate) struct Site<'b> {
    bridge: &'b Bridge,
    pub(crate) node: &'b Node,
    agent: &'b PodNode,
    /// A device plugin hands out its GPUs.
    pub(crate) has_plugin: bool,
    /// It offers [replicas](crate::replicas) under the name of whole GPUs.
    is_replicated: bool,
    /// Of the pods that Berth has not placed.
    others: Load,
    /// The part of that which system pods have.
    system: Load,
    /// MIG devices, and GPUs as virtual machines get them.
    parts: Vec<&'b Device>,
    /// By the index of the GPU.
    pub(crate) devices: Vec<Option<&'b Device>>,
}

impl Bridge {
    /// `None` unless both have the node.
    pub(crate) fn site(&self, name: &String) -> Option<Site<'_>> {
        let (node, agent) = (self.mirror.nodes.get(name)?, self.agents.get(name)?);
        let (mut others, mut has_plugin) = (
            Load::default(),
            node.plugin_gpus > 0 || node.has_renamed_replicas,
        );
        let (is_replicated, mut system) = (self.replicated.contains(name), Load::default());
        for pod in self.bound_to(name) {
            let amounts = &pod.load.amounts;
            // Pods keep their GPUs while the plugin is away.
            has_plugin |= !pod.is_mapped && amounts.sum(&self.settings.gpu_resources) > 0;
            has_plugin = has_plugin || self.settings.has_renamed_replicas(amounts);
            let Some((_, task)) = self
                .place_of(&pod.uid)
                .filter(|(_, task)| task.node == *name)
            else {
                others.add(&pod.load);
                if pod.is_system {
                    system.add(&pod.load);
                }
                continue;
            };
            // What it was resized by, and its replicas if the plugin has gone back to whole GPUs.
            let gpus = self
                .settings
                .gpu_resources
                .iter()
                .filter(|_| task.gpus.is_empty() && !is_replicated);
            let booked = [("cpu", task.millicpu.into()), ("memory", task.mem_bytes)];
            for (what, booked) in gpus.map(|name| (name.as_str(), 0)).chain(booked) {
                if let Some(more @ 1..) = amounts.of(what).checked_sub(booked) {
                    let sum = others.amounts.of(what).saturating_add(more);
                    others.amounts.0.insert(what.into(), sum);
                }
            }
        }
        let mut parts = self.published(name);
        let devices = Self::devices_of(agent, &parts);
        parts.retain(|device| !device.is_whole && device.id.driver == self.settings.driver);
        Some(Site {
            bridge: self,
            node,
            agent,
            has_plugin,
            is_replicated,
            others,
            system,
            parts,
            devices,
        })
    }

    fn bound_to(&self, node: &String) -> impl Iterator<Item = &Pod> {
        self.mirror
            .bound
            .of(node)
            .filter_map(|uid| Some(&**self.mirror.pods.get(uid)?))
    }

    /// A node's devices, from the newest generation of each pool.
    pub(crate) fn published(&self, node: &String) -> Vec<&Device> {
        let slices = || {
            self.mirror
                .slices_of
                .of(node)
                .filter_map(|name| Some(&self.mirror.slices.get(name)?.1))
        };
        let is_newest = |device: &Device| {
            slices().filter_map(|devices| devices.first()).all(|other| {
                other.generation <= device.generation
                    || (&other.id.driver, &other.id.pool) != (&device.id.driver, &device.id.pool)
            })
        };
        slices()
            .filter(|devices| devices.first().is_some_and(is_newest))
            .flatten()
            .collect()
    }

    pub(crate) fn is_claimed_by_others(&self, device: &Device) -> bool {
        let mut claims = self
            .mirror
            .allocated
            .of(&device.id)
            .filter_map(|name| self.mirror.claims.get(name));
        claims.any(|claim| {
            claim.holders().iter().all(|uid| {
                self.place_of(uid).is_none()
                    || self
                        .mirror
                        .pods
                        .get(uid)
                        .is_some_and(|pod| self.is_overdue(pod))
            })
        })
    }

    /// The DRA devices of a node's GPUs, by index.
    pub(crate) fn gpu_devices(&self, node: &String) -> Vec<Option<&Device>> {
        self.agents
            .get(node)
            .map(|agent| Self::devices_of(agent, &self.published(node)))
            .unwrap_or_default()
    }

    fn devices_of<'b>(agent: &PodNode, published: &[&'b Device]) -> Vec<Option<&'b Device>> {
        let mut newest = Vec::from_iter(published.iter().copied().filter(|device| device.is_whole));
        newest.sort_by_key(|gpu| (gpu.id.name.len(), &gpu.id.name));
        // With one missing, the order would say nothing.
        if agent.declares_gpus && newest.len() == agent.gpus.len() {
            return newest.into_iter().map(Some).collect();
        }
        let with_uuid = |uuid: &str| {
            newest
                .iter()
                .find(|own| !uuid.is_empty() && own.uuid.eq_ignore_ascii_case(uuid))
                .copied()
        };
        agent.gpus.iter().map(|gpu| with_uuid(&gpu.uuid)).collect()
    }

    pub(crate) fn review_node(&mut self, name: &String) {
        let mut crowded = self.crowded.remove(name).unwrap_or_default();
        if let Some(site) = self.site(name).filter(|_| !crowded.is_empty()) {
            let lacks = |id: &u64| site.lacks_now(&self.selectors.get(id)?.0);
            crowded.retain(|id, until_ms| self.now_ms < *until_ms || lacks(id).is_some());
            self.crowded.insert(name.clone(), crowded);
        }
        let Some(agent) = self.agents.get(name) else {
            return;
        };
        let kubelet = self.site(name).map(|site| site.kubelet());
        let recorded = agent
            .kubelet
            .as_ref()
            .filter(|own| own.cluster == self.settings.cluster);
        if kubelet.as_ref() != recorded {
            self.report.kubelets.push((name.clone(), kubelet));
        }
        // Elsewhere a pod without a task may be one that restored masters have never heard of.
        if agent.is_lost
            && self
                .mirror
                .nodes
                .get(name)
                .is_some_and(|node| !node.is_ready)
        {
            let uids = self
                .mirror
                .bound
                .of(name)
                .filter(|uid| self.place_of(uid).is_none());
            let orphans = uids
                .filter_map(|uid| self.mirror.pods.get(uid))
                .filter(|pod| pod.member.is_some() && pod.bound_for.is_some());
            for pod in Vec::from_iter(orphans.cloned()) {
                self.evict(&pod, "its node is lost, and was given up", true);
            }
        }
    }
}

impl Site<'_> {
    /// Of some of the pods that are there or on their way.
    pub(crate) fn load(&self, counts: impl Fn(&Pod) -> bool) -> Load {
        let (mirror, name, mut load) = (&self.bridge.mirror, &self.node.name, Load::default());
        let uids = BTreeSet::from_iter(mirror.bound.of(name).chain(self.bridge.seated.of(name)));
        let pods = uids.into_iter().filter_map(|uid| mirror.pods.get(uid));
        pods.filter(|pod| pod.end.is_none() && counts(pod))
            .for_each(|pod| load.add(&pod.load));
        load
    }

    fn left(&self, name: &str, beside: &Load) -> u64 {
        self.node
            .allocatable
            .of(name)
            .saturating_sub(beside.amounts.of(name))
    }

    /// Why this cannot run beside that.
    pub(crate) fn lacks(&self, wanted: &Load, beside: &Load) -> Option<String> {
        match wanted.clash(beside) {
            Some(Clash::Port(port)) => return Some(format!("host port {port} is taken")),
            Some(Clash::AntiAffinity) => {
                return Some(SHUNNED.into());
            }
            None => {}
        }
        let counts = |name| self.has_plugin || !self.bridge.settings.gpu_resources.contains(name);
        let mut amounts = wanted.amounts.0.iter();
        let (name, _) =
            amounts.find(|(name, amount)| counts(*name) && **amount > self.left(name, beside))?;
        Some(format!("not enough of the resource {name}"))
    }

    /// How many such pods its extended resources hold beside this load.
    pub(crate) fn holds_beside(&self, selector: &Selector, beside: &Load) -> u64 {
        let amounts = selector.load.amounts.0.iter();
        amounts
            .map(|(name, amount)| self.left(name, beside) / amount)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// How many such pods it holds, CPUs, memory and GPUs apart.
    pub(crate) fn holds(&self, selector: &Selector) -> u64 {
        let most = self.holds_beside(selector, &self.others);
        if selector
            .devices
            .iter()
            .flat_map(|requests| requests.iter())
            .all(|request| request.is_gpu)
        {
            return most;
        }
        let mut stock = self.bridge.stock(&self.node.name, false);
        if stock.lacks(selector.shared.values()).is_some() {
            return 0;
        }
        (0..most)
            .take_while(|_| stock.lacks(selector.devices.iter()).is_none())
            .count() as u64
    }

    /// What is free now, what would be without Berth's jobs, and what without other schedulers' pods too.
    /// The CPUs and memory of plain jobs are not known here.
    pub(crate) fn room(&self) -> [Room; 3] {
        let taken = self.taken_gpus();
        let usable = (0..)
            .zip(&self.agent.gpus)
            .filter(|(index, gpu)| !gpu.is_out && !taken.contains(index));
        let free = usable.clone().filter(|(_, gpu)| !gpu.is_used).count();
        let (usable, foreign) = (usable.count(), self.foreign_gpus(&taken).len());
        [
            (free, &self.load(|_| true)),
            (usable, &self.others),
            (usable + foreign, &self.system),
        ]
        .map(|(gpus, load)| {
            [
                gpus as u64,
                self.left("cpu", load),
                self.left("memory", load),
            ]
        })
    }

    fn lacks_devices(&self, selector: &Selector, is_current: bool) -> Option<String> {
        let claims = selector.shared.values().chain(&selector.devices);
        claims.clone().next()?;
        match is_current {
            true => self
                .bridge
                .unreserved_stock(&self.node.name, None)
                .lacks(claims),
            false => self.bridge.stock(&self.node.name, false).lacks(claims),
        }
    }

    /// Why such a pod does not fit beside the node's pods and kept placements.
    fn lacks_now(&self, selector: &Selector) -> Option<String> {
        let mut load = self.load(|_| true);
        load.add(&self.bridge.reserved_load(&self.node.name, None));
        self.lacks(&selector.load, &load)
            .or_else(|| self.lacks_devices(selector, true))
    }

    /// Why it will not do, whichever of Berth's pods leave.
    pub(crate) fn mismatch(&self, selector: &Selector) -> Option<String> {
        (selector.rules.mismatch(self.node))
            .or_else(|| {
                self.bridge
                    .rejection(&self.node.name)
                    .map(|_| "its kubelet has failed to start a pod lately".into())
            })
            .or_else(|| {
                let (name, _) = selector
                    .joined
                    .iter()
                    .find(|(_, reach)| !reach.allow(self.node))?;
                Some(format!(
                    "the ResourceClaim {name} is in use on another node (a ResourceClaimTemplate gives each pod its own)"
                ))
            })
            .or_else(|| {
                selector
                    .rejected_by
                    .contains(&self.node.name)
                    .then(|| "its kubelet has rejected a similar pod lately".into())
            })
            .or_else(|| self.lacks(&selector.load, &self.others))
            .or_else(|| self.lacks_gpus(&selector.gpus))
            .or_else(|| self.lacks_devices(selector, false))
            .or_else(|| (self.bridge.mirror.volumes).lacks(&selector.wants, self.node))
    }

    /// Why it does not match a selector now.
    pub(crate) fn refusal(&self, id: u64, selector: &Selector) -> Option<String> {
        self.refusal_here(id, selector).or_else(|| {
            if let Some(route) = self.bridge.routes.get(&id) {
                let why = "not among the nodes chosen for the gang's topology";
                return (!route.nodes.contains_key(&self.node.name)).then(|| why.into());
            }
            let (what, key) = self.bridge.views.get(&id)?.breach(selector, self.node)?;
            Some(format!("{what}{key}"))
        })
    }

    /// Why it will not do for now, whatever runs on other nodes.
    pub(crate) fn refusal_here(&self, id: u64, selector: &Selector) -> Option<String> {
        // Ports and amounts are left to an attempt, since those who hold them may be evicted for GPUs.
        let shunned = || {
            selector.load.shuns.first()?;
            let is_near = selector.load.shuns_any(&self.load(|_| true));
            is_near.then(|| SHUNNED.into())
        };
        self.mismatch(selector).or_else(shunned).or_else(|| {
            self.bridge.crowded.get(&self.node.name)?.get(&id)?;
            self.lacks_now(selector).or(Some(
                "no room for a gang or the users of a claim a moment ago".into(),
            ))
        })
    }

    fn lacks_gpus(&self, gpus: &Gpus) -> Option<String> {
        let (class, own) = (
            self.bridge
                .mirror
                .classes
                .get(&self.bridge.settings.device_class),
            &self.agent.gpus,
        );
        let has_devices = self.devices.iter().any(Option::is_some);
        Some(match (gpus, self.has_plugin) {
            (Gpus::None, _) => return None,
            (Gpus::Replicas { is_renamed: true }, _) if own.is_empty() => return None,
            _ if own.is_empty() => "its agent has no GPUs".into(),
            (Gpus::Claimed, true) => "a device plugin has its GPUs, so no claim can".into(),
            (Gpus::Counted(name, _), true) if self.node.allocatable.of(name) == 0 => {
                format!("no {name}")
            }
            (Gpus::Replicas { is_renamed: false }, _) if !self.is_replicated => {
                "it has no time-sliced or MPS replicas".into()
            }
            (Gpus::Counted(..), _) if self.is_replicated => {
                "it has time-sliced or MPS replicas, which a pod gets if its nodeSelector allows no node with whole GPUs".into()
            }
            (Gpus::Counted(..), _) if self.node.plugin_gpus > own.len() as u64 => {
                "its device plugin counts more GPUs than its agent".into()
            }
            (_, true) if own.iter().any(|gpu| gpu.is_out) => {
                "a GPU is out of service, and the device plugin might pick it".into()
            }
            (_, true) if self.agent.has_plain_jobs => {
                "a plain job has a GPU, and the device plugin might pick it".into()
            }
            (_, false) if !has_devices => {
                "neither a device plugin nor the DRA driver offers its agent's GPUs".into()
            }
            (Gpus::Counted(name, _), false) if class.is_none_or(|own| own.resource != *name) => {
                format!(
                    "its GPUs need a claim, since the DeviceClass has no extendedResourceName {name}"
                )
            }
            (Gpus::Counted(_, false), false) => {
                "under DRA an init container needs as many GPUs as one of the others".into()
            }
            _ => return None,
        })
    }

    /// True if DRA cannot give this GPU to one of Berth's pods.
    pub(crate) fn is_taken(&self, gpu: u16) -> bool {
        let device = self.devices.get(usize::from(gpu)).copied().flatten();
        device.is_none_or(|own| {
            let mut parts = self.parts.iter().filter(|part| part.overlaps(own));
            let mut claims = self.bridge.mirror.allocated.of(&own.id);
            own.is_withheld
                || claims.any(|name| self.bridge.lender_at(name, &self.node.name, gpu).is_none())
                || self.bridge.is_claimed_by_others(own)
                || parts.any(|part| self.is_allocated(part))
        })
    }

    fn is_allocated(&self, device: &Device) -> bool {
        self.bridge.mirror.allocated.of(&device.id).next().is_some()
    }

    /// All indices that the node's GPUs can have, if a pod that does not stop holds one that the agent has lost. That GPU may come back
    /// under any of them.
    fn unsafe_gpus(&self) -> Option<Vec<u16>> {
        let (bridge, name) = (self.bridge, &self.node.name);
        let overdue = bridge
            .bound_to(name)
            .filter(|pod| pod.member.is_some() && bridge.is_overdue(pod));
        let claims = overdue
            .flat_map(|pod| bridge.mirror.held.of(&pod.uid))
            .filter_map(|name| bridge.mirror.claims.get(name));
        let mut held = claims.flat_map(|claim| claim.devices.iter().flatten());
        let whole = || {
            bridge
                .published(name)
                .into_iter()
                .filter(|device| device.is_whole)
        };
        held.any(|id| {
            whole().any(|device| device.id == *id)
                && self.devices.iter().flatten().all(|device| device.id != *id)
        })
        .then(|| (0..whole().count().min(MAX_GPUS) as u16).collect())
    }

    fn taken_gpus(&self) -> Vec<u16> {
        if let Some(all) = self.unsafe_gpus() {
            return all;
        }
        let mut gpus = Vec::from_iter(0..self.agent.gpus.len() as u16);
        if self.is_replicated {
            return gpus;
        }
        let before = self
            .agent
            .kubelet
            .as_ref()
            .map_or(&[][..], |own| &own.taken_gpus);
        if self.has_plugin {
            let names = self.bridge.settings.gpu_resources.iter();
            let left = names
                .map(|name| self.left(name, &self.others))
                .fold(0, u64::saturating_add);
            gpus.sort_by_key(|gpu| {
                (
                    self.agent.gpus[usize::from(*gpu)].is_used,
                    !before.contains(gpu),
                )
            });
            gpus.truncate(gpus.len().saturating_sub(left as usize));
            gpus.sort_unstable();
        } else {
            // Without a driver they are all for plain jobs.
            let has_devices = self.devices.iter().any(Option::is_some);
            let is_split = |gpu: u16| {
                self.parts.iter().any(|part| {
                    // The driver stops publishing a GPU that it has passed through.
                    part.is_vfio && self.is_allocated(part)
                        || part
                            .uuid
                            .eq_ignore_ascii_case(&self.agent.gpus[usize::from(gpu)].uuid)
                })
            };
            gpus.retain(|gpu| (has_devices || is_split(*gpu)) && self.is_taken(*gpu));
        }
        gpus
    }

    /// Those of the taken GPUs that Kubernetes has given to other pods, and does not withhold.
    fn foreign_gpus(&self, taken: &[u16]) -> Vec<u16> {
        if taken.is_empty() || self.is_replicated || self.unsafe_gpus().is_some() {
            return Vec::new();
        }
        let taken = taken.iter().copied();
        if self.has_plugin {
            let offered = self
                .node
                .allocatable
                .sum(&self.bridge.settings.gpu_resources);
            return taken
                .skip(self.agent.gpus.len().saturating_sub(offered as usize))
                .collect();
        }
        let device = |gpu: u16| self.devices.get(usize::from(gpu)).copied().flatten();
        taken
            .filter(|gpu| device(*gpu).is_some_and(|device| !device.is_withheld))
            .collect()
    }

    fn foreign_use(&self, taken: &[u16]) -> ForeignUse {
        if !self.bridge.has_release_0_5() {
            return ForeignUse::default();
        }
        let used = |name| self.left(name, &self.system) - self.left(name, &self.others);
        ForeignUse {
            gpus: self.foreign_gpus(taken),
            millicpu: used("cpu").try_into().unwrap_or(u32::MAX),
            mem_bytes: used("memory"),
        }
    }

    /// The selectors that it matches, as the masters know them.
    fn matched(&self) -> Vec<u64> {
        let mut matched = Vec::new();
        for (id, (selector, _)) in &self.bridge.selectors {
            if self.refusal(*id, selector).is_none() {
                match self
                    .bridge
                    .routes
                    .get(id)
                    .and_then(|route| route.nodes.get(&self.node.name))
                {
                    Some(subgroups) => matched.extend(subgroups),
                    None => matched.push(*id),
                }
            }
        }
        matched.sort_unstable();
        matched.truncate(MAX_SELECTORS);
        matched
    }

    fn kubelet(&self) -> Kubelet {
        // A node that has not told what it has yet takes no pods, and plain jobs as before.
        let left = |name| {
            if self.node.allocatable.0.is_empty() {
                u64::MAX
            } else {
                self.left(name, &self.others)
            }
        };
        let is_known = self.bridge.knows_workloads;
        let taken_gpus = self.taken_gpus();
        Kubelet {
            is_cordoned: is_known && self.node.is_cordoned,
            rejection: self
                .bridge
                .rejection(&self.node.name)
                .filter(|_| is_known)
                .unwrap_or_default()
                .into(),
            topology: if is_known {
                self.node.topology.clone()
            } else {
                Default::default()
            },
            cluster: self.bridge.settings.cluster.clone(),
            millicpu: left("cpu").try_into().unwrap_or(u32::MAX),
            mem_bytes: left("memory"),
            picks_gpus: self.has_plugin,
            foreign: self.foreign_use(&taken_gpus),
            taken_gpus,
            selectors: self.matched(),
        }
    }
}
