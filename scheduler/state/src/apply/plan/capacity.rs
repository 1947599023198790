//! Free room on nodes as a bundle sees it: what its evictions vacate is free for its starts, and each start takes room
//! from the next.
//!
//! Whether a node suits is checked here without [`berth_types::suitability`], on purpose: this is what the log means.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{
    GpuInfo, JobSpec, Layer, MILLI, NodeId, Resources, TaskPhase, TaskPlacement, Within,
};

use super::PlanFault;
use crate::command::Start;
use crate::teams::{Allocated, TeamRoom};
use crate::{Claim, Job, Node, State, held_milligpu, milligpu_of};

/// Amounts that become free and that are taken.
#[derive(Clone, Copy, Debug, Default)]
struct Change {
    freed: u64,
    taken: u64,
}

#[derive(Debug, Default)]
struct Changes {
    gpus: BTreeMap<u16, Change>,
    millicpu: Change,
    mem_bytes: Change,
    counted: BTreeMap<String, Change>,
    ports: BTreeSet<u16>,
}

pub(super) struct Room<'a> {
    state: &'a State,
    nodes: BTreeMap<NodeId, Changes>,
    /// What queues hold, in thousandths of GPUs.
    queues: BTreeMap<&'a str, Change>,
    teams: TeamRoom<'a>,
}

impl<'a> Room<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self {
            state,
            nodes: BTreeMap::new(),
            queues: BTreeMap::new(),
            teams: TeamRoom::new(state, state.time_ms),
        }
    }

    /// What a job held no longer counts against the limits of its queue and team.
    pub(super) fn free_queue(&mut self, job: &Job) {
        self.teams.change_charge(job, false);
        if let Some(queue) = self.state.queue_of(&job.spec) {
            self.queues.entry(queue).or_default().freed += held_milligpu(job);
        }
    }

    /// What is reserved for a pending job counts as free.
    pub(super) fn free_reservation(&mut self, job: &Job) {
        let Some(reservation) = self.state.reservations.get(&job.id) else {
            return;
        };
        self.teams.change_charge(job, false);
        if let Some(queue) = self.state.queue_of(&job.spec) {
            self.queues.entry(queue).or_default().freed += milligpu_of(&reservation.placements);
        }
        for placement in &reservation.placements {
            self.free(Claim::of(job, placement));
        }
    }

    /// Takes so many thousandths of GPUs from what the job's queue may have. Of what reservations keep the same holds as in
    /// [`take`](Self::take).
    pub(super) fn take_queue(
        &mut self,
        job: &Job,
        wanted: u64,
        kept: bool,
    ) -> Result<(), PlanFault> {
        let Some((name, queue)) =
            (self.state.queue_of(&job.spec)).and_then(|name| self.state.queues.get_key_value(name))
        else {
            return Ok(());
        };
        let reserved = if kept { 0 } else { queue.reserved_milligpu };
        let used = queue.used_milligpu.saturating_add(reserved);
        let change = self.queues.entry(name).or_default();
        match change.take(wanted, used, queue.rules.limit_milligpu) {
            true => Ok(()),
            false => Err(PlanFault::QueueLimit(Arc::clone(name))),
        }
    }

    /// Takes these placements from what the job's teams and QOS may have.
    pub(super) fn take_team(
        &mut self,
        job: &Job,
        placements: &[TaskPlacement],
    ) -> Result<(), PlanFault> {
        if let Some((code, ..)) = self
            .state
            .suspension(&job.spec)
            .filter(|_| job.attempt.is_none())
        {
            return Err(PlanFault::TeamLimit(job.id, code));
        }
        if self.state.teams.is_active() {
            let wanted = Allocated::placed(self.state, &job.spec, placements);
            if let Some(excess) = self.teams.excess(job, &wanted) {
                return Err(PlanFault::TeamLimit(job.id, excess.code()));
            }
            self.teams.change(&job.spec, wanted, true);
        }
        Ok(())
    }

    /// The job's teams and QOS may have one more task.
    pub(super) fn check_team_for_copy(
        &self,
        job: &Job,
        placement: &TaskPlacement,
    ) -> Result<(), PlanFault> {
        let mut wanted = Allocated::placed(self.state, &job.spec, [placement]);
        wanted.jobs = 0;
        let excess = self.teams.excess_of(&job.spec, &wanted);
        excess.map_or(Ok(()), |excess| {
            Err(PlanFault::TeamLimit(job.id, excess.code()))
        })
    }

    /// What a task or a reservation held counts as free.
    pub(super) fn free(&mut self, claim: Claim<'_>) {
        let changes = self.nodes.entry(claim.node).or_default();
        changes.millicpu.freed += u64::from(claim.millicpu);
        changes.mem_bytes.freed = changes.mem_bytes.freed.saturating_add(claim.mem_bytes);
        for (name, amount) in claim.counted.as_map() {
            let change = changes.counted.entry(name.clone()).or_default();
            change.freed = change.freed.saturating_add(*amount);
        }
        for share in claim.gpus {
            changes.gpus.entry(share.gpu).or_default().freed += u64::from(share.milligpu);
        }
    }

    /// The GPUs of a job that runs count as free for one that may start beside it.
    pub(super) fn share(
        &mut self,
        guest: &Job,
        host: Option<&Arc<Job>>,
        start: &Start,
    ) -> Result<(), PlanFault> {
        let host = host.filter(|host| self.state.may_start_beside(guest, host));
        let tasks = host
            .iter()
            .flat_map(|host| &host.attempt)
            .flat_map(|attempt| &attempt.tasks);
        if !tasks.map(|task| &task.placement).eq(&start.placements) {
            return Err(PlanFault::MayNotShare(guest.id));
        }
        for placement in &start.placements {
            self.free(Claim {
                millicpu: 0,
                mem_bytes: 0,
                counted: &NO_COUNTS,
                ..Claim::of(guest, placement)
            });
        }
        Ok(())
    }

    /// The node exists, takes work, and is of the kind that the task asks for.
    pub(super) fn check_node(&self, job: &Job, placement: &TaskPlacement) -> Result<(), PlanFault> {
        let node = self.node(placement.node)?;
        if !node.is_schedulable() {
            return Err(PlanFault::NodeUnavailable(node.id));
        }
        let Some(group) = job.spec.groups.get(usize::from(placement.group)) else {
            return Err(PlanFault::WrongRanks(job.id));
        };
        let has = |(key, value): (&String, &String)| node.spec.labels.get(key) == Some(value);
        if !group.node_labels.iter().all(has) {
            return Err(PlanFault::WrongLabels {
                job: job.id,
                rank: placement.rank,
                node: node.id,
            });
        }
        let is_it = |name: &String| name == node.name();
        let is_named = group.nodes.is_empty() || group.nodes.iter().any(is_it);
        let is_left_out = !is_named || group.exclude_nodes.iter().any(is_it);
        let is_other =
            group.layout.is_some() && group.constraints().mismatch(&*node.spec).is_some();
        if is_left_out || is_other || node.spec.admission.refusal(&group.needs).is_some() {
            let (job, node) = (job.id, node.id);
            return Err(PlanFault::WrongNode { job, node });
        }
        if !shares_match(&group.resources, placement) {
            let (job, rank) = (job.id, placement.rank);
            return Err(PlanFault::WrongShares { job, rank });
        }
        for share in &placement.gpus {
            let gpu = node.spec.gpus.get(usize::from(share.gpu));
            if !gpu.is_some_and(|gpu| suits(&group.resources, gpu)) {
                return Err(PlanFault::WrongGpu {
                    job: job.id,
                    node: node.id,
                    gpu: share.gpu,
                });
            }
            if node.is_blocked(share.gpu) {
                let (node, gpu) = (node.id, share.gpu);
                return Err(PlanFault::Quarantined { node, gpu });
            }
        }
        Ok(())
    }

    /// Takes what the task needs, if it is there: if neither tasks nor reservations have it, or, for a job whose place is
    /// kept, if no task has it. Its reservation was in line with all others when it was made, and what they keep may at
    /// present be held by tasks that have yet to leave, so counting both would count places twice.
    pub(super) fn take(
        &mut self,
        job: &Job,
        placement: &TaskPlacement,
        kept: bool,
    ) -> Result<(), PlanFault> {
        let node = Arc::clone(self.node(placement.node)?);
        let claim = Claim::of(job, placement);
        let changes = self.nodes.entry(node.id).or_default();
        for share in claim.gpus {
            let gpu = share.gpu;
            let known = node.gpus.get(usize::from(gpu)).copied().unwrap_or_default();
            let reserved = if kept { 0 } else { u64::from(known.reserved) };
            let used = u64::from(known.milligpu) + reserved;
            let change = changes.gpus.entry(gpu).or_default();
            if !change.take(u64::from(share.milligpu), used, u64::from(MILLI)) {
                let node = node.id;
                return Err(PlanFault::GpuBusy { node, gpu });
            }
        }
        let (reserved_millicpu, reserved_mem_bytes) = match kept {
            true => (node.reserved_millicpu, node.reserved_mem_bytes),
            false => (0, 0),
        };
        let used = u64::from(node.used_millicpu.saturating_sub(reserved_millicpu));
        let offered = u64::from(node.spec.millicpu);
        if !(changes.millicpu).take(u64::from(claim.millicpu), used, offered) {
            return Err(PlanFault::CpuShort(node.id));
        }
        let used = node.used_mem_bytes.saturating_sub(reserved_mem_bytes);
        let offered = node.spec.mem_bytes;
        if !changes.mem_bytes.take(claim.mem_bytes, used, offered) {
            return Err(PlanFault::MemShort(node.id));
        }
        for (name, amount) in claim.counted.as_map() {
            let reserved = if kept {
                node.reserved_counted.get(name)
            } else {
                0
            };
            let used = node.used_counted.get(name).saturating_sub(reserved);
            let change = changes.counted.entry(name.clone()).or_default();
            if !change.take(*amount, used, node.spec.counted.get(name)) {
                return Err(PlanFault::CountedShort(node.id));
            }
        }
        Ok(())
    }

    /// Leases the gang's port on rank 0's node. A single task may do without one (port 0).
    pub(super) fn take_port(&mut self, start: &Start) -> Result<(), PlanFault> {
        let port = start.master_port;
        if port == 0 && start.placements.len() == 1 {
            return Ok(());
        }
        let Some(first) = start.placements.first() else {
            return Err(PlanFault::WrongRanks(start.job));
        };
        let node = Arc::clone(self.node(first.node)?);
        let range_start = u32::from(node.spec.port_first);
        let range = range_start..range_start + u32::from(node.spec.port_count);
        let leased = node.is_port_leased(port);
        let changes = self.nodes.entry(node.id).or_default();
        if !range.contains(&u32::from(port)) || leased || !changes.ports.insert(port) {
            let node = node.id;
            return Err(PlanFault::PortBusy { node, port });
        }
        Ok(())
    }

    /// The tasks are as near each other as they must be.
    pub(super) fn check_nearness(&self, spec: &JobSpec, start: &Start) -> Result<(), PlanFault> {
        let Some(within) = spec.groups.iter().filter_map(|group| group.within).min() else {
            return Ok(());
        };
        let layer = match within {
            Within::Node => None,
            Within::Nvlink => Some(Layer::Nvlink),
            Within::Rack => Some(Layer::Rack),
            Within::Pod => Some(Layer::Pod),
            Within::Spine => Some(Layer::Spine),
        };
        let mut first: Option<&Node> = None;
        for placement in &start.placements {
            let node = self.node(placement.node)?;
            let first = *first.get_or_insert(node);
            let domain = |node: &'a Node| layer.and_then(|layer| node.spec.domain_path(layer));
            let is_near = domain(first).is_some() && domain(first) == domain(node);
            if first.id != node.id && !is_near {
                let (job, node) = (start.job, node.id);
                return Err(PlanFault::WrongNode { job, node });
            }
        }
        Ok(())
    }

    /// Each node has the ports that the job's tasks ask for, beside that of the gang.
    pub(super) fn check_ports(&self, spec: &JobSpec, start: &Start) -> Result<(), PlanFault> {
        let mut wanted: BTreeMap<NodeId, usize> = BTreeMap::new();
        for placement in &start.placements {
            let group = spec.groups.get(usize::from(placement.group));
            let ports = group.map_or(0, |group| group.leased_ports() as usize);
            if ports > 0 {
                *wanted.entry(placement.node).or_default() += ports;
            }
        }
        for (id, wanted) in wanted {
            let node = self.node(id)?;
            let taken = self.nodes.get(&id).map_or(0, |changes| changes.ports.len());
            let used = node.ports.len() + node.orphan_ports.len() + taken;
            if used + wanted > usize::from(node.spec.port_count) {
                return Err(PlanFault::PortsShort(id));
            }
        }
        Ok(())
    }

    fn node(&self, node: NodeId) -> Result<&'a Arc<Node>, PlanFault> {
        self.state
            .nodes
            .get(&node)
            .ok_or(PlanFault::NoSuchNode(node))
    }
}

impl Change {
    /// Takes `amount` if used - freed + taken + amount <= offered. Nothing always fits, even where reservations and what
    /// has yet to leave their places are more than the node offers.
    fn take(&mut self, amount: u64, used: u64, offered: u64) -> bool {
        if amount == 0 {
            return true;
        }
        let used = used
            .saturating_sub(self.freed)
            .saturating_add(self.taken)
            .saturating_add(amount);
        if used > offered {
            return false;
        }
        self.taken = self.taken.saturating_add(amount);
        true
    }
}

pub(super) fn is_ended(phase: TaskPhase) -> bool {
    matches!(phase, TaskPhase::Ended { .. })
}

/// Whole GPUs are taken whole; a fraction is a share of one GPU; in order of GPUs, none twice.
fn shares_match(resources: &Resources, placement: &TaskPlacement) -> bool {
    let shares = &placement.gpus;
    let ordered = shares.windows(2).all(|pair| pair[0].gpu < pair[1].gpu);
    let each = resources.milligpu.min(MILLI);
    let sized = shares.iter().all(|share| share.milligpu == each);
    let count = usize::try_from(resources.devices()).unwrap_or(usize::MAX);
    ordered
        && sized
        && shares.len() == count
        && placement.slice_milligpu == resources.slice_milligpu
}

/// The GPU is of an acceptable model and large enough.
fn suits(resources: &Resources, gpu: &GpuInfo) -> bool {
    let types = &resources.gpu_types;
    // Only the planner keeps jobs without types off MIG instances: earlier masters accepted such plans.
    let model = types.is_empty() || types.iter().any(|t| t.eq_ignore_ascii_case(&gpu.model));
    model && gpu.mem_bytes >= resources.gpu_mem_bytes
}

/// No node has more workers of a group than that allows.
pub(super) fn check_spread(spec: &JobSpec, start: &Start) -> Result<(), PlanFault> {
    let mut counts: BTreeMap<(u16, NodeId), u32> = BTreeMap::new();
    for placement in &start.placements {
        let group = spec.groups.get(usize::from(placement.group));
        let Some(most @ 1..) = group.map(|group| group.resources.per_node) else {
            continue;
        };
        let (job, node) = (start.job, placement.node);
        let count = counts.entry((placement.group, node)).or_default();
        *count += 1;
        if *count > most {
            return Err(PlanFault::WrongNode { job, node });
        }
    }
    Ok(())
}
