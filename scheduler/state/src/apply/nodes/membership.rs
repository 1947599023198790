//! Nodes come, change, are lost and return.
//!
//! Nothing is placed on a lost node, and the leader lets it register again only when nothing stale runs there. What it held of jobs is
//! given up at once or waited for, see `fencing`.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::units::counted;
use berth_types::{
    AttemptEnd, AttemptPhase, Drain, JobId, NodeId, NodeSpec, NodeState, TaskPlacement,
};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};
use crate::command::REQUESTS_SINCE;
use crate::reboot::{self, Stage};
use crate::{Claim, Job, Node, State};

/// Most nodes ever known; ids are never reused, so names that never return count too.
pub const MAX_NODES: usize = 100_000;
/// From this cluster version on, events name every GPU model of a node.
const MODELS_SINCE: u32 = 5;

impl Transition<'_> {
    fn offer_text(&self, spec: &NodeSpec) -> String {
        offer_text(spec, self.state.cluster_version >= MODELS_SINCE)
    }

    pub(in crate::apply) fn register_node(
        &mut self,
        spec: &Arc<NodeSpec>,
        incarnation: u64,
    ) -> Result<(), Rejection> {
        let faults = spec.faults();
        if !faults.is_empty() {
            return Err(Rejection::BadNode(faults));
        }
        match self.state.node_ids.get(&spec.name).copied() {
            Some(id) => {
                self.node_returned(id, spec, incarnation);
                Ok(())
            }
            None => self.new_node(spec, incarnation),
        }
    }

    fn new_node(&mut self, spec: &Arc<NodeSpec>, incarnation: u64) -> Result<(), Rejection> {
        if self.state.nodes.len() + self.state.removed_nodes.len() >= MAX_NODES {
            return Err(Rejection::TooManyNodes(MAX_NODES));
        }
        let id = NodeId(self.state.newest_node().saturating_add(1));
        let mut node = Node::new(id, Arc::clone(spec), incarnation, self.now());
        node.named = self.state.named.contains_key(&spec.name);
        self.state.nodes.insert(id, Arc::new(node));
        self.state.node_ids.insert(spec.name.clone(), id);
        self.note_node_users(spec);
        self.state.add_shape(spec);
        self.begin_service(id);
        self.touched.insert(id);
        let text = format!("joins: {}", self.offer_text(spec));
        self.node_event("node.registered", id, &text);
        self.resize_layouts();
        Ok(())
    }

    /// A known node speaks: after a restart of its agent, a new leader, a loss of contact, or because it changed. Costs
    /// next to nothing when nothing changed, because after a failover every node does so.
    fn node_returned(&mut self, id: NodeId, spec: &Arc<NodeSpec>, incarnation: u64) {
        let now = self.now();
        let Some(known) = self.state.nodes.get(&id) else {
            return;
        };
        let (was_lost, restarted) = (known.lost, known.incarnation != incarnation);
        let changed = known.offer() != spec;
        let (lost_ms, was_fenced) = (known.since_ms, known.fenced);
        if !was_lost && !restarted && !changed {
            return;
        }
        let jobs: Vec<JobId> = known.jobs.keys().copied().collect();
        self.touched.insert(id);
        if let Some(node) = self.state.node_mut(id) {
            node.incarnation = incarnation;
            node.fenced = false;
            if was_lost {
                node.lost = false;
                node.since_ms = now;
                node.reason = String::new();
            }
        }
        if was_lost {
            self.note_return(id, lost_ms, was_fenced, !restarted);
            self.begin_service(id);
            self.node_event(crate::NodeEvent::Returned.name(), id, "is back");
        } else if restarted && spec.admission.users != [berth_types::admission::ONLY_PODS] {
            self.note_breakdown(id);
            self.node_event(
                crate::NodeEvent::Restarted.name(),
                id,
                "was restarted: its tasks are gone",
            );
        }
        for job in jobs {
            // Pods do not end with a keeper.
            match restarted
                && self
                    .state
                    .job(job)
                    .is_none_or(|job| job.spec.pods.is_none())
            {
                true => self.lose_tasks(job, id),
                false => self.on_node_back(job, id),
            }
        }
        if changed {
            self.note_node_users(spec);
            self.change_offer(id, spec);
            self.fit_to_kubelet(id);
            self.resize_layouts();
        }
    }

    /// Attempts that hold what the node no longer has are stopped, at the node's expense.
    fn change_offer(&mut self, id: NodeId, spec: &Arc<NodeSpec>) {
        self.drop_reservations_on(id);
        let Some(old) = self.state.nodes.get(&id).map(|n| Arc::clone(&n.spec)) else {
            return;
        };
        self.state.remove_shape(&old);
        self.state.add_shape(spec);
        let Some(node) = self.state.node_mut(id) else {
            return;
        };
        node.spec = Arc::clone(spec);
        node.of_agent = None;
        node.trim_gpus();
        let follows = self.state.cluster_version >= REQUESTS_SINCE;
        self.move_health(id, |gpu| {
            let uuid = &old.gpus.get(usize::from(gpu))?.uuid;
            let mut now = (0u16..).zip(&spec.gpus);
            let moved = now.find(|(_, own)| follows && !uuid.is_empty() && own.uuid == *uuid);
            (same_device(&old, spec, gpu).then_some(gpu)).or(moved.map(|(index, _)| index))
        });
        let Some(node) = self.state.node_mut(id) else {
            return;
        };
        let jobs: Vec<JobId> = node.jobs.keys().copied().collect();
        let text = format!(
            "has changed its resources or settings: {}",
            self.offer_text(spec)
        );
        self.node_event("node.changed", id, &text);
        let (mut millicpu, mut mem_bytes) = (0u64, 0u64);
        let shrinks = spec.millicpu < old.millicpu || spec.mem_bytes < old.mem_bytes;
        for job in jobs {
            let is_hit = |place: &TaskPlacement| {
                let mut gpus = place.gpus.iter();
                place.node == id
                    && (shrinks || gpus.any(|share| !same_device(&old, spec, share.gpu)))
            };
            self.call_off_copies(job, "its node has less to offer now", is_hit);
            let known = self.state.jobs.get(&job);
            let Some(held) = known.and_then(|job| held_on(self.state, job, id)) else {
                continue;
            };
            let gone = held.gpus.iter().find(|gpu| !same_device(&old, spec, **gpu));
            let fits = millicpu.saturating_add(held.millicpu) <= u64::from(spec.millicpu)
                && mem_bytes.saturating_add(held.mem_bytes) <= spec.mem_bytes;
            let what = match gone {
                Some(gpu) => format!("GPU {gpu}"),
                None if !fits => "some of the CPUs or memory".to_owned(),
                None => {
                    millicpu = millicpu.saturating_add(held.millicpu);
                    mem_bytes = mem_bytes.saturating_add(held.mem_bytes);
                    continue;
                }
            };
            let reason = format!("node {} no longer has {what} that it used", spec.name);
            self.job_event("job.evicted", job, &format!("is evicted: {reason}"));
            self.stop(job, AttemptEnd::Evicted { reason });
        }
    }

    pub(in crate::apply) fn mark_node_lost(
        &mut self,
        id: NodeId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let now = self.now();
        let node = self.state.node_mut(id).ok_or(Rejection::NoSuchNode(id))?;
        if node.lost {
            return Ok(());
        }
        node.lost = true;
        node.fenced = false;
        node.since_ms = now;
        node.reason = short(reason);
        let jobs: Vec<JobId> = node.jobs.keys().copied().collect();
        // An operator may switch a drained node off as often as they like.
        let is_planned =
            node.drain_reason().is_some() && self.state.cluster_version >= REQUESTS_SINCE;
        self.touched.insert(id);
        let with = match jobs.len() {
            0 => String::new(),
            1 => ", with tasks of 1 job".to_owned(),
            n => format!(", with tasks of {n} jobs"),
        };
        let text = format!("is lost{with}: {}", short(reason));
        self.node_event("node.lost", id, &text);
        if !is_planned {
            self.note_loss(id);
        }
        self.end_service(id);
        self.drop_reservations_on(id);
        for job in jobs {
            self.on_lost_node(job, id);
        }
        Ok(())
    }

    pub(in crate::apply) fn set_drain(
        &mut self,
        id: NodeId,
        drain: Option<&Drain>,
    ) -> Result<(), Rejection> {
        let node = self.state.nodes.get(&id).ok_or(Rejection::NoSuchNode(id))?;
        let drain = drain.map(|d| Drain {
            reason: short(&d.reason),
            evict: d.evict,
        });
        let reboot = self.state.reboots.get(&id);
        match reboot.filter(|own| drain.is_none() && own.stage != Stage::Requested) {
            Some(_) if node.drain.as_ref().is_some_and(reboot::is_its_drain) => {
                self.end_reboot(id, "node.reboot_cancelled", "is no longer to reboot");
            }
            // The other reason is over, and the reboot is not.
            Some(own) => self.change_drain(id, Some(own.drain())),
            None => self.change_drain(id, drain),
        }
        Ok(())
    }

    pub(super) fn change_drain(&mut self, id: NodeId, drain: Option<Drain>) {
        let now = self.now();
        let Some(node) = self.state.node_mut(id).filter(|node| node.drain != drain) else {
            return;
        };
        let before = node.state();
        node.drain = drain.clone();
        if node.state() != before && before != NodeState::Lost {
            node.since_ms = now;
        }
        match drain {
            Some(drain) => {
                self.drop_reservations_on(id);
                let how = match drain.evict {
                    true => "and its jobs are moved away",
                    false => "and its jobs may finish",
                };
                let text = format!("takes no new work {how}: {}", drain.reason);
                self.node_event("node.drain", id, &text);
                if drain.evict {
                    let jobs = self.state.nodes.get(&id).map(|n| n.jobs.clone());
                    for job in jobs.unwrap_or_default().into_keys() {
                        self.call_off_copies(job, "its node drains", |p| p.node == id);
                    }
                }
            }
            None => self.node_event(crate::NodeEvent::Undrained.name(), id, "takes work again"),
        }
    }
}

/// What a job's attempt holds on a node, if it is not being stopped already.
struct Held {
    gpus: Vec<u16>,
    millicpu: u64,
    mem_bytes: u64,
}

fn held_on(state: &State, job: &Job, node: NodeId) -> Option<Held> {
    let attempt = job.attempt.as_ref()?;
    if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
        return None;
    }
    let mut held = Held {
        gpus: Vec::new(),
        millicpu: 0,
        mem_bytes: 0,
    };
    for task in state.tasks_on(job, node) {
        let claim = Claim::of(job, &task.placement);
        held.gpus.extend(claim.gpus.iter().map(|share| share.gpu));
        held.millicpu = held.millicpu.saturating_add(u64::from(claim.millicpu));
        held.mem_bytes = held.mem_bytes.saturating_add(claim.mem_bytes);
    }
    Some(held)
}

fn same_device(old: &NodeSpec, new: &NodeSpec, gpu: u16) -> bool {
    let uuid = |spec: &NodeSpec| spec.gpus.get(usize::from(gpu)).map(|g| g.uuid.clone());
    uuid(new).is_some() && uuid(old) == uuid(new)
}

fn offer_text(spec: &NodeSpec, names_models: bool) -> String {
    let mut models: BTreeMap<&str, usize> = BTreeMap::new();
    for gpu in &spec.gpus {
        *models.entry(&gpu.model).or_default() += 1;
    }
    let gpus = match spec.gpus.first() {
        None => "no GPU".to_owned(),
        Some(_) if models.len() > 1 && names_models => {
            let models: Vec<String> = models.iter().map(|(m, n)| format!("{n} {m}")).collect();
            format!("{} GPUs ({})", spec.gpus.len(), models.join(", "))
        }
        Some(first) => format!("{} {}", counted(spec.gpus.len(), "GPU"), first.model),
    };
    let cpus = counted(spec.millicpu / 1000, "CPU");
    let gib = spec.mem_bytes >> 30;
    let simulated = if spec.simulated_gpus && !spec.gpus.is_empty() {
        " (simulated)"
    } else {
        ""
    };
    format!("{gpus}{simulated}, {cpus}, {gib} GiB of memory")
}
