//! `best-fit-decreasing`: the order of `fifo`, with all of a round's jobs placed together so that nodes fill up.
//!
//! Source: Johnson, "Fast algorithms for bin packing", Journal of Computer and System Sciences 8 (1974).
//!
//! The first pass admits jobs by priority and arrival, as `fifo` does. The second places them again, largest first,
//! each on the node that it leaves fullest. Small jobs then fill gaps instead of breaking up nodes that a larger job in
//! the same round needs whole. If the second pass cannot place every admitted job, the first pass's placements stand.
//!
//! Deviations: bins are multi-dimensional (GPUs, CPUs, memory), and size is measured in GPUs first. Jobs that the
//! planner backfills may get other placements than those proposed.

use std::cmp::Reverse;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle,
};
use berth_planner::{
    BackfillMask, ClusterCapacity, Job, JobPlacement, ShapeId, ShapeTable, place, place_largest,
};
use berth_types::{JobId, TaskPlacement, WorkerResources};
use rand_chacha::ChaCha8Rng;

use crate::proposals::pending_jobs;

/// Limit on jobs placed per round. A plan holds no more starts than this.
const MAX_PLACED: usize = 512;

/// The `best-fit-decreasing` policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct BestFitDecreasing;

/// A job that fits, with its placement so far.
struct AdmittedJob<'a> {
    job: &'a Job,
    shape: ShapeId,
    placed: JobPlacement,
}

impl Policy for BestFitDecreasing {
    fn name(&self) -> &str {
        "best-fit-decreasing"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let free = ClusterCapacity::from_state(&view.state);
        let mut shapes = ShapeTable::new();
        let mut admitted = admit(view, free.clone(), &mut shapes);
        if let Some(tighter) = repack(&admitted, free, &shapes) {
            for (entry, placed) in admitted.iter_mut().zip(tighter) {
                entry.placed = placed;
            }
        }

        // The admitted jobs are a subsequence of the queue.
        let mut entries = admitted.into_iter().peekable();
        let mut bundles = Vec::with_capacity(view.state.pending.len());
        for key in &view.state.pending {
            bundles.push(match entries.next_if(|entry| entry.job.id == key.job) {
                Some(entry) => start_at(key.job, entry.placed.tasks),
                None => ProposedBundle::start(key.job),
            });
        }
        Proposal {
            bundles,
            backfill: BackfillMode::BehindReservation,
            ..Proposal::default()
        }
    }
}

/// Returns the pending jobs that fit together, in queue order.
fn admit<'a>(
    view: &'a ClusterSnapshot,
    mut capacity: ClusterCapacity,
    shapes: &mut ShapeTable<'a>,
) -> Vec<AdmittedJob<'a>> {
    let mut admitted = Vec::new();
    // By shape. Capacity only shrinks, so a shape that did not fit need not be tried again.
    let mut failed: Vec<bool> = Vec::new();
    let mut checks = 0;
    for job in pending_jobs(view) {
        if admitted.len() >= MAX_PLACED {
            break;
        }
        if job.not_before_ms > view.now_ms || view.state.nominations.contains_key(&job.id) {
            continue;
        }
        let shape = shapes.intern(&job.spec, &capacity);
        failed.resize(shapes.len(), false);
        if failed[shape.index()] {
            continue;
        }
        match place_largest(&capacity, shapes.get(shape), BackfillMask::ALL, &mut checks) {
            Some(placed) => {
                capacity.allocate(&job.spec.groups, &placed.tasks, BackfillMask::ALL);
                admitted.push(AdmittedJob { job, shape, placed });
            }
            None => failed[shape.index()] = true,
        }
    }
    admitted
}

/// Places the admitted jobs again at the same sizes, largest first. Returns `None` if any does not fit.
fn repack(
    admitted: &[AdmittedJob<'_>],
    mut capacity: ClusterCapacity,
    shapes: &ShapeTable<'_>,
) -> Option<Vec<JobPlacement>> {
    let mut order: Vec<usize> = (0..admitted.len()).collect();
    order.sort_by_cached_key(|&index| Reverse(demand(&admitted[index])));
    let mut packed: Vec<Option<JobPlacement>> = vec![None; admitted.len()];
    let mut checks = 0;
    for index in order {
        let entry = &admitted[index];
        let shape = shapes.get(entry.shape);
        let sizes = &entry.placed.sizes;
        let placed = place(&capacity, shape, sizes, BackfillMask::ALL, &mut checks)?;
        capacity.allocate(shape.groups, &placed.tasks, BackfillMask::ALL);
        packed[index] = Some(placed);
    }
    packed.into_iter().collect()
}

/// Sort key: total GPUs, then GPUs of the largest worker, then total CPUs.
fn demand(entry: &AdmittedJob<'_>) -> (u64, u32, u64) {
    let groups = &entry.job.spec.groups;
    let total = |amount: fn(&WorkerResources) -> u32| -> u64 {
        groups
            .iter()
            .zip(&entry.placed.sizes)
            .map(|(group, &size)| u64::from(amount(&group.resources)) * u64::from(size))
            .sum()
    };
    let largest_worker = groups.iter().map(|group| group.resources.milligpu).max();
    (
        total(|worker| worker.milligpu),
        largest_worker.unwrap_or(0),
        total(|worker| worker.millicpu),
    )
}

fn start_at(job: JobId, slots: Vec<TaskPlacement>) -> ProposedBundle {
    ProposedBundle {
        actions: vec![PolicyAction::Start {
            job,
            workers: None,
            slots: Some(slots),
        }],
        score: 0.0,
        reason: String::new(),
    }
}
