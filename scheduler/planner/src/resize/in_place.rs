//! In-place resizing. A job that can regroup, or change its workers without a restart, keeps as many of its tasks
//! running as its new size allows. Lost workers are replaced in the same way.

use std::collections::BTreeSet;

use berth_state::{Job, State};
use berth_types::{NodeId, Rank, TaskPlacement};

use crate::capacity::BackfillMask;
use crate::capacity::shape::ShapeId;
use crate::place::place_largest_up_to;
use crate::queues::max_sizes_within;
use crate::round::{SchedulingRound, StartRequest};

/// Returns the placements of a job's workers, in the order of the program's ranks.
pub(crate) fn worker_placements(job: &Job) -> Vec<TaskPlacement> {
    let workers = job.attempt.iter().flat_map(|attempt| attempt.workers());
    workers.map(|task| task.placement.clone()).collect()
}

/// Rounds `workers` down to a size that the job's gang supports.
pub(crate) fn supported_size(job: &Job, workers: usize) -> usize {
    match (job.sole_gang(), u32::try_from(workers)) {
        (Some(group), Ok(workers)) => group.round_down(workers) as usize,
        _ => workers,
    }
}

/// Numbers the ranks from 0, as a start requires.
pub(crate) fn renumber_ranks(mut placements: Vec<TaskPlacement>) -> Vec<TaskPlacement> {
    for (task, rank) in placements.iter_mut().zip(0..) {
        task.rank = Rank(rank);
    }
    placements
}

/// Returns the ranks that can keep running under `placements`, and moves them to the front of it. The result is empty
/// if the job must restart.
pub(crate) fn keep_running_tasks(
    state: &State,
    job: &Job,
    min_workers: u32,
    placements: &mut Vec<TaskPlacement>,
) -> Vec<Rank> {
    let generation = match job.generation() {
        Some(generation) if job.can_regroup(false) => generation,
        _ => return Vec::new(),
    };
    let workers = worker_placements(job);
    let mut added = placements.clone();
    let mut kept = Vec::new();
    for old in &workers {
        let is_same = |task: &TaskPlacement| (old.node, &old.gpus) == (task.node, &task.gpus);
        if let Some(index) = added.iter().position(is_same) {
            added.remove(index);
            kept.push(old.clone());
        }
    }

    let kept_ranks: Vec<Rank> = kept.iter().map(|task| task.rank).collect();
    let kept_members = generation
        .members
        .iter()
        .filter(|rank| kept_ranks.contains(rank))
        .count();
    let grows = !added.is_empty();
    let is_changed = grows || kept.len() < workers.len();
    // The first member hosts the rendezvous.
    let keeps_first_member = kept_ranks.first() == generation.members.first();
    // The members that stay must be able to train until the new workers have joined.
    let has_valid_size = kept_members == generation.members.len()
        || (kept_members >= min_workers as usize
            && supported_size(job, kept_members) == kept_members);
    if !(is_changed && keeps_first_member && has_valid_size && job.can_regroup(grows)) {
        return Vec::new();
    }
    if !fits_sandboxes(state, job, &kept, &added) {
        return Vec::new();
    }
    kept.append(&mut added);
    *placements = renumber_ranks(kept);
    kept_ranks
}

/// True if the `added` workers can join the `kept` ones despite GPU isolation. A worker can open all GPUs that its
/// attempt has had on the node before it starts, and no later ones. NCCL fails if a rank cannot open a neighbour's GPU.
pub(crate) fn fits_sandboxes(
    state: &State,
    job: &Job,
    kept: &[TaskPlacement],
    added: &[TaskPlacement],
) -> bool {
    let has_image = job
        .spec
        .setup
        .as_ref()
        .is_some_and(|setup| setup.image.is_some());
    let nodes: BTreeSet<NodeId> = added.iter().map(|task| task.node).collect();
    nodes
        .iter()
        .filter_map(|id| state.nodes.get(id))
        .all(|node| {
            let is_isolated = node.spec.hides_gpus || (has_image && !node.spec.simulated_gpus);
            if !is_isolated {
                return true;
            }
            let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
            let earlier = gpus_on(node.id, tasks.map(|task| &task.placement));
            let new = gpus_on(node.id, added.iter());
            if kept.iter().any(|task| task.node == node.id) {
                new.is_subset(&earlier)
            } else {
                // The GPUs of former workers may be another job's by now.
                earlier.is_subset(&new)
            }
        })
}

fn gpus_on<'a>(node: NodeId, tasks: impl Iterator<Item = &'a TaskPlacement>) -> BTreeSet<u16> {
    let shares = tasks
        .filter(|task| task.node == node)
        .flat_map(|task| &task.gpus);
    shares.map(|share| share.gpu).collect()
}

/// Adjusts a policy's slots to use the job's current GPUs rather than others of the same node, unless `is_taken` rules
/// them out.
pub(crate) fn prefer_current_gpus(
    job: &Job,
    slots: &[TaskPlacement],
    is_taken: impl Fn(&TaskPlacement) -> bool,
) -> Vec<TaskPlacement> {
    let workers = worker_placements(job);
    let mut slots = slots.to_vec();
    for old in workers.iter().filter(|old| !is_taken(old)) {
        if slots.iter().any(|slot| shares_gpu(slot, old)) {
            continue;
        }
        let is_new = |slot: &&mut TaskPlacement| {
            slot.node == old.node && !workers.iter().any(|worker| shares_gpu(slot, worker))
        };
        if let Some(slot) = slots.iter_mut().find(is_new) {
            slot.gpus.clone_from(&old.gpus);
        }
    }
    slots
}

pub(crate) fn shares_gpu(a: &TaskPlacement, b: &TaskPlacement) -> bool {
    let is_used = |gpu: u16| b.gpus.iter().any(|share| share.gpu == gpu);
    a.node == b.node && a.gpus.iter().any(|share| is_used(share.gpu))
}

impl SchedulingRound<'_> {
    /// Keeps a job's first workers and adds more where they fit. The caller must have released the job's resources.
    /// Returns `None` if the requested size cannot be reached.
    pub(crate) fn place_around_workers(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
    ) -> Option<Vec<TaskPlacement>> {
        let spec = self.view.state.next_spec(job);
        let (min_workers, max_workers) = match request.workers {
            Some(workers) => (*workers.first()?, *workers.first()?),
            None => (
                spec.min_workers(),
                *max_sizes_within(spec, self.headroom(job)).first()?,
            ),
        };
        let mut placements = worker_placements(job);
        placements.truncate(max_workers as usize);
        if placements.len() < max_workers as usize {
            // Occupy the kept workers' resources during the search.
            self.capacity
                .allocate(&spec.groups, &placements, BackfillMask::ALL);
            let extra = self.place_extra_workers(job, shape, &placements, max_workers);
            self.capacity.release(&spec.groups, &placements);
            placements.extend(extra);
        }
        placements.truncate(supported_size(job, placements.len()));
        (placements.len() >= min_workers as usize).then(|| renumber_ranks(placements))
    }

    /// Places as many additional workers as fit, up to `max_workers` including `current`.
    pub(crate) fn place_extra_workers(
        &mut self,
        job: &Job,
        shape: ShapeId,
        current: &[TaskPlacement],
        max_workers: u32,
    ) -> Vec<TaskPlacement> {
        self.prepare_search_with_holds(job);
        let mask = self.backfill_mask(job);
        let shape = self.shapes.get(shape);
        let mut groups = shape.groups.to_vec();
        let extra = max_workers.saturating_sub(u32::try_from(current.len()).unwrap_or(u32::MAX));
        if extra == 0 || groups.is_empty() {
            return Vec::new();
        }
        // The gang's size rules apply to the total, not to the additional workers.
        let group = &mut groups[0];
        group.min_workers = 1;
        group.max_workers = extra;
        group.sizes.clear();

        // The search cannot count current workers towards a per-node limit, so it skips their nodes.
        let mut occupied = Vec::new();
        if group.resources.per_node > 0 {
            occupied.extend(current.iter().map(|task| task.node));
        }
        occupied.sort_unstable();
        occupied.dedup();
        let mut shape = shape.with_groups(&groups);
        if let Some(zone) = current.iter().find_map(|task| self.capacity.zone_of(task)) {
            shape = self.capacity.restrict_to_zone(&shape, zone);
        }
        self.capacity.set_closed(&occupied, true);
        let found =
            place_largest_up_to(&self.capacity, &shape, vec![extra], mask, &mut self.checks);
        self.capacity.set_closed(&occupied, false);
        found.map_or_else(Vec::new, |found| found.tasks)
    }

    /// Places the workers that attempts lack after a loss or a failed nomination.
    pub(crate) fn replace_missing_workers(&mut self) {
        if self.view.state.resizable.is_empty() {
            return;
        }
        for id in self.index.missing_workers(&self.view.state) {
            let Some(job) = self.evictable(*id) else {
                continue;
            };
            let reason = "gets the workers that it lacks";
            let request = StartRequest::any_size(*id);
            // A refusal changes nothing, and the next round tries again.
            let _ = self.try_bundle(&[job], &[(job, request)], &[], reason);
        }
    }
}
