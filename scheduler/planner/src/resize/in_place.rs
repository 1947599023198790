//! A job that can regroup keeps as many of its tasks as its new size allows.

use berth_state::Job;
use berth_types::{Rank, TaskPlacement};

use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::place::largest_of;
use crate::queues::most_workers;
use crate::round::{Round, StartRequest};

/// The places of a job's workers, in the order of the program's ranks.
pub(crate) fn workers_of(job: &Job) -> Vec<TaskPlacement> {
    let workers = job.attempt.iter().flat_map(|attempt| attempt.workers());
    workers.map(|task| task.placement.clone()).collect()
}

/// The largest size up to so many workers that a job's gang supports.
pub(crate) fn listed_size(job: &Job, workers: usize) -> usize {
    let group = job.only_gang().zip(u32::try_from(workers).ok());
    group.map_or(workers, |(group, workers)| {
        group.round_down(workers) as usize
    })
}

/// The same places with ranks from 0, as a start has them.
pub(crate) fn numbered(mut places: Vec<TaskPlacement>) -> Vec<TaskPlacement> {
    for (place, rank) in places.iter_mut().zip(0..) {
        place.rank = Rank(rank);
    }
    places
}

/// Which tasks can go on if a job gets these places. Theirs are put first then. None if it has to restart.
pub(crate) fn keep(job: &Job, least: u32, places: &mut Vec<TaskPlacement>) -> Vec<Rank> {
    let Some(own) = job.generation().filter(|_| job.can_regroup(false)) else {
        return Vec::new();
    };
    let (workers, mut new) = (workers_of(job), places.clone());
    let mut kept = Vec::new();
    for old in &workers {
        let is_same = |new: &TaskPlacement| (old.node, &old.gpus) == (new.node, &new.gpus);
        if let Some(at) = new.iter().position(is_same) {
            new.remove(at);
            kept.push(old.clone());
        }
    }
    let keeps: Vec<Rank> = kept.iter().map(|place| place.rank).collect();
    let members = own
        .members
        .iter()
        .filter(|rank| keeps.contains(rank))
        .count();
    let is_possible = keeps.first() == own.members.first()
        && (kept.len() < workers.len() || !new.is_empty())
        && job.can_regroup(!new.is_empty())
        && (members == own.members.len()
            || members >= least as usize && listed_size(job, members) == members);
    if !is_possible {
        return Vec::new();
    }
    kept.append(&mut new);
    *places = numbered(kept);
    keeps
}

/// A policy's places with the job's own GPUs instead of others of the same node, unless `is_taken` says so of them.
pub(crate) fn with_own_gpus(
    job: &Job,
    slots: &[TaskPlacement],
    is_taken: impl Fn(&TaskPlacement) -> bool,
) -> Vec<TaskPlacement> {
    let workers = workers_of(job);
    let mut slots = slots.to_vec();
    for old in workers.iter().filter(|old| !is_taken(old)) {
        if slots.iter().any(|slot| overlap(slot, old)) {
            continue;
        }
        let is_new = |slot: &&mut TaskPlacement| {
            slot.node == old.node && !workers.iter().any(|own| overlap(slot, own))
        };
        if let Some(slot) = slots.iter_mut().find(is_new) {
            slot.gpus.clone_from(&old.gpus);
        }
    }
    slots
}

pub(crate) fn overlap(one: &TaskPlacement, other: &TaskPlacement) -> bool {
    let has = |gpu: u16| other.gpus.iter().any(|share| share.gpu == gpu);
    one.node == other.node && one.gpus.iter().any(|share| has(share.gpu))
}

impl Round<'_> {
    /// The first workers of a job, and more where there is room. What it holds has been given back. `None` if that does not come to
    /// the size that is asked for.
    pub(crate) fn around_workers(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
    ) -> Option<Vec<TaskPlacement>> {
        let spec = self.view.state.next_spec(job);
        let (least, most) = match request.workers {
            Some(workers) => (*workers.first()?, *workers.first()?),
            None => (
                spec.min_workers(),
                *most_workers(spec, self.headroom(job)).first()?,
            ),
        };
        let mut places = workers_of(job);
        places.truncate(most as usize);
        if places.len() < most as usize {
            self.capacity.take(&spec.groups, &places, Leeway::ALL);
            let more = self.more_places(job, shape, &places, most);
            self.capacity.give(&spec.groups, &places);
            places.extend(more);
        }
        places.truncate(listed_size(job, places.len()));
        (places.len() >= least as usize).then(|| numbered(places))
    }

    /// As many places as there are beside those that a job has, up to `most` in all.
    pub(crate) fn more_places(
        &mut self,
        job: &Job,
        shape: ShapeId,
        has: &[TaskPlacement],
        most: u32,
    ) -> Vec<TaskPlacement> {
        self.search_behind_holds(job);
        let leeway = self.leeway(job);
        let shape = self.shapes.get(shape);
        let mut groups = shape.groups.to_vec();
        let more = most.saturating_sub(u32::try_from(has.len()).unwrap_or(u32::MAX));
        let Some(group) = groups.first_mut().filter(|_| more > 0) else {
            return Vec::new();
        };
        (group.min_workers, group.max_workers) = (1, more);
        group.sizes.clear();
        let per_node = group.resources.per_node as usize;
        let mut full: Vec<_> = has
            .iter()
            .map(|place| place.node)
            .filter(|_| per_node > 0)
            .collect();
        full.sort_unstable();
        full.dedup();
        self.capacity.set_closed(&full, true);
        let found = largest_of(
            &self.capacity,
            &shape.with(&groups),
            vec![more],
            leeway,
            &mut self.checks,
        );
        self.capacity.set_closed(&full, false);
        found.map_or_else(Vec::new, |found| found.tasks)
    }

    /// Finds places for the workers that attempts lack, after a loss or where kept places have fallen through.
    pub(crate) fn replace_workers(&mut self) {
        if self.view.state.resizable.is_empty() {
            return;
        }
        for id in self.index.short(&self.view.state) {
            let Some(job) = self.evictable(*id) else {
                continue;
            };
            let why = "gets the workers that it lacks";
            let request = StartRequest {
                job: *id,
                workers: None,
                slots: None,
                why: "",
            };
            let _ = self.try_bundle(&[job], &[(job, request)], &[], why);
        }
    }
}
