//! Room for pending jobs that are no plain gang: parts of GPUs, several GPUs a worker, several groups, or only certain nodes.
//!
//! A count of GPUs does not tell whether such a job fits, and room that it cannot use would be taken from others for nothing. So the
//! planner's own search says on which kinds it can start, and who has to leave for it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::View;
use berth_planner::{Job, ShapeId};
use berth_types::{MILLI, NodeId};

use super::host::Host;
use super::inventory::{Fleet, Kind, Managed};
use super::placement::Share;
use crate::scratch_capacity::{Clearing, Scratch};

/// Time in which a job finds a place on a part of a GPU, if there is one for it.
const NEW_MS: u64 = 120_000;
/// Most node checks of one step, about 20 ns each. Jobs beyond them get what the planner finds free.
const MAX_CHECKS: u64 = 1_000_000;

/// What such a job takes from those that are seated after it.
pub(super) struct Taken {
    /// Its GPUs, and one of each job that has to leave for its CPUs or its memory.
    pub(super) gpus: Vec<(NodeId, u16)>,
    /// Who has to leave, by index.
    evicted: Vec<usize>,
    /// By task.
    pub(super) hosts: Vec<(NodeId, Host)>,
}

impl<'a> Fleet<'a> {
    /// The same, with pending jobs of other shapes among those that GPUs are shared out to, each with as many as it needs at
    /// least. Who is pinned has to be known by now.
    pub fn with_others(mut self) -> Self {
        let view = self.view;
        let nodes = view.state.nodes.values().filter(|n| n.is_schedulable());
        let gpus = nodes.flat_map(|node| &node.gpus).filter(|gpu| !gpu.blocked);
        let parts = gpus.map(|gpu| MILLI.saturating_sub(gpu.milligpu));
        let largest = parts.filter(|part| *part < MILLI).max().unwrap_or(0);
        let mut others = Vec::new();
        for id in std::mem::take(&mut self.others) {
            let job = view.state.jobs.get(&id);
            match job.and_then(|job| other(job, view, largest)) {
                Some(job) => others.push(job),
                None => self.others.push(id),
            }
        }
        self.find_kinds(&mut others);
        self.jobs.extend(others);
        self.jobs.sort_by_key(|job| job.job.id);
        self
    }

    /// Notes the kinds on which each would fit if all left that are free to change.
    fn find_kinds(&self, others: &mut [Managed<'a>]) {
        if others.is_empty() {
            return;
        }
        let mut scratch = self.closed();
        for job in self.jobs.iter().filter(|job| !job.pinned) {
            scratch.give_up(job.job);
        }
        let nodes: Vec<Vec<NodeId>> = self.kinds.iter().map(node_ids).collect();
        let mut known: BTreeMap<ShapeId, Vec<usize>> = BTreeMap::new();
        for job in others {
            let shape = scratch.shape(job.job);
            let fits = |kind: &usize| {
                if scratch.checks() >= MAX_CHECKS {
                    return false;
                }
                scratch.set_closed(&nodes[*kind], false);
                let found = scratch.fit_least(shape);
                scratch.set_closed(&nodes[*kind], true);
                found.is_some()
            };
            let kinds = || (0..nodes.len()).filter(fits).collect();
            job.fits_on
                .clone_from(known.entry(shape).or_insert_with(kinds));
        }
    }

    /// What is free, with the nodes of all kinds left out of searches.
    fn closed(&self) -> Scratch<'a> {
        let mut scratch = Scratch::of(self.view);
        for kind in &self.kinds {
            scratch.set_closed(&node_ids(kind), true);
        }
        scratch
    }

    /// Places for the jobs of other shapes among these, by index. One is left out if it does not fit, or if somebody would have to
    /// leave for it although there is free room on another kind: the planner finds that.
    pub(super) fn place_others(&self, shares: &[(usize, Share)]) -> BTreeMap<usize, Taken> {
        let mut others: Vec<&(usize, Share)> = shares.iter().collect();
        others.retain(|(job, _)| self.jobs[*job].is_other);
        let mut places = BTreeMap::new();
        if others.is_empty() {
            return places;
        }
        others.sort_by_key(|(job, share)| {
            let priority = self.jobs[*job].job.spec.priority;
            (share.kind, Reverse(priority), Reverse(share.gpus))
        });
        let (mut on_kind, mut anywhere) = (self.closed(), Scratch::of(self.view));
        for jobs in others.chunk_by(|a, b| a.1.kind == b.1.kind) {
            let kind = jobs[0].1.kind;
            let nodes = node_ids(&self.kinds[kind]);
            let mut movable = self.movable(kind, shares);
            on_kind.set_closed(&nodes, false);
            for (index, _) in jobs {
                let job = self.jobs[*index].job;
                let Some(found) = clear(job, &movable, &mut on_kind, &mut anywhere) else {
                    continue;
                };
                movable.retain(|(_, job)| found.evicted.iter().all(|gone| gone.id != job.id));
                places.insert(*index, self.taken(job, &found));
            }
            on_kind.set_closed(&nodes, true);
        }
        places
    }

    /// Who may have to leave a kind, and whether it is to keep its share. First who changes anyway, then who is to go without,
    /// and of those that keep theirs the lowest priority and the smallest.
    fn movable(&self, kind: usize, shares: &[(usize, Share)]) -> Vec<(bool, &'a Job)> {
        let shares: BTreeMap<usize, Share> = shares.iter().copied().collect();
        let free = self.jobs.iter().enumerate().filter(|(_, job)| !job.pinned);
        let ranked = free.filter_map(|(index, job)| {
            let (_, gpus) = job.share().filter(|(own, _)| *own == kind)?;
            let next = shares.get(&index);
            let keeps = next == Some(&Share { kind, gpus });
            let priority = job.job.spec.priority;
            Some((keeps, next.is_none(), priority, gpus, Reverse(index)))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        let job = |(keeps, .., Reverse(index)): (_, _, _, _, Reverse<usize>)| {
            (keeps, &**self.jobs[index].job)
        };
        ranked.into_iter().map(job).collect()
    }

    fn taken(&self, job: &Job, found: &Clearing<'_>) -> Taken {
        let tasks = &found.placed.tasks;
        let mut gpus = Vec::new();
        let mut hosts = Vec::new();
        for task in tasks {
            gpus.extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
            let resources = &job.spec.groups[usize::from(task.group)].resources;
            hosts.push((task.node, Host::needed(resources)));
        }
        let evicted = found.evicted.iter().filter_map(|job| self.position(job.id));
        let evicted: Vec<usize> = evicted.collect();
        for held in evicted
            .iter()
            .filter_map(|index| self.jobs[*index].held.as_ref())
        {
            if !held.gpus.iter().any(|gpu| gpus.contains(gpu)) {
                gpus.extend(held.gpus.first());
            }
        }
        gpus.sort_unstable();
        gpus.dedup();
        Taken {
            gpus,
            evicted,
            hosts,
        }
    }

    /// The shares of plain gangs beside these places. Who was to keep its share and is in the way gives it to an equal job that
    /// was to go without and is not in the way: else it would restart in that one's place, and both would lose work.
    pub(super) fn beside(
        &self,
        others: &BTreeMap<usize, Taken>,
        shares: &[(usize, Share)],
    ) -> Vec<(usize, Share)> {
        let plain = shares.iter().filter(|(job, _)| !self.jobs[*job].is_other);
        let mut shares: Vec<(usize, Share)> = plain.copied().collect();
        let evicted = others.values().flat_map(|taken| &taken.evicted);
        let evicted: BTreeSet<usize> = evicted.copied().collect();
        if evicted.is_empty() {
            return shares;
        }
        let held =
            |job: usize| (self.jobs[job].share()).map(|(kind, gpus)| (job, Share { kind, gpus }));
        let priority = |job: usize| self.jobs[job].job.spec.priority;
        let chosen: BTreeSet<usize> = shares.iter().map(|(job, _)| *job).collect();
        let without =
            (0..self.jobs.len()).filter(|job| !chosen.contains(job) && !evicted.contains(job));
        let mut without: Vec<(usize, Share)> = without.filter_map(held).collect();
        for own in &mut shares {
            let is_in_the_way = evicted.contains(&own.0) && held(own.0) == Some(*own);
            let is_equal =
                |other: &(usize, Share)| other.1 == own.1 && priority(other.0) >= priority(own.0);
            if is_in_the_way && let Some(at) = without.iter().position(is_equal) {
                *own = without.swap_remove(at);
            }
        }
        shares
    }
}

/// Takes a place for a job on the kind that is open, in both copies of what is free. Nobody with a higher priority loses a share
/// for it.
fn clear<'a>(
    job: &'a Job,
    movable: &[(bool, &'a Job)],
    on_kind: &mut Scratch<'a>,
    anywhere: &mut Scratch<'a>,
) -> Option<Clearing<'a>> {
    if on_kind.checks() + anywhere.checks() >= MAX_CHECKS {
        return None;
    }
    let (shape, same) = (on_kind.shape(job), anywhere.shape(job));
    let mut found = on_kind.fit_least(shape);
    let mut is_elsewhere = false;
    if found.is_none() {
        found = anywhere.fit_least(same);
        is_elsewhere = found.is_some();
    }
    let found = found.or_else(|| {
        let yields =
            |(keeps, other): &&(bool, &Job)| !keeps || other.spec.priority <= job.spec.priority;
        let victims: Vec<&Job> = movable.iter().filter(yields).map(|(_, job)| *job).collect();
        on_kind.clear(shape, &victims)
    })?;
    on_kind.carry_out(shape, &found);
    anywhere.carry_out(same, &found);
    (!is_elsewhere).then_some(found)
}

fn node_ids(kind: &Kind) -> Vec<NodeId> {
    kind.nodes.iter().map(|node| node.node).collect()
}

/// A pending job of another shape than a plain gang, if it has to have GPUs that are free or are made free. Who has just come
/// and asks for less than the largest part that is left of a GPU may find its place there.
fn other<'a>(job: &'a Arc<Job>, view: &'a View, largest: u32) -> Option<Managed<'a>> {
    let is_new = view.now_ms.saturating_sub(job.submitted_ms) < NEW_MS;
    let mut gpus = 0_u32;
    for group in &job.spec.groups {
        let workers = group.min_workers.max(1);
        let more = match group.resources.milligpu {
            0 => 0,
            part if part <= largest && is_new => 0,
            part if part < MILLI => workers.div_ceil(MILLI / part),
            _ => workers.saturating_mul(group.resources.devices()),
        };
        gpus = more.saturating_add(gpus);
    }
    let is_free = gpus > 0 && job.fencing.is_none() && !job.spec.start_now;
    is_free.then(|| Managed {
        job,
        insight: view.insights.get(&job.id),
        bounds: (gpus, gpus),
        held: None,
        pinned: job.not_before_ms > view.now_ms || view.state.reservations.contains_key(&job.id),
        spared: 0,
        is_other: true,
        fits_on: Vec::new(),
        only_on: None,
        stays: false,
    })
}
