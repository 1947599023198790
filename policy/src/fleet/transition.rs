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
    let mut holders: BTreeMap<(NodeId, u16), usize> = BTreeMap::new();
    for (index, (job, _)) in changes.iter().enumerate() {
        let gpus = job
            .allocation
            .iter()
            .flat_map(|allocation| &allocation.gpus);
        holders.extend(gpus.map(|gpu| (*gpu, index)));
    }
    let mut groups = UnionFind::new(changes.len());
    for (index, (_, placement)) in changes.iter().enumerate() {
        let gpus = placement.iter().flat_map(|placement| &placement.0);
        for holder in gpus.filter_map(|gpu| holders.get(gpu)) {
            groups.union(index, *holder);
        }
    }
    let mut bundles: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for index in 0..changes.len() {
        bundles.entry(groups.root(index)).or_default().push(index);
    }
    let has_placement =
        |members: &Vec<usize>| members.iter().any(|&member| changes[member].1.is_some());
    let bundles = bundles.into_values().filter(has_placement);
    let bundle = |members: Vec<usize>| ProposedBundle {
        actions: members
            .iter()
            .map(|&member| action(&changes[member]))
            .collect(),
        score: 0.0,
        reason: match members.as_slice() {
            [single] => reason(changes[*single].0),
            _ => String::new(),
        },
    };
    bundles.map(bundle).collect()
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
            gpus >= job.gpu_range.0 && job.suits(kind)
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
    let jobs = fleet
        .jobs
        .iter()
        .enumerate()
        .filter(|(_, job)| job.allocation.is_none());
    let unplaced = jobs.filter(|(_, job)| !placements.contains_key(&job.job.id));
    let bundles = unplaced.map(|(index, job)| {
        if waits(index) && !job.is_irregular {
            ProposedBundle {
                actions: vec![PolicyAction::Wait(job.job.id)],
                score: 0.0,
                reason: reason.to_owned(),
            }
        } else {
            ProposedBundle::start(job.job.id)
        }
    });
    let unmanaged = fleet
        .unmanaged
        .iter()
        .map(|job| ProposedBundle::start(*job));
    bundles.chain(unmanaged).collect()
}

type PlacementChange<'f, 'a> = (&'f ManagedJob<'a>, Option<&'f GpuPlacement>);

/// Returns the unpinned jobs whose target placement differs from their allocation.
fn changes<'f, 'a>(
    fleet: &'f GpuFleet<'a>,
    placements: &'f BTreeMap<JobId, GpuPlacement>,
) -> Vec<PlacementChange<'f, 'a>> {
    let jobs = fleet.jobs.iter().filter(|job| !job.pinned);
    let targets = jobs.map(|job| (job, placements.get(&job.job.id)));
    targets
        .filter(|(job, placement)| match (&job.allocation, placement) {
            (None, None) => false,
            (Some(allocation), Some(placement)) => allocation.gpus != placement.0,
            _ => true,
        })
        .collect()
}

fn action((job, placement): &PlacementChange<'_, '_>) -> PolicyAction {
    let id = job.job.id;
    match (&job.allocation, placement) {
        (_, None) => PolicyAction::Stop(id),
        (None, Some(_)) if job.is_irregular => PolicyAction::Start {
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

struct UnionFind(Vec<usize>);

impl UnionFind {
    fn new(count: usize) -> Self {
        Self((0..count).collect())
    }

    fn root(&mut self, mut index: usize) -> usize {
        while self.0[index] != index {
            self.0[index] = self.0[self.0[index]];
            index = self.0[index];
        }
        index
    }

    fn union(&mut self, a: usize, b: usize) {
        let a = self.root(a);
        let b = self.root(b);
        self.0[a.max(b)] = a.min(b);
    }
}
