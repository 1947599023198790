//! The cluster's GPUs grouped by kind, and the managed jobs: those that a policy may resize and move among them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::estimate::JobEstimate;
use berth_planner::health;
use berth_planner::policy::ClusterSnapshot;
use berth_planner::{Job, Node};
use berth_types::{JobId, NodeAdmission, NodeAttributes, NodeId};

use super::classify::{managed_job, occupied_gpus, placements};
use super::host::HostResources;

const GIB: u64 = 1 << 30;

/// A class of nodes with the same GPU model, GPU memory, GPU count and admission rules.
#[derive(Clone, Debug, PartialEq)]
pub struct GpuKind {
    /// GPU model, as nodes report it.
    pub gpu_model: String,
    /// Memory of the smallest GPU.
    pub gpu_mem_bytes: u64,
    pub gpus_per_node: u32,
    /// Labels common to all of the nodes.
    pub labels: BTreeMap<String, String>,
    pub admission: NodeAdmission,
    /// The highest amounts among the nodes.
    pub host_per_gpu: HostPerGpu,
    /// Sorted by node id.
    pub nodes: Vec<FleetNode>,
}

/// A node's available CPUs and host memory, divided by its available GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct HostPerGpu {
    millicpu: f64,
    mem_bytes: f64,
}

/// The part of a node that is available to managed jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetNode {
    pub node: NodeId,
    /// Indices of the GPUs that no unmanaged job holds.
    pub gpus: Vec<u16>,
    /// Number of further GPUs, which [`GpuFleet::avoiding`] withholds from new allocations.
    pub avoided_gpus: u32,
    /// CPUs and memory that no unmanaged job holds.
    pub host: HostResources,
}

/// A job that may get any number of whole GPUs of one kind.
#[derive(Clone, Debug)]
pub struct ManagedJob<'a> {
    pub job: &'a Arc<Job>,
    pub estimate: Option<&'a Arc<JobEstimate>>,
    /// Minimum and maximum GPU count.
    pub gpu_range: (u32, u32),
    pub allocation: Option<GpuAllocation>,
    /// True if the job must not change in this round: it is launching, stopping or backing off, or awaits a nominated
    /// placement or a requested resize.
    pub pinned: bool,
    /// Number of the job's GPUs that it may keep, but that are withheld from new allocations.
    pub avoided_gpus: u32,
    /// True if the job is not a plain gang with one GPU per worker. Capacity is freed for it, and the planner places
    /// it.
    pub is_irregular: bool,
    /// For an irregular job, the indices of the kinds on which it can start.
    pub eligible_kinds: Vec<usize>,
    /// For a running job that [selects nodes](berth_types::GroupSpec::selects_nodes), the nodes of its kind and
    /// topology domain that it may use.
    pub allowed_nodes: Option<BTreeSet<NodeId>>,
    /// True if the job is pinned for a long time, or until it ends.
    pub is_immovable: bool,
}

/// GPUs that a job holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuAllocation {
    /// Index into `GpuFleet::kinds`.
    pub kind: usize,
    /// Sorted by node and GPU index.
    pub gpus: Vec<(NodeId, u16)>,
}

/// The GPUs and jobs of one allocation round.
#[derive(Clone, Debug)]
pub struct GpuFleet<'a> {
    pub(super) view: &'a ClusterSnapshot,
    /// GPU kinds, in the order in which their first node registered.
    pub kinds: Vec<GpuKind>,
    /// Managed jobs, in submission order.
    pub jobs: Vec<ManagedJob<'a>>,
    /// Pending jobs that are left to the planner, in queue order.
    pub unmanaged: Vec<JobId>,
    /// Hardware-throttled GPUs, with their speed relative to the median of their kind.
    pub throttled: BTreeMap<(NodeId, u16), f64>,
    /// Empty unless the policy fills it in.
    pub limits: Vec<SharedGpuLimit>,
}

/// A cap on the total GPUs of a set of jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedGpuLimit {
    /// Job indices, in the order in which the jobs get GPUs.
    pub jobs: Vec<usize>,
    pub gpus: u32,
}

impl<'a> GpuFleet<'a> {
    pub fn from_view(view: &'a ClusterSnapshot) -> Self {
        Self::filtered(view, |_| true, &[])
    }

    /// Builds a fleet with only the pending jobs that `include` accepts, and without the free GPUs in `excluded`.
    pub fn filtered(
        view: &'a ClusterSnapshot,
        include: impl Fn(&Job) -> bool,
        excluded: &[(NodeId, u16)],
    ) -> Self {
        let (kinds, kind_of) = group_by_kind(view);
        let mut fleet = Self {
            view,
            throttled: throttled_gpus(view, &kinds),
            kinds,
            jobs: Vec::new(),
            unmanaged: Vec::new(),
            limits: Vec::new(),
        };

        let mut taken: Vec<(NodeId, u16)> = excluded.to_vec();
        let mut host_usage: BTreeMap<NodeId, HostResources> = BTreeMap::new();
        // Array parents have no placement of their own, and jobs that wait for other jobs must not get one.
        let is_relevant = |job: &&Arc<Job>| {
            let is_placed = job.attempt.is_some() || view.state.nominations.contains_key(&job.id);
            is_placed || (job.is_eligible() && include(job))
        };
        for job in view.state.jobs.values().filter(is_relevant) {
            if let Some(managed) = managed_job(job, view, &kind_of) {
                fleet.jobs.push(managed);
                continue;
            }
            taken.extend(occupied_gpus(job, view));
            for placement in placements(job, view) {
                if let Some(group) = job.spec.groups.get(usize::from(placement.group)) {
                    let used = host_usage.entry(placement.node).or_default();
                    *used = used.plus(HostResources::for_worker(&group.resources));
                }
            }
        }
        fleet.dedup_pinned_gpus();
        fleet.unmanaged = view
            .state
            .pending
            .iter()
            .map(|key| key.job)
            .filter(|id| view.state.jobs.get(id).is_some_and(|job| include(job)))
            .filter(|id| fleet.position(*id).is_none())
            .collect();

        // A job on a blocked GPU leaves it anyway, at its next checkpoint.
        for (node, gpu) in blocked_gpus(view) {
            match fleet.holder_mut(node, gpu) {
                Some(job) => job.pinned = true,
                None => taken.push((node, gpu)),
            }
        }
        for (node, gpu) in taken {
            fleet.remove_gpu(node, gpu);
        }
        fleet.subtract_host_usage(&host_usage);
        fleet
    }

    /// Subtracts the CPUs and memory of unmanaged jobs, and computes `host_per_gpu`.
    fn subtract_host_usage(&mut self, usage: &BTreeMap<NodeId, HostResources>) {
        for kind in &mut self.kinds {
            for node in &mut kind.nodes {
                if let Some(used) = usage.get(&node.node) {
                    node.host = node.host.minus(*used);
                }
                if node.gpus.is_empty() {
                    continue;
                }
                let per_gpu = |amount: i64| amount.max(0) as f64 / node.gpus.len() as f64;
                let highest = &mut kind.host_per_gpu;
                highest.millicpu = highest.millicpu.max(per_gpu(node.host.millicpu));
                highest.mem_bytes = highest.mem_bytes.max(per_gpu(node.host.mem_bytes));
            }
        }
    }

    /// Returns the fraction of full speed that a job reaches on its GPUs. A gang is as fast as its slowest GPU.
    pub fn speed_factor(&self, job: &ManagedJob<'_>) -> f64 {
        job.held_gpus()
            .iter()
            .filter_map(|gpu| self.throttled.get(gpu))
            .fold(1.0, |min, factor| min.min(*factor))
    }

    /// Pins the running jobs that have no speed model, since no change to them has a known gain.
    pub fn pin_unprofiled(mut self) -> Self {
        for job in &mut self.jobs {
            let has_speed_model = job
                .estimate
                .is_some_and(|estimate| estimate.speed.is_some());
            job.is_immovable |= job.allocation.is_some() && !has_speed_model;
            job.pinned |= job.is_immovable;
        }
        self
    }

    /// True if a job may get GPUs of the kind with this index.
    pub fn suits(&self, job: &ManagedJob<'_>, kind: usize) -> bool {
        if job.is_irregular {
            job.eligible_kinds.contains(&kind)
        } else {
            job.suits(&self.kinds[kind])
        }
    }

    /// Withholds `gpus` from new allocations. A job that already holds one may keep it.
    pub fn avoiding(mut self, gpus: impl Iterator<Item = (NodeId, u16)>) -> Self {
        for (node, gpu) in gpus {
            match self.holder_mut(node, gpu) {
                // A pinned job is placed on its current GPUs, so they must stay in the fleet.
                Some(job) if job.pinned => continue,
                Some(job) => job.avoided_gpus += 1,
                None => {}
            }
            let was_present = self.remove_gpu(node, gpu);
            if was_present && let Some(entry) = self.node_mut(node) {
                entry.avoided_gpus += 1;
            }
        }
        self
    }

    /// Returns the fleet with those of `jobs` that hold avoided GPUs pinned to them.
    pub fn keeping_avoided(&self, jobs: impl Iterator<Item = usize>) -> Cow<'_, Self> {
        let mut fleet = Cow::Borrowed(self);
        for index in jobs.filter(|&index| self.jobs[index].avoided_gpus > 0) {
            let fleet = fleet.to_mut();
            fleet.jobs[index].pinned = true;
            for &(node, gpu) in self.jobs[index].held_gpus() {
                if let Some(entry) = fleet.node_mut(node)
                    && let Err(position) = entry.gpus.binary_search(&gpu)
                {
                    entry.gpus.insert(position, gpu);
                }
            }
        }
        fleet
    }

    /// A nominated placement overlaps with the jobs that are leaving it. Counts each such GPU for one job only.
    fn dedup_pinned_gpus(&mut self) {
        let mut counted = BTreeSet::new();
        for job in self.jobs.iter_mut().filter(|job| job.pinned) {
            if let Some(allocation) = &mut job.allocation {
                allocation.gpus.retain(|gpu| counted.insert(*gpu));
            }
            job.allocation
                .take_if(|allocation| allocation.gpus.is_empty());
        }
    }

    /// Returns the GPU count of each kind, less the GPUs of immovable jobs.
    pub fn movable_gpus(&self) -> Vec<u32> {
        let mut movable: Vec<u32> = self.kinds.iter().map(GpuKind::gpus).collect();
        let immovable = self.jobs.iter().filter(|job| job.is_immovable);
        for (kind, gpus) in immovable.filter_map(ManagedJob::kind_and_gpus) {
            movable[kind] = movable[kind].saturating_sub(gpus);
        }
        movable
    }

    /// Returns the job's index in `jobs`, or `None` if it is not managed.
    pub fn position(&self, job: JobId) -> Option<usize> {
        self.jobs
            .binary_search_by_key(&job, |managed| managed.job.id)
            .ok()
    }

    fn holder_mut(&mut self, node: NodeId, gpu: u16) -> Option<&mut ManagedJob<'a>> {
        self.jobs
            .iter_mut()
            .find(|job| job.held_gpus().contains(&(node, gpu)))
    }

    fn node_mut(&mut self, node: NodeId) -> Option<&mut FleetNode> {
        self.kinds.iter_mut().find_map(|kind| {
            let position = kind.nodes.binary_search_by_key(&node, |entry| entry.node);
            kind.nodes.get_mut(position.ok()?)
        })
    }

    /// Returns whether the GPU was present.
    fn remove_gpu(&mut self, node: NodeId, gpu: u16) -> bool {
        let Some(entry) = self.node_mut(node) else {
            return false;
        };
        let before = entry.gpus.len();
        entry.gpus.retain(|&other| other != gpu);
        entry.gpus.len() < before
    }
}

impl GpuKind {
    /// GPUs that can be given to jobs.
    pub fn gpus(&self) -> u32 {
        self.nodes.iter().map(|node| node.gpus.len() as u32).sum()
    }

    /// Counts the GPUs that workers of size `needed` could use at once. CPUs or memory may run out first.
    pub fn usable_gpus(&self, needed: &HostResources) -> u32 {
        let nodes = self.nodes.iter();
        let gpus = nodes.map(|node| node.host.fit_count(needed).min(node.gpus.len()) as u32);
        gpus.sum()
    }

    /// Returns the number of nodes that `gpus` packed GPUs span.
    pub fn nodes_spanned(&self, gpus: u32) -> u32 {
        let min_nodes = gpus.div_ceil(self.gpus_per_node.max(1));
        let counts = self.nodes.iter().map(|node| node.gpus.len() as u32);
        let whole = counts.clone().filter(|count| *count == self.gpus_per_node);
        if whole.take(min_nodes as usize).count() == min_nodes as usize {
            return min_nodes;
        }
        let sums = descending_prefix_sums(counts.collect());
        let last = sums.iter().position(|sum| *sum >= gpus);
        // A size above the available GPUs is assumed to occupy whole nodes.
        last.map_or(min_nodes, |last| last as u32 + 1)
    }

    /// Returns the job sizes worth trying, ascending: powers of two below a node, then whole nodes. A node counts as
    /// whole without its avoided GPUs.
    pub fn candidate_sizes(&self) -> Vec<u32> {
        let per_node = self.gpus_per_node;
        let gpus = |node: &FleetNode| node.gpus.len() as u32;
        let largest = self.nodes.iter().map(gpus).max().unwrap_or(0);
        let is_whole =
            |node: &&FleetNode| gpus(node) > 0 && gpus(node) + node.avoided_gpus == per_node;
        let whole: Vec<u32> = self.nodes.iter().filter(is_whole).map(gpus).collect();
        let powers = (0..31).map(|power| 1u32 << power);
        let powers = powers.take_while(|size| *size < per_node && *size <= largest);
        let mut sizes: Vec<u32> = powers
            .chain(descending_prefix_sums(whole.clone()))
            .collect();
        sizes.extend(whole);
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }
}

impl NodeAttributes for GpuKind {
    fn name(&self) -> Option<&str> {
        None
    }

    fn admission(&self) -> Option<&NodeAdmission> {
        Some(&self.admission)
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        std::iter::once((&*self.gpu_model, self.gpu_mem_bytes, self.gpus_per_node))
    }
}

impl ManagedJob<'_> {
    /// True if the job may use GPUs of `kind`. Not valid for irregular jobs.
    pub fn suits(&self, kind: &GpuKind) -> bool {
        match &self.allowed_nodes {
            Some(nodes) => kind.nodes.iter().any(|entry| nodes.contains(&entry.node)),
            None => self
                .job
                .spec
                .groups
                .iter()
                .all(|group| group.constraints().accepts_node(kind)),
        }
    }

    /// True if the job may use `node`, given that the node's kind suits it.
    pub fn may_use(&self, node: NodeId) -> bool {
        self.allowed_nodes
            .as_ref()
            .is_none_or(|nodes| nodes.contains(&node))
    }

    /// Returns the CPUs and host memory per worker. Zero for irregular jobs, which the planner accounts for.
    pub fn worker_request(&self) -> HostResources {
        match self.job.spec.groups.as_slice() {
            [group] if !self.is_irregular => HostResources::for_worker(&group.resources),
            _ => HostResources::default(),
        }
    }

    /// Returns the larger of the CPU and the memory demand of `gpus` workers, in units of one GPU's share of a node.
    fn dominant_share(&self, kind: &GpuKind, gpus: u32) -> f64 {
        let needed = self.worker_request();
        let HostPerGpu {
            millicpu,
            mem_bytes,
        } = kind.host_per_gpu;
        let share = |needed: i64, per_gpu: f64| match needed {
            0 => 0.0,
            _ => f64::from(gpus) * needed as f64 / per_gpu,
        };
        share(needed.millicpu, millicpu).max(share(needed.mem_bytes, mem_bytes))
    }

    /// Counts the GPUs that other jobs lose if this one gets `gpus`, including those stranded by its CPU or memory
    /// demand.
    pub fn effective_gpus(&self, kind: &GpuKind, gpus: u32) -> u32 {
        // Round to nearest, or the errors of many jobs would add up.
        gpus.max(self.dominant_share(kind, gpus).round() as u32)
    }

    /// True if a node of `kind` has enough CPUs and memory for one worker.
    pub fn worker_fits(&self, kind: &GpuKind) -> bool {
        self.dominant_share(kind, 1) <= f64::from(kind.gpus_per_node)
    }

    pub(crate) fn min_gpus(&self) -> u32 {
        self.gpu_range.0
    }

    /// Returns the GPUs of the current allocation, if there is one.
    pub(crate) fn held_gpus(&self) -> &[(NodeId, u16)] {
        match &self.allocation {
            Some(allocation) => &allocation.gpus,
            None => &[],
        }
    }

    /// Returns the kind index and GPU count of the current allocation.
    pub fn kind_and_gpus(&self) -> Option<(usize, u32)> {
        self.allocation
            .as_ref()
            .map(|allocation| (allocation.kind, allocation.gpus.len() as u32))
    }
}

fn descending_prefix_sums(mut gpus: Vec<u32>) -> Vec<u32> {
    gpus.sort_unstable_by(|a, b| b.cmp(a));
    let mut sum = 0;
    for gpus in &mut gpus {
        sum += *gpus;
        *gpus = sum;
    }
    gpus
}

/// Groups the schedulable nodes by kind. Also returns each node's kind index.
fn group_by_kind(view: &ClusterSnapshot) -> (Vec<GpuKind>, BTreeMap<NodeId, usize>) {
    let mut kinds: Vec<GpuKind> = Vec::new();
    let mut kind_of: BTreeMap<NodeId, usize> = BTreeMap::new();
    let nodes = view.state.nodes.values();
    for node in nodes.filter(|node| node.is_schedulable()) {
        let Some((gpu_model, gpu_mem_bytes)) = uniform_gpus(node) else {
            continue;
        };
        let gpus_per_node = node.spec.gpus.len() as u32;
        // Memory is compared in whole GiB, because drivers reserve slightly different amounts.
        let is_same_kind = |kind: &GpuKind| {
            kind.gpu_model == gpu_model
                && kind.gpus_per_node == gpus_per_node
                && kind.gpu_mem_bytes.div_ceil(GIB) == gpu_mem_bytes.div_ceil(GIB)
                && kind.admission.admits_same_jobs(&node.spec.admission)
        };
        let index = kinds.iter().position(is_same_kind).unwrap_or_else(|| {
            kinds.push(GpuKind {
                gpu_model: gpu_model.to_owned(),
                gpu_mem_bytes,
                gpus_per_node,
                labels: node.spec.labels.clone(),
                admission: node.spec.admission.clone(),
                host_per_gpu: HostPerGpu::default(),
                nodes: Vec::new(),
            });
            kinds.len() - 1
        });
        kind_of.insert(node.id, index);
        let kind = &mut kinds[index];
        kind.labels
            .retain(|name, value| node.spec.labels.get(name) == Some(value));
        kind.gpu_mem_bytes = kind.gpu_mem_bytes.min(gpu_mem_bytes);
        kind.nodes.push(FleetNode {
            node: node.id,
            gpus: (0..node.spec.gpus.len() as u16).collect(),
            avoided_gpus: 0,
            host: HostResources::from_node(&node.spec),
        });
    }
    (kinds, kind_of)
}

fn throttled_gpus(view: &ClusterSnapshot, kinds: &[GpuKind]) -> BTreeMap<(NodeId, u16), f64> {
    let mut throttled: BTreeMap<(NodeId, u16), f64> = BTreeMap::new();
    for (node, digests) in view.telemetry.iter() {
        for digest in digests.iter() {
            let factor = health::throttled_speed(digest);
            if factor < 1.0 {
                throttled.insert((*node, digest.gpu), factor);
            }
        }
    }
    if throttled.is_empty() {
        return throttled;
    }
    // Speeds are relative to the median: if a whole kind is throttled, moving gains nothing.
    for kind in kinds {
        let gpus: Vec<(NodeId, u16)> = kind
            .nodes
            .iter()
            .flat_map(|node| node.gpus.iter().map(|gpu| (node.node, *gpu)))
            .collect();
        let factor = |gpu| throttled.get(gpu).copied().unwrap_or(1.0);
        let mut factors: Vec<f64> = gpus.iter().map(factor).collect();
        let half = factors.len() / 2;
        let (_, median, _) = factors.select_nth_unstable_by(half, f64::total_cmp);
        for gpu in &gpus {
            throttled
                .entry(*gpu)
                .and_modify(|factor| *factor /= median.max(f64::MIN_POSITIVE));
        }
    }
    throttled.retain(|_, factor| *factor < 1.0);
    throttled
}

/// GPUs out of service on nodes that are in service.
fn blocked_gpus(view: &ClusterSnapshot) -> impl Iterator<Item = (NodeId, u16)> + '_ {
    let node_ids = view.state.health.keys();
    let nodes = node_ids.filter_map(|id| view.state.nodes.get(id));
    nodes.flat_map(|node| {
        let gpus = 0..node.spec.gpus.len() as u16;
        gpus.filter(|gpu| node.is_blocked(*gpu))
            .map(|gpu| (node.id, gpu))
    })
}

/// Returns the node's GPU model and smallest GPU memory, or `None` if it has no GPUs or mixed models.
fn uniform_gpus(node: &Node) -> Option<(&str, u64)> {
    let gpus = &node.spec.gpus;
    let first = gpus.first()?;
    let is_uniform = gpus.iter().all(|gpu| gpu.model == first.model);
    let mem_bytes = gpus.iter().map(|gpu| gpu.mem_bytes).min()?;
    is_uniform.then_some((&*first.model, mem_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_with_avoided_gpus_counts_as_whole() {
        let node = |node, gpus: u16, avoided_gpus| FleetNode {
            node: NodeId(node),
            gpus: (0..gpus).collect(),
            avoided_gpus,
            host: HostResources::default(),
        };
        let kind = GpuKind {
            gpu_model: "a100".into(),
            gpu_mem_bytes: 80 * GIB,
            gpus_per_node: 8,
            labels: BTreeMap::new(),
            admission: NodeAdmission::default(),
            host_per_gpu: HostPerGpu::default(),
            // An unmanaged job holds part of the last node.
            nodes: vec![node(1, 7, 1), node(2, 8, 0), node(3, 5, 0)],
        };
        // Powers of two below a node, then each of the two whole nodes, then both.
        assert_eq!(kind.candidate_sizes(), [1, 2, 4, 7, 8, 15]);
        assert_eq!(
            [7, 8, 9, 16, 20].map(|gpus| kind.nodes_spanned(gpus)),
            [1, 1, 2, 3, 3]
        );
    }
}
