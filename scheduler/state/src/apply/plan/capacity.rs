//! Checks a plan bundle's placements against nodes and limits. It tracks free capacity along the way: evictions free
//! resources, and each start takes some.
//!
//! Node suitability is deliberately checked here rather than by [`berth_types::suitability`]: a change to these rules
//! would change how existing logs replay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::custom_resources::NO_COUNTS;
use berth_types::{
    GpuInfo, JobSpec, MILLI, NodeId, TaskPlacement, TopologyLayer, TopologyScope, WorkerResources,
};

use super::PlanError;
use crate::command::JobStart;
use crate::teams::{ResourceTotals, TeamCapacity};
use crate::{Job, Node, ResourceClaim, State, allocated_milligpu, milligpu_of};

/// Where a start takes its resources from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CapacitySource {
    /// The resources that neither tasks nor nominations hold.
    Free,
    /// The job's own nomination, against which only tasks count. It was consistent with all others when it was made,
    /// and their resources may still be held by stopping tasks, so counting both would count those resources twice.
    Nomination,
}

/// The amounts of one resource that the bundle has freed and taken so far.
#[derive(Clone, Copy, Debug, Default)]
struct ResourceDelta {
    freed: u64,
    taken: u64,
}

#[derive(Debug, Default)]
struct NodeDelta {
    gpus: BTreeMap<u16, ResourceDelta>,
    millicpu: ResourceDelta,
    mem_bytes: ResourceDelta,
    /// Scratch space, bandwidth and custom resources, by name.
    counted: BTreeMap<String, ResourceDelta>,
    ports: BTreeSet<u16>,
}

/// The state's capacity, adjusted by the part of a bundle that has been checked so far.
pub(super) struct BundleCapacity<'a> {
    state: &'a State,
    nodes: BTreeMap<NodeId, NodeDelta>,
    /// Changes to each queue's allocation, in thousandths of GPUs.
    queues: BTreeMap<&'a str, ResourceDelta>,
    teams: TeamCapacity<'a>,
}

impl<'a> BundleCapacity<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self {
            state,
            nodes: BTreeMap::new(),
            queues: BTreeMap::new(),
            teams: TeamCapacity::new(state, state.time_ms),
        }
    }

    /// Stops counting a job's allocation against the limits of its queue and team.
    pub(super) fn free_queue(&mut self, job: &Job) {
        self.teams.adjust_charge(job, false);
        if let Some(queue) = self.state.queue_of(&job.spec) {
            self.queues.entry(queue).or_default().freed += allocated_milligpu(job);
        }
    }

    /// Counts a pending job's nominated placement as free.
    pub(super) fn free_nomination(&mut self, job: &Job) {
        let Some(nomination) = self.state.nominations.get(&job.id) else {
            return;
        };
        self.teams.adjust_charge(job, false);
        if let Some(queue) = self.state.queue_of(&job.spec) {
            self.queues.entry(queue).or_default().freed += milligpu_of(&nomination.placements);
        }
        for placement in &nomination.placements {
            self.free(ResourceClaim::new(job, placement));
        }
    }

    /// Charges GPUs against the limit of the job's queue.
    pub(super) fn take_queue(
        &mut self,
        job: &Job,
        milligpu: u64,
        source: CapacitySource,
    ) -> Result<(), PlanError> {
        let Some((name, queue)) = self
            .state
            .queue_of(&job.spec)
            .and_then(|name| self.state.queues.get_key_value(name))
        else {
            return Ok(());
        };
        let used = match source {
            CapacitySource::Free => queue.used_milligpu.saturating_add(queue.nominated_milligpu),
            CapacitySource::Nomination => queue.used_milligpu,
        };
        let delta = self.queues.entry(name).or_default();
        if delta.take(milligpu, used, queue.quota.limit_milligpu) {
            Ok(())
        } else {
            Err(PlanError::QueueLimit(Arc::clone(name)))
        }
    }

    /// Charges the placements against the limits of the job's teams and QOS.
    pub(super) fn take_team(
        &mut self,
        job: &Job,
        placements: &[TaskPlacement],
    ) -> Result<(), PlanError> {
        // A suspension blocks new starts, but a running job may still move or resize.
        if let Some((code, ..)) = self.state.suspension_reason(&job.spec)
            && job.attempt.is_none()
        {
            return Err(PlanError::TeamLimit(job.id, code));
        }
        if self.state.teams.is_active() {
            let requested = ResourceTotals::placed(self.state, &job.spec, placements);
            if let Some(excess) = self.teams.excess(job, &requested) {
                return Err(PlanError::TeamLimit(job.id, excess.code()));
            }
            self.teams.adjust(&job.spec, requested, true);
        }
        Ok(())
    }

    /// Checks that the job's teams and QOS allow one more task, for a speculative copy.
    pub(super) fn check_team_for_copy(
        &self,
        job: &Job,
        placement: &TaskPlacement,
    ) -> Result<(), PlanError> {
        let mut requested = ResourceTotals::placed(self.state, &job.spec, [placement]);
        // The job itself is counted already.
        requested.jobs = 0;
        match self.teams.excess_if_added(&job.spec, &requested) {
            Some(excess) => Err(PlanError::TeamLimit(job.id, excess.code())),
            None => Ok(()),
        }
    }

    /// Counts the resources of a task or a nomination as free.
    pub(super) fn free(&mut self, claim: ResourceClaim<'_>) {
        let deltas = self.nodes.entry(claim.node).or_default();
        deltas.millicpu.freed += u64::from(claim.millicpu);
        deltas.mem_bytes.freed = deltas.mem_bytes.freed.saturating_add(claim.mem_bytes);
        for (name, amount) in claim.counted.as_map() {
            let delta = deltas.counted.entry(name.clone()).or_default();
            delta.freed = delta.freed.saturating_add(*amount);
        }
        for share in claim.gpus {
            deltas.gpus.entry(share.gpu).or_default().freed += u64::from(share.milligpu);
        }
    }

    /// Counts the GPUs of `host` as free for `guest`, if the two may share them.
    pub(super) fn share_gpus(
        &mut self,
        guest: &Job,
        host: Option<&Arc<Job>>,
        start: &JobStart,
    ) -> Result<(), PlanError> {
        // Without an eligible host there are no tasks, so the comparison below fails.
        let host = host.filter(|host| self.state.may_share_gpus(guest, host));
        let tasks = host
            .iter()
            .flat_map(|host| &host.attempt)
            .flat_map(|attempt| &attempt.tasks);
        if !tasks.map(|task| &task.placement).eq(&start.placements) {
            return Err(PlanError::MayNotShare(guest.id));
        }
        for placement in &start.placements {
            self.free(ResourceClaim {
                millicpu: 0,
                mem_bytes: 0,
                counted: &NO_COUNTS,
                ..ResourceClaim::new(guest, placement)
            });
        }
        Ok(())
    }

    /// Checks that the node exists, is schedulable and meets the task's constraints.
    pub(super) fn check_node(&self, job: &Job, placement: &TaskPlacement) -> Result<(), PlanError> {
        let node = self.node(placement.node)?;
        if !node.is_schedulable() {
            return Err(PlanError::NodeUnavailable(node.id));
        }
        let Some(group) = job.spec.groups.get(usize::from(placement.group)) else {
            return Err(PlanError::WrongRanks(job.id));
        };
        let has_label = |(key, value): (&String, &String)| node.spec.labels.get(key) == Some(value);
        if !group.node_labels.iter().all(has_label) {
            return Err(PlanError::WrongLabels {
                job: job.id,
                rank: placement.rank,
                node: node.id,
            });
        }
        let names_node = |name: &String| name == node.name();
        let is_named = group.nodes.is_empty() || group.nodes.iter().any(names_node);
        let is_excluded = !is_named || group.exclude_nodes.iter().any(names_node);
        // A layout can also require node features, or whole nodes of a certain size.
        let is_mismatch =
            group.layout.is_some() && group.constraints().mismatch(&*node.spec).is_some();
        let is_refused = node.spec.admission.rejection_reason(&group.needs).is_some();
        let splits_exclusive_gpu = node.spec.admission.exclusive_gpus
            && group.needs.pod_selector == 0
            && placement.gpus.iter().any(|share| share.milligpu < MILLI);
        let is_unbuilt = group
            .needs
            .environment_id
            .is_some_and(|id| !node.has_environment(id));
        if is_excluded || is_unbuilt || is_mismatch || is_refused || splits_exclusive_gpu {
            return Err(PlanError::WrongNode {
                job: job.id,
                node: node.id,
            });
        }

        if !shares_match(&group.resources, placement) {
            return Err(PlanError::WrongShares {
                job: job.id,
                rank: placement.rank,
            });
        }
        for share in &placement.gpus {
            let gpu = node.spec.gpus.get(usize::from(share.gpu));
            if !gpu.is_some_and(|gpu| is_gpu_suitable(&group.resources, gpu)) {
                return Err(PlanError::WrongGpu {
                    job: job.id,
                    node: node.id,
                    gpu: share.gpu,
                });
            }
            if node.is_blocked(share.gpu) {
                return Err(PlanError::Quarantined {
                    node: node.id,
                    gpu: share.gpu,
                });
            }
        }
        Ok(())
    }

    /// Takes a task's resources from its node.
    pub(super) fn take(
        &mut self,
        job: &Job,
        placement: &TaskPlacement,
        source: CapacitySource,
    ) -> Result<(), PlanError> {
        let node = self.node(placement.node)?;
        let claim = ResourceClaim::new(job, placement);
        let deltas = self.nodes.entry(node.id).or_default();
        for share in claim.gpus {
            let gpu = share.gpu;
            let gpu_use = node.gpus.get(usize::from(gpu)).copied().unwrap_or_default();
            let mut used = u64::from(gpu_use.milligpu);
            if source == CapacitySource::Free {
                used += u64::from(gpu_use.reserved);
            }
            let delta = deltas.gpus.entry(gpu).or_default();
            if !delta.take(u64::from(share.milligpu), used, u64::from(MILLI)) {
                return Err(PlanError::GpuBusy { node: node.id, gpu });
            }
        }

        // Unlike a GPU's, the node's other counts of used resources include nominations.
        let in_use = |used: u64, nominated: u64| match source {
            CapacitySource::Free => used,
            CapacitySource::Nomination => used.saturating_sub(nominated),
        };
        let used = in_use(node.used_millicpu.into(), node.reserved_millicpu.into());
        let capacity = u64::from(node.spec.millicpu);
        if !deltas.millicpu.take(claim.millicpu.into(), used, capacity) {
            return Err(PlanError::CpuShort(node.id));
        }
        let used = in_use(node.used_mem_bytes, node.reserved_mem_bytes);
        let capacity = node.spec.mem_bytes;
        if !deltas.mem_bytes.take(claim.mem_bytes, used, capacity) {
            return Err(PlanError::MemShort(node.id));
        }
        for (name, amount) in claim.counted.as_map() {
            let used = in_use(node.used_counted.get(name), node.reserved_counted.get(name));
            let delta = deltas.counted.entry(name.clone()).or_default();
            if !delta.take(*amount, used, node.spec.counted.get(name)) {
                return Err(PlanError::CountedShort(node.id));
            }
        }
        Ok(())
    }

    /// Leases the gang's port on rank 0's node. A single task may do without one (port 0).
    pub(super) fn take_port(&mut self, start: &JobStart) -> Result<(), PlanError> {
        let port = start.master_port;
        if port == 0 && start.placements.len() == 1 {
            return Ok(());
        }
        let Some(first) = start.placements.first() else {
            return Err(PlanError::WrongRanks(start.job));
        };
        let node = self.node(first.node)?;
        let range_start = u32::from(node.spec.port_first);
        let range = range_start..range_start + u32::from(node.spec.port_count);
        let deltas = self.nodes.entry(node.id).or_default();
        let is_taken = node.is_port_leased(port) || deltas.ports.contains(&port);
        if is_taken || !range.contains(&u32::from(port)) {
            let node = node.id;
            return Err(PlanError::PortBusy { node, port });
        }
        deltas.ports.insert(port);
        Ok(())
    }

    /// Checks that all tasks are in one topology domain, if any group sets `within`. The narrowest scope applies.
    pub(super) fn check_topology(&self, spec: &JobSpec, start: &JobStart) -> Result<(), PlanError> {
        let Some(within) = spec.groups.iter().filter_map(|group| group.within).min() else {
            return Ok(());
        };
        let layer = match within {
            TopologyScope::Node => None,
            TopologyScope::Nvlink => Some(TopologyLayer::Nvlink),
            TopologyScope::Rack => Some(TopologyLayer::Rack),
            TopologyScope::Pod => Some(TopologyLayer::Pod),
            TopologyScope::Spine => Some(TopologyLayer::Spine),
        };
        let mut first: Option<&Node> = None;
        for placement in &start.placements {
            let node = self.node(placement.node)?;
            let first = *first.get_or_insert(node);
            let domain = |node: &'a Node| layer.and_then(|layer| node.spec.domain_path(layer));
            let is_near = domain(first).is_some() && domain(first) == domain(node);
            if first.id != node.id && !is_near {
                return Err(PlanError::WrongNode {
                    job: start.job,
                    node: node.id,
                });
            }
        }
        Ok(())
    }

    /// Checks that each node has the ports that the job's tasks request, in addition to the gang's port.
    pub(super) fn check_ports(&self, spec: &JobSpec, start: &JobStart) -> Result<(), PlanError> {
        let mut needed_by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for placement in &start.placements {
            let group = spec.groups.get(usize::from(placement.group));
            let ports = group.map_or(0, |group| group.leased_ports() as usize);
            if ports > 0 {
                *needed_by_node.entry(placement.node).or_default() += ports;
            }
        }
        for (id, needed) in needed_by_node {
            let node = self.node(id)?;
            let taken = self.nodes.get(&id).map_or(0, |deltas| deltas.ports.len());
            let used = node.ports.len() + node.orphan_ports.len() + taken;
            if used + needed > usize::from(node.spec.port_count) {
                return Err(PlanError::PortsShort(id));
            }
        }
        Ok(())
    }

    fn node(&self, node: NodeId) -> Result<&'a Arc<Node>, PlanError> {
        self.state
            .nodes
            .get(&node)
            .ok_or(PlanError::NoSuchNode(node))
    }
}

impl ResourceDelta {
    /// Takes `amount` if used - freed + taken + amount <= capacity. An amount of 0 always fits, even where nominations
    /// and stopping tasks together exceed the capacity.
    fn take(&mut self, amount: u64, used: u64, capacity: u64) -> bool {
        if amount == 0 {
            return true;
        }
        let used = used
            .saturating_sub(self.freed)
            .saturating_add(self.taken)
            .saturating_add(amount);
        if used > capacity {
            return false;
        }
        self.taken = self.taken.saturating_add(amount);
        true
    }
}

/// True if the placement has exactly the requested GPUs, or the requested fraction of one, in ascending order.
fn shares_match(resources: &WorkerResources, placement: &TaskPlacement) -> bool {
    let shares = &placement.gpus;
    let ordered = shares.windows(2).all(|pair| pair[0].gpu < pair[1].gpu);
    let per_gpu = resources.milligpu.min(MILLI);
    let sized = shares.iter().all(|share| share.milligpu == per_gpu);
    let count = usize::try_from(resources.devices()).unwrap_or(usize::MAX);
    ordered
        && sized
        && shares.len() == count
        && placement.slice_milligpu == resources.slice_milligpu
}

fn is_gpu_suitable(resources: &WorkerResources, gpu: &GpuInfo) -> bool {
    let types = &resources.gpu_types;
    // Only the planner keeps jobs without types off MIG instances: earlier masters accepted such plans.
    let model_matches =
        types.is_empty() || types.iter().any(|t| t.eq_ignore_ascii_case(&gpu.model));
    model_matches && gpu.mem_bytes >= resources.gpu_mem_bytes
}

/// Checks each group's limit of workers per node.
pub(super) fn check_spread(spec: &JobSpec, start: &JobStart) -> Result<(), PlanError> {
    let mut counts: BTreeMap<(u16, NodeId), u32> = BTreeMap::new();
    for placement in &start.placements {
        let group = spec.groups.get(usize::from(placement.group));
        let Some(per_node @ 1..) = group.map(|group| group.resources.per_node) else {
            continue;
        };
        let job = start.job;
        let node = placement.node;
        let count = counts.entry((placement.group, node)).or_default();
        *count += 1;
        if *count > per_node {
            return Err(PlanError::WrongNode { job, node });
        }
    }
    Ok(())
}
