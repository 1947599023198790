//! Frees capacity for irregular pending jobs: those with fractional GPUs, several GPUs per worker, several groups or
//! node selectors. All other jobs are plain gangs, with one whole GPU per worker.
//!
//! A GPU count does not show whether such a job fits, and capacity that it cannot use would be taken from other jobs
//! for nothing. The planner's own search therefore determines the kinds on which it can start, and which jobs must
//! leave.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{Job, ShapeId};
use berth_types::{MILLI, NodeId};

use super::host::HostResources;
use super::inventory::{GpuFleet, GpuKind, ManagedJob};
use super::placement::TargetAllocation;
use crate::scratch_capacity::{PreemptionPlan, ScratchCapacity};

/// Time allowed for a fractional job to be placed on a partly used GPU, before a whole GPU is freed for it.
const NEW_JOB_AGE_MS: u64 = 120_000;
/// Limit on node checks per step (about 20 ns each). Jobs beyond the limit get whatever the planner finds free.
const MAX_NODE_CHECKS: u64 = 1_000_000;

/// The resources that an irregular job takes before plain gangs are placed.
pub(super) struct IrregularPlacement {
    /// The job's GPUs, plus one GPU of each job that must leave only to free CPUs or memory.
    pub(super) gpus: Vec<(NodeId, u16)>,
    /// Indices of the jobs that must leave.
    evicted: Vec<usize>,
    /// Node, CPUs and memory of each task.
    pub(super) hosts: Vec<(NodeId, HostResources)>,
}

/// A running job that could be evicted for an irregular one.
struct EvictionCandidate<'a> {
    job: &'a Job,
    /// True if the job's target is its current allocation.
    keeps_allocation: bool,
}

impl<'a> GpuFleet<'a> {
    /// Adds the irregular pending jobs to the managed ones, each at its minimum size. Call this after pinning jobs.
    pub fn with_irregular_jobs(mut self) -> Self {
        let view = self.view;
        let nodes = view.state.nodes.values().filter(|n| n.is_schedulable());
        let gpus = nodes.flat_map(|node| &node.gpus).filter(|gpu| !gpu.blocked);
        let free_fractions = gpus.map(|gpu| MILLI.saturating_sub(gpu.milligpu));
        let max_fraction = free_fractions
            .filter(|fraction| *fraction < MILLI)
            .max()
            .unwrap_or(0);

        let mut irregular = Vec::new();
        for id in std::mem::take(&mut self.unmanaged) {
            let job = view.state.jobs.get(&id);
            match job.and_then(|job| irregular_job(job, view, max_fraction)) {
                Some(job) => irregular.push(job),
                None => self.unmanaged.push(id),
            }
        }
        self.find_eligible_kinds(&mut irregular);
        self.jobs.extend(irregular);
        self.jobs.sort_by_key(|job| job.job.id);
        self
    }

    /// Records the kinds on which each job would fit if all unpinned jobs left.
    fn find_eligible_kinds(&self, irregular: &mut [ManagedJob<'a>]) {
        if irregular.is_empty() {
            return;
        }
        let mut scratch = self.scratch_excluding_all();
        for job in self.jobs.iter().filter(|job| !job.pinned) {
            scratch.release(job.job);
        }
        let nodes: Vec<Vec<NodeId>> = self.kinds.iter().map(node_ids).collect();
        let mut cache: BTreeMap<ShapeId, Vec<usize>> = BTreeMap::new();
        for job in irregular {
            let shape = scratch.intern_shape(job.job);
            let fits = |kind: &usize| {
                if scratch.node_checks() >= MAX_NODE_CHECKS {
                    return false;
                }
                scratch.set_excluded(&nodes[*kind], false);
                let plan = scratch.fit_smallest(shape);
                scratch.set_excluded(&nodes[*kind], true);
                plan.is_some()
            };
            let kinds = || (0..nodes.len()).filter(fits).collect();
            job.eligible_kinds
                .clone_from(cache.entry(shape).or_insert_with(kinds));
        }
    }

    /// Returns the free capacity, with the nodes of every kind excluded from searches.
    fn scratch_excluding_all(&self) -> ScratchCapacity<'a> {
        let mut scratch = ScratchCapacity::from_view(self.view);
        for kind in &self.kinds {
            scratch.set_excluded(&node_ids(kind), true);
        }
        scratch
    }

    /// Places the irregular jobs among `targets`, keyed by job index. A job is omitted if it does not fit, or if it
    /// would need evictions although another kind has free capacity, which the planner will find.
    pub(super) fn place_irregular(
        &self,
        targets: &[(usize, TargetAllocation)],
    ) -> BTreeMap<usize, IrregularPlacement> {
        let mut irregular: Vec<&(usize, TargetAllocation)> = targets.iter().collect();
        irregular.retain(|(job, _)| self.jobs[*job].is_irregular);
        let mut placements = BTreeMap::new();
        if irregular.is_empty() {
            return placements;
        }
        irregular.sort_by_key(|(job, target)| {
            let priority = self.jobs[*job].job.spec.priority;
            (target.kind, Reverse(priority), Reverse(target.gpus))
        });
        // Two copies of the free capacity, kept in step: one searches a single kind at a time, the other all nodes.
        let mut on_kind = self.scratch_excluding_all();
        let mut anywhere = ScratchCapacity::from_view(self.view);
        for jobs in irregular.chunk_by(|(_, a), (_, b)| a.kind == b.kind) {
            let &(_, TargetAllocation { kind, .. }) = jobs[0];
            let nodes = node_ids(&self.kinds[kind]);
            let mut movable = self.victim_order(kind, targets);
            on_kind.set_excluded(&nodes, false);
            for (index, _) in jobs {
                let job = self.jobs[*index].job;
                let Some(plan) = claim_placement(job, &movable, &mut on_kind, &mut anywhere) else {
                    continue;
                };
                movable.retain(|other| plan.evicted.iter().all(|victim| victim.id != other.job.id));
                placements.insert(*index, self.irregular_placement(job, &plan));
            }
            on_kind.set_excluded(&nodes, true);
        }
        placements
    }

    /// Orders the unpinned jobs on `kind` for eviction. Jobs that change anyway come first, then those that get no
    /// GPUs, then the rest, by ascending priority and size.
    fn victim_order(
        &self,
        kind: usize,
        targets: &[(usize, TargetAllocation)],
    ) -> Vec<EvictionCandidate<'a>> {
        let targets: BTreeMap<usize, TargetAllocation> = targets.iter().copied().collect();
        let mut ranked = Vec::new();
        for (index, managed) in self.jobs.iter().enumerate() {
            if let Some((held_kind, gpus)) = managed.kind_and_gpus()
                && held_kind == kind
                && !managed.pinned
            {
                let target = targets.get(&index);
                let keeps = target == Some(&TargetAllocation { kind, gpus });
                let priority = managed.job.spec.priority;
                let rank = (keeps, target.is_none(), priority, gpus, Reverse(index));
                let candidate = EvictionCandidate {
                    job: managed.job,
                    keeps_allocation: keeps,
                };
                ranked.push((rank, candidate));
            }
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, candidate)| candidate).collect()
    }

    fn irregular_placement(&self, job: &Job, plan: &PreemptionPlan<'_>) -> IrregularPlacement {
        let mut gpus = Vec::new();
        let mut hosts = Vec::new();
        for task in &plan.placed.tasks {
            gpus.extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
            let resources = &job.spec.groups[usize::from(task.group)].resources;
            hosts.push((task.node, HostResources::for_worker(resources)));
        }
        let evicted = plan.evicted.iter().filter_map(|job| self.position(job.id));
        let evicted: Vec<usize> = evicted.collect();
        // Changes are bundled by the GPUs that they hand over, so a victim leaves only if one of its GPUs is taken.
        for &index in &evicted {
            let held = self.jobs[index].held_gpus();
            let overlaps = held.iter().any(|gpu| gpus.contains(gpu));
            if !overlaps && let Some(&first) = held.first() {
                gpus.push(first);
            }
        }
        gpus.sort_unstable();
        gpus.dedup();
        IrregularPlacement {
            gpus,
            evicted,
            hosts,
        }
    }

    /// Returns the targets of the plain gangs. A displaced job that was to keep its allocation passes its target to an
    /// equal, undisplaced job that was to be stopped. Otherwise it would restart on that job's GPUs, and both would
    /// lose work.
    pub(super) fn plain_gang_targets(
        &self,
        irregular: &BTreeMap<usize, IrregularPlacement>,
        targets: &[(usize, TargetAllocation)],
    ) -> Vec<(usize, TargetAllocation)> {
        let plain = targets
            .iter()
            .filter(|(job, _)| !self.jobs[*job].is_irregular);
        let mut targets: Vec<(usize, TargetAllocation)> = plain.copied().collect();
        let evicted = irregular.values().flat_map(|placement| &placement.evicted);
        let evicted: BTreeSet<usize> = evicted.copied().collect();
        if evicted.is_empty() {
            return targets;
        }

        let current_target = |job: usize| {
            self.jobs[job]
                .kind_and_gpus()
                .map(|(kind, gpus)| (job, TargetAllocation { kind, gpus }))
        };
        let priority = |job: usize| self.jobs[job].job.spec.priority;
        let chosen: BTreeSet<usize> = targets.iter().map(|(job, _)| *job).collect();
        let unallocated =
            (0..self.jobs.len()).filter(|job| !chosen.contains(job) && !evicted.contains(job));
        let mut unallocated: Vec<(usize, TargetAllocation)> =
            unallocated.filter_map(current_target).collect();
        for target in &mut targets {
            let (job, allocation) = *target;
            let is_displaced = evicted.contains(&job) && current_target(job) == Some(*target);
            let is_equal = |&(other, held): &(usize, TargetAllocation)| {
                held == allocation && priority(other) >= priority(job)
            };
            if is_displaced && let Some(position) = unallocated.iter().position(is_equal) {
                *target = unallocated.swap_remove(position);
            }
        }
        targets
    }
}

/// Places `job` on the kind that `on_kind` searches, and updates both scratch copies. No higher-priority job loses an
/// allocation that it was to keep. If the job fits elsewhere without evictions, that capacity is set aside for the
/// planner to use, and the result is `None`.
fn claim_placement<'a>(
    job: &'a Job,
    movable: &[EvictionCandidate<'a>],
    on_kind: &mut ScratchCapacity<'a>,
    anywhere: &mut ScratchCapacity<'a>,
) -> Option<PreemptionPlan<'a>> {
    if on_kind.node_checks() + anywhere.node_checks() >= MAX_NODE_CHECKS {
        return None;
    }
    let shape = on_kind.intern_shape(job);
    let anywhere_shape = anywhere.intern_shape(job);
    let mut is_elsewhere = false;
    let plan = if let Some(plan) = on_kind.fit_smallest(shape) {
        plan
    } else if let Some(plan) = anywhere.fit_smallest(anywhere_shape) {
        is_elsewhere = true;
        plan
    } else {
        let victims: Vec<&Job> = movable
            .iter()
            .filter(|other| !other.keeps_allocation || other.job.spec.priority <= job.spec.priority)
            .map(|other| other.job)
            .collect();
        on_kind.plan_preemption(shape, &victims)?
    };
    on_kind.apply(shape, &plan);
    anywhere.apply(anywhere_shape, &plan);
    (!is_elsewhere).then_some(plan)
}

fn node_ids(kind: &GpuKind) -> Vec<NodeId> {
    kind.nodes.iter().map(|node| node.node).collect()
}

/// Returns a pending irregular job as a managed one if it needs whole free GPUs. A new job that fits in `max_fraction`,
/// the largest free part of a used GPU, may be placed there instead.
fn irregular_job<'a>(
    job: &'a Arc<Job>,
    view: &'a ClusterSnapshot,
    max_fraction: u32,
) -> Option<ManagedJob<'a>> {
    let is_new = view.now_ms.saturating_sub(job.submitted_ms) < NEW_JOB_AGE_MS;
    let mut gpus = 0_u32;
    for group in &job.spec.groups {
        let workers = group.min_workers.max(1);
        let group_gpus = match group.resources.milligpu {
            0 => 0,
            fraction if fraction <= max_fraction && is_new => 0,
            fraction if fraction < MILLI => workers.div_ceil(MILLI / fraction),
            _ => workers.saturating_mul(group.resources.devices()),
        };
        gpus = group_gpus.saturating_add(gpus);
    }
    let is_eligible = gpus > 0 && job.fencing.is_none() && !job.spec.start_now;
    is_eligible.then(|| ManagedJob {
        job,
        estimate: view.estimates.get(&job.id),
        gpu_range: (gpus, gpus),
        allocation: None,
        pinned: job.not_before_ms > view.now_ms || view.state.nominations.contains_key(&job.id),
        avoided_gpus: 0,
        is_irregular: true,
        eligible_kinds: Vec::new(),
        allowed_nodes: None,
        is_immovable: false,
    })
}
