//! Plans: each bundle is checked again with integers only, and carried out or refused whole.
//!
//! A leader plans on a copy of the state that may be behind by the time the plan is committed, and a plan may come from
//! a leader that was deposed meanwhile. So nothing of it is trusted.

mod capacity;
mod error;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{AttemptPhase, JobId, JobSpec, TaskPlacement};

use super::{CommandResult, MAX_RESERVATIONS, Rejection, transition::Transition};
use crate::command::{Bundle, Eviction, Start};
use crate::{Claim, Job, State, milligpu_of};
use capacity::Room;
pub use error::PlanFault;

impl Transition<'_> {
    pub(super) fn apply_plan(&mut self, bundles: &[Bundle]) -> CommandResult {
        // The plan may be from between the end of a reservation and its renewal.
        self.renew_windows();
        CommandResult::Bundles(bundles.iter().map(|b| self.apply_bundle(b)).collect())
    }

    /// Jobs that no longer wait, or whose turn is known, stay as they are.
    pub(super) fn record_turns(&mut self, jobs: &[JobId]) -> CommandResult {
        let now_ms = self.now();
        for id in jobs {
            if let Some(job) = self.state.job_mut(*id).filter(|job| job.is_pending()) {
                job.delay.turn_ms.get_or_insert(now_ms);
                let key = job.pending_key();
                self.state.passed.insert(key);
            }
        }
        CommandResult::Done
    }

    pub(super) fn open_backfill_windows(&mut self, jobs: &[(JobId, u64)]) -> CommandResult {
        for (id, predicted_wait_ms) in jobs {
            self.state.open_backfill_window(*id, *predicted_wait_ms);
        }
        CommandResult::Done
    }

    /// With evictions, the starts become reservations and the planner starts the jobs once their places are vacated.
    fn apply_bundle(&mut self, bundle: &Bundle) -> Result<(), Rejection> {
        self.state.update_charges();
        check_bundle(self.state, bundle)?;
        for eviction in &bundle.evictions {
            let start = bundle.starts.iter().find(|start| start.job == eviction.job);
            match start.filter(|_| !eviction.keeps.is_empty()) {
                Some(start) => self.keep_only(eviction, start),
                None => self.evict(eviction),
            }
        }
        for start in &bundle.starts {
            if bundle.evictions.is_empty() {
                self.release_victims(start.job);
                self.drop_reservation(start.job);
                let trimmed = without_surplus(self.state, start);
                self.start(trimmed.as_ref().unwrap_or(start));
            } else {
                self.reserve(start, &bundle.evictions);
            }
        }
        for eviction in bundle.evictions.iter().filter(|e| !e.keeps.is_empty()) {
            self.review(eviction.job);
        }
        Ok(())
    }
}

/// A start with only the GPUs that each worker holds, if [those differ](JobSpec::uneven_gpus).
fn without_surplus(state: &State, start: &Start) -> Option<Start> {
    let (spec, mut trimmed) = (&state.job(start.job)?.spec, None);
    for (index, group) in (0..).zip(&spec.groups) {
        let Some(gpus) = spec.uneven_gpus(group) else {
            continue;
        };
        let all = trimmed
            .get_or_insert_with(|| start.clone())
            .placements
            .iter_mut();
        for (placement, gpus) in all.filter(|placement| placement.group == index).zip(gpus) {
            placement.gpus.truncate(gpus as usize);
        }
    }
    trimmed
}

fn check_bundle(state: &State, bundle: &Bundle) -> Result<(), PlanFault> {
    let mut room = Room::new(state);
    let mut evicted = BTreeSet::new();
    for eviction in &bundle.evictions {
        let job = check_eviction(state, eviction)?;
        if !evicted.insert(job.id) {
            return Err(PlanFault::EvictedTwice(job.id));
        }
        check_keeps(state, job, eviction, bundle)?;
        room.free_queue(job);
        let tasks = job.attempt.iter().flat_map(|a| a.tasks.iter());
        for task in tasks.filter(|t| !capacity::is_ended(t.phase)) {
            room.free(Claim::of(job, &task.placement));
        }
    }
    let reserves = !bundle.evictions.is_empty();
    if reserves && state.reservations.len() + bundle.starts.len() > MAX_RESERVATIONS {
        return Err(PlanFault::TooManyReservations(MAX_RESERVATIONS));
    }
    let mut started = BTreeSet::new();
    for start in &bundle.starts {
        if !started.insert(start.job) {
            return Err(PlanFault::StartedTwice(start.job));
        }
        let job = check_turn(state, start, evicted.contains(&start.job))?;
        check_shape(job.id, state.next_spec(job), &start.placements)?;
        let kept = is_kept(state, job, start, reserves)?;
        if !kept {
            room.free_reservation(job);
        }
        room.take_queue(job, milligpu_of(&start.placements), kept)?;
        if !kept {
            room.take_team(job, &start.placements)?;
        }
        room.check_nearness(state.next_spec(job), start)?;
        capacity::check_spread(state.next_spec(job), start)?;
        if let Some(host) = start.beside {
            // A place that is kept would outlive the reasons for it.
            let is_plain = !reserves && !kept && bundle.starts.len() == 1;
            let host = state.job(host).filter(|_| is_plain);
            room.share(job, host, start)?;
        }
        for placement in &start.placements {
            room.check_node(job, placement)?;
            room.take(job, placement, kept)?;
            // A job that moves or shrinks has been there before.
            if !kept && job.attempt.is_none() {
                check_windows(state, job, placement)?;
            }
        }
        if !reserves {
            room.take_port(start)?;
            room.check_ports(state.next_spec(job), start)?;
        }
    }
    Ok(())
}

/// One more task of a job that runs fits here.
pub fn check_place(state: &State, job: &Job, placement: &TaskPlacement) -> Result<(), PlanFault> {
    let mut room = Room::new(state);
    room.check_node(job, placement)?;
    check_windows(state, job, placement)?;
    room.take_queue(job, placement.milligpu(), false)?;
    room.check_team_for_copy(job, placement)?;
    room.take(job, placement, false)
}

/// No reservation keeps the job off this node.
fn check_windows(state: &State, job: &Job, placement: &TaskPlacement) -> Result<(), PlanFault> {
    let mut barring = state
        .windows
        .values()
        .filter(|window| state.bars(window, &job.spec, state.time_ms));
    let node = placement.node;
    match barring.any(|own| {
        state
            .nodes
            .get(&node)
            .is_some_and(|node| own.covers(node.name()))
    }) {
        true => Err(PlanFault::NodeUnavailable(node)),
        false => Ok(()),
    }
}

/// More tasks of a job that runs fit the places that are kept for them.
pub(super) fn check_kept_places(
    state: &State,
    job: &Job,
    places: &[TaskPlacement],
) -> Result<(), PlanFault> {
    let mut room = Room::new(state);
    room.take_queue(job, milligpu_of(places), true)?;
    places.iter().try_for_each(|place| {
        room.check_node(job, place)?;
        room.take(job, place, true)
    })
}

/// The tasks that go on are workers in their order, rank 0 among them, and sit where the job's start begins. Members leave only
/// if enough stay.
fn check_keeps(
    state: &State,
    job: &Job,
    eviction: &Eviction,
    bundle: &Bundle,
) -> Result<(), PlanFault> {
    if eviction.keeps.is_empty() {
        return Ok(());
    }
    let fault = PlanFault::CannotRegroup(job.id);
    let start = bundle.starts.iter().find(|start| start.job == job.id);
    let (Some(start), Some(attempt), Some(own)) = (start, &job.attempt, job.generation()) else {
        return Err(fault);
    };
    let workers = attempt.workers().map(|task| &task.placement);
    let kept = Vec::from_iter(workers.filter(|place| eviction.keeps.contains(&place.rank)));
    let stays = |(old, new): (&&TaskPlacement, &TaskPlacement)| {
        (old.node, &old.gpus) == (new.node, &new.gpus)
    };
    let members = own
        .members
        .iter()
        .filter(|rank| eviction.keeps.contains(rank))
        .count();
    let is_sound = job.can_regroup(start.placements.len() > kept.len())
        && kept.iter().map(|place| &place.rank).eq(&eviction.keeps)
        && own.members.first() == eviction.keeps.first()
        && kept.len() <= start.placements.len()
        && kept.iter().zip(&start.placements).all(stays)
        && (members == own.members.len() || members >= state.next_spec(job).min_workers() as usize);
    is_sound.then_some(()).ok_or(fault)
}

fn check_eviction<'a>(state: &'a State, eviction: &Eviction) -> Result<&'a Arc<Job>, PlanFault> {
    let job = eviction.job;
    let known = state.jobs.get(&job).ok_or(PlanFault::NoSuchJob(job))?;
    let attempt = known.attempt.as_ref().filter(|a| a.epoch == eviction.epoch);
    let epoch = eviction.epoch;
    let attempt = attempt.ok_or(PlanFault::NotCurrent { job, epoch })?;
    if matches!(attempt.phase, AttemptPhase::Stopping(_))
        || state.has_result(known)
        || known.is_asked_to_save()
    {
        return Err(PlanFault::AlreadyStopping(job));
    }
    let is_late = known.saves_on_own_schedule() && !known.has_just_saved(state.time_ms);
    if eviction.at_checkpoint && state.has_guarantees() && is_late {
        return Err(PlanFault::NotJustSaved(job));
    }
    if known.fencing.is_some() {
        return Err(PlanFault::WaitsForNode(job));
    }
    Ok(known)
}

/// The job may start now, as this attempt.
fn check_turn<'a>(
    state: &'a State,
    start: &Start,
    evicted: bool,
) -> Result<&'a Arc<Job>, PlanFault> {
    let job = start.job;
    let known = state.jobs.get(&job).ok_or(PlanFault::NoSuchJob(job))?;
    if !known.is_pending() && !evicted || known.is_too_late(state.time_ms) {
        return Err(PlanFault::NotPending(job));
    }
    if state.next_epoch(known) != Some(start.epoch) {
        let (newest, epoch) = (known.epoch, start.epoch);
        return Err(PlanFault::WrongEpoch { job, epoch, newest });
    }
    if known.not_before_ms > state.time_ms {
        let until_ms = known.not_before_ms;
        return Err(PlanFault::BackOff { job, until_ms });
    }
    Ok(known)
}

/// Ranks without gaps, groups in order, each as large as it may be.
pub(super) fn check_shape(
    job: JobId,
    spec: &JobSpec,
    placements: &[TaskPlacement],
) -> Result<(), PlanFault> {
    let mut workers = vec![0u32; spec.groups.len()];
    let mut group = 0;
    for (rank, placement) in placements.iter().enumerate() {
        if u64::from(placement.rank.0) != rank as u64 || placement.group < group {
            return Err(PlanFault::WrongRanks(job));
        }
        group = placement.group;
        match workers.get_mut(usize::from(group)) {
            Some(count) => *count = count.saturating_add(1),
            None => return Err(PlanFault::WrongRanks(job)),
        }
    }
    for (group, count) in spec.groups.iter().zip(workers) {
        if !group.supports(count) {
            return Err(PlanFault::GroupSize {
                job,
                group: group.name.clone(),
                workers: count,
            });
        }
    }
    Ok(())
}

/// True if this place is kept for the job. It starts exactly there, once it is vacated, unless it [may bypass](State::may_bypass) it.
fn is_kept(state: &State, job: &Job, start: &Start, reserves: bool) -> Result<bool, PlanFault> {
    let Some(reservation) = state.reservations.get(&job.id) else {
        return Ok(false);
    };
    if reserves {
        return Err(PlanFault::AlreadyReserved(job.id));
    }
    if state.may_bypass(reservation) {
        return Ok(false);
    }
    if reservation.placements != start.placements {
        return Err(PlanFault::ReservedElsewhere(job.id));
    }
    if let Some((evicted, _)) = reservation.waits_for.first() {
        return Err(PlanFault::NotVacated {
            job: job.id,
            by: *evicted,
        });
    }
    Ok(true)
}
