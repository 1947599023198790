//! Turns target placements into bundles of starts, resizes and stops.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{PolicyAction, ProposedBundle};
use berth_types::{JobId, NodeId};

use super::inventory::{GpuFleet, GpuKind, ManagedJob};
use super::placement::GpuPlacement;

/// Returns the actions that take jobs from their current GPUs to `placements`. Changes that need each other's GPUs
/// share a bundle. A job without a placement is stopped only if another job takes its GPUs.
pub fn transition_bundles(
    fleet: &GpuFleet<'_>,
    placements: &BTreeMap<JobId, GpuPlacement>,
    reason: impl Fn(&ManagedJob<'_>) -> String,
) -> Vec<ProposedBundle> {
    let changes = changes(fleet, placements);
    let mut bundles = Vec::new();
    for group in interdependent_groups(&changes) {
        if group.iter().all(|&index| changes[index].target.is_none()) {
            continue;
        }
        bundles.push(ProposedBundle {
            actions: group.iter().map(|&index| changes[index].action()).collect(),
            score: 0.0,
            reason: match group[..] {
                [single] => reason(changes[single].job),
                _ => String::new(),
            },
        });
    }
    bundles
}

/// Partitions the indices of `changes`, so that a job that takes a GPU is grouped with the job that leaves it.
fn interdependent_groups(changes: &[PlacementChange<'_>]) -> impl Iterator<Item = Vec<usize>> {
    let mut holders: BTreeMap<(NodeId, u16), usize> = BTreeMap::new();
    for (index, change) in changes.iter().enumerate() {
        holders.extend(change.job.held_gpus().iter().map(|gpu| (*gpu, index)));
    }

    let mut sets = UnionFind::new(changes.len());
    for (index, change) in changes.iter().enumerate() {
        if let Some(GpuPlacement(gpus)) = change.target {
            for holder in gpus.iter().filter_map(|gpu| holders.get(gpu)) {
                sets.union(index, *holder);
            }
        }
    }

    let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for index in 0..changes.len() {
        groups.entry(sets.root(index)).or_default().push(index);
    }
    groups.into_values()
}

/// Returns a predicate on job indices: would this unplaced job fit on one GPU kind if all movable jobs left? It is
/// false for a job that was `chosen` but could not be placed, and for a gang that fits only across kinds.
pub fn waits_for_capacity<'f>(
    fleet: &'f GpuFleet<'_>,
    placements: &'f BTreeMap<JobId, GpuPlacement>,
    chosen: impl Iterator<Item = usize>,
) -> impl Fn(usize) -> bool + 'f {
    let movable = fleet.movable_gpus();
    let is_placed = |index: &usize| placements.contains_key(&fleet.jobs[*index].job.id);
    let unplaced: BTreeSet<usize> = chosen.filter(|index| !is_placed(index)).collect();
    move |index| {
        let job = &fleet.jobs[index];
        let would_fit = |(kind, movable): (&GpuKind, &u32)| {
            let gpus = (*movable).min(kind.usable_gpus(&job.worker_request()));
            gpus >= job.min_gpus() && job.suits(kind)
        };
        !unplaced.contains(&index) && fleet.kinds.iter().zip(&movable).any(would_fit)
    }
}

/// Returns bundles for the pending jobs without a placement. Plain gangs for which `waits` holds are told to wait, with
/// `reason`. All others go to the planner, which places them or explains their wait.
pub fn unplaced_bundles(
    fleet: &GpuFleet<'_>,
    placements: &BTreeMap<JobId, GpuPlacement>,
    waits: impl Fn(usize) -> bool,
    reason: &str,
) -> Vec<ProposedBundle> {
    let mut bundles = Vec::new();
    for (index, job) in fleet.jobs.iter().enumerate() {
        let id = job.job.id;
        if job.allocation.is_some() || placements.contains_key(&id) {
            continue;
        }
        if waits(index) && !job.is_irregular {
            bundles.push(ProposedBundle {
                actions: vec![PolicyAction::Wait(id)],
                score: 0.0,
                reason: reason.to_owned(),
            });
        } else {
            bundles.push(ProposedBundle::start(id));
        }
    }
    bundles.extend(fleet.unmanaged.iter().copied().map(ProposedBundle::start));
    bundles
}

/// An unpinned job whose target placement differs from its allocation.
struct PlacementChange<'a> {
    job: &'a ManagedJob<'a>,
    target: Option<&'a GpuPlacement>,
}

fn changes<'a>(
    fleet: &'a GpuFleet<'_>,
    placements: &'a BTreeMap<JobId, GpuPlacement>,
) -> Vec<PlacementChange<'a>> {
    let mut changes = Vec::new();
    for job in fleet.jobs.iter().filter(|job| !job.pinned) {
        let target = placements.get(&job.job.id);
        let held = job.allocation.as_ref().map(|allocation| &allocation.gpus);
        if held != target.map(|GpuPlacement(gpus)| gpus) {
            changes.push(PlacementChange { job, target });
        }
    }
    changes
}

impl PlacementChange<'_> {
    fn action(&self) -> PolicyAction {
        let id = self.job.job.id;
        match (&self.job.allocation, self.target) {
            (_, None) => PolicyAction::Stop(id),
            (None, Some(_)) if self.job.is_irregular => PolicyAction::Start {
                job: id,
                workers: None,
                slots: None,
            },
            (None, Some(placement)) => PolicyAction::Start {
                job: id,
                workers: Some(vec![placement.0.len() as u32]),
                slots: Some(placement.task_placements()),
            },
            (Some(_), Some(placement)) => PolicyAction::Resize {
                job: id,
                workers: vec![placement.0.len() as u32],
                slots: Some(placement.task_placements()),
            },
        }
    }
}

/// Disjoint sets with path halving. A set's root is its smallest member.
struct UnionFind {
    parents: Vec<usize>,
}

impl UnionFind {
    fn new(count: usize) -> Self {
        Self {
            parents: (0..count).collect(),
        }
    }

    fn root(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }

    fn union(&mut self, a: usize, b: usize) {
        let a = self.root(a);
        let b = self.root(b);
        self.parents[a.max(b)] = a.min(b);
    }
}
