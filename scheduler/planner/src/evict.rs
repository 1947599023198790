//! Evictions: only inside a bundle whose starts are proven to fit once the evicted are gone.

mod bypass;
pub(crate) mod cost;
pub(crate) mod reclaim;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_types::{AttemptPhase, JobId, Rank, TaskPhase, TaskPlacement};

use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::guarantees::preemption::{can_restart, needs_checkpoint};
use crate::guarantees::size::may_resize;
use crate::place::Placed;
use crate::policy::{Action, Proposal};
use crate::queues::own_milligpu;
use crate::resize::in_place::{self, overlap};
use crate::round::{Refused, Round, StartRequest};
use berth_state::apply::MAX_RESERVATIONS;
use berth_state::command::{Bundle, Eviction, Start};
use berth_state::{Job, State, held_milligpu};

const SCALED: &str = "gets the number of workers that was asked for";

impl<'a> Round<'a> {
    /// Reservations come first: what they waited for is gone, so their jobs start exactly there.
    ///
    /// Given the round's proposal, jobs whose victims are slow to end may [`bypass`] them.
    pub(crate) fn start_reserved(&mut self, proposal: Option<&Proposal>) {
        let mut rivals = proposal.map(bypass::CompetingStarts::new);
        let state = &self.view.state;
        for (id, reservation) in &state.reservations {
            let Some(job) = state.jobs.get(id).filter(|job| job.is_pending()) else {
                continue;
            };
            if !reservation.waits_for.is_empty() {
                if let Some(rivals) = &mut rivals
                    && self.bypass(job, reservation, rivals).is_some()
                {
                    continue;
                }
                let ids: Vec<JobId> = reservation.waits_for.iter().map(|(job, _)| *job).collect();
                let text = format!(
                    "its reserved resources are being vacated by {}",
                    reason::jobs(&ids)
                );
                self.wait(*id, WaitReason::new(WaitCode::Resources, text));
                continue;
            }
            let places = &reservation.placements;
            let nodes_serve = places
                .iter()
                .all(|task| self.capacity.seat_of(task.node).is_some());
            let next = self.view.state.next_epoch(job).filter(|_| nodes_serve);
            let leased = next.and_then(|epoch| {
                let groups = &self.view.state.next_spec(job).groups;
                let port = self.capacity.lease_for((groups, places), *id, epoch)?;
                Some((epoch, port))
            });
            let Some((epoch, master_port)) = leased else {
                let text = "a node reserved for it is out of service or has no free port";
                self.wait(*id, WaitReason::new(WaitCode::ReqNodeNotAvail, text));
                continue;
            };
            let start = Start {
                job: *id,
                epoch,
                placements: reservation.placements.clone(),
                master_port,
                because: reservation.because.clone(),
                beside: None,
            };
            self.push(Bundle {
                evictions: Vec::new(),
                starts: vec![start],
            });
        }
    }

    /// Moves jobs off nodes that drain with eviction, each as soon as it can restart elsewhere and not before.
    pub(crate) fn evict_drained(&mut self) {
        let state = &self.view.state;
        if state.index.nodes.evicting == 0 {
            return;
        }
        for node in state.nodes.values() {
            let Some(drain) = node
                .drain
                .as_ref()
                .filter(|drain| drain.evict && !node.lost)
            else {
                continue;
            };
            for id in node.jobs.keys() {
                if self.is_spent() {
                    return;
                }
                // A replica leaves by itself, once its successor is ready.
                let Some(job) = self.evictable(*id).filter(|job| job.replica.is_none()) else {
                    continue;
                };
                // A reboot is to move jobs, and would end this one.
                if job.spec.runs_once() && berth_state::reboot::is_its_drain(drain) {
                    continue;
                }
                // Only the copy of a task may sit here, which is stopped by itself.
                if held(job).iter().all(|task| task.node != node.id) {
                    continue;
                }
                let why = match drain.reason.as_str() {
                    "" => format!("{} is draining", node.spec.name),
                    reason => format!("{} is draining ({reason})", node.spec.name),
                };
                let request = StartRequest {
                    job: *id,
                    workers: None,
                    slots: None,
                    why: &why,
                };
                // What does not fit elsewhere now stays where it is until it does.
                let _ = self.try_bundle(&[job], &[(job, request)], &[], &why);
            }
        }
    }

    /// Gives jobs the number of workers that was asked for while they ran, as soon as they can restart with it and not before.
    pub(crate) fn resize_scaled(&mut self) {
        for id in self.view.state.next_specs.keys() {
            if self.is_spent() {
                return;
            }
            let Some(job) = self.evictable(*id) else {
                continue;
            };
            let why = match job.can_regroup(true) {
                true => SCALED,
                false => "restarts with the number of workers that was asked for",
            };
            let request = StartRequest {
                job: *id,
                workers: None,
                slots: None,
                why: "",
            };
            let grows = self.view.state.next_spec(job).min_workers() as usize > held(job).len();
            if grows {
                self.hold_ahead_of(job);
            }
            if self
                .try_bundle(&[job], &[(job, request)], &[], why)
                .is_err()
                && grows
            {
                self.reclaim_for_growth(job);
            }
            // They must not keep the next job from shrinking.
            self.drop_holds();
        }
    }

    /// A job whose attempt can be asked to stop: placed, not stopping, not torn apart by a lost node.
    pub(crate) fn evictable(&self, job: JobId) -> Option<&'a Job> {
        let state = &self.view.state;
        let record = state.jobs.get(&job)?;
        let free = is_evictable(state, record) && !self.decided.contains(&job);
        free.then_some(&**record)
    }

    /// Carries out a bundle of several actions, or of one that is not a plain start.
    pub(crate) fn carry_out(&mut self, actions: &[Action], why: &str) -> Result<(), Refused> {
        self.promise_deferred();
        let (mut evicted, mut requests) = (Vec::new(), Vec::new());
        for action in actions {
            let (record, workers, slots) = match action {
                Action::Keep(_) | Action::Wait(_) => continue,
                Action::Share { .. } | Action::Part(_) => return Err(Refused),
                Action::Stop(job) => {
                    evicted.push(self.evictable(*job).ok_or(Refused)?);
                    continue;
                }
                Action::Resize {
                    job,
                    workers,
                    slots,
                } => {
                    let record = self.evictable(*job).ok_or(Refused)?;
                    evicted.push(record);
                    (record, Some(&workers[..]), slots.as_deref())
                }
                Action::Move { job, slots } => {
                    let record = self.evictable(*job).ok_or(Refused)?;
                    evicted.push(record);
                    (record, None, Some(&slots[..]))
                }
                Action::Start {
                    job,
                    workers,
                    slots,
                } => (
                    self.startable(*job).ok_or(Refused)?,
                    workers.as_deref(),
                    slots.as_deref(),
                ),
            };
            requests.push((
                record,
                StartRequest {
                    job: record.id,
                    workers,
                    slots,
                    why,
                },
            ));
        }
        if requests.is_empty() {
            // An eviction that serves no start is not proven to be of use.
            return evicted.is_empty().then_some(()).ok_or(Refused);
        }
        let Some(lossless) = self.judge(&evicted, &requests) else {
            self.has_overruled = true;
            return Err(Refused);
        };
        for (job, _) in &requests {
            self.hold_ahead_of(job);
            self.has_overruled |= !self.holds_against(job).is_empty();
        }
        self.try_bundle(&evicted, &requests, &lossless, why)
    }

    /// True if a queue would lose what its quota covers, for the sake of another one.
    fn breaks_quota(&self, evicted: &[&'a Job], requests: &[(&'a Job, StartRequest<'_>)]) -> bool {
        if self.queues.is_empty() {
            return false;
        }
        let mut lost: BTreeMap<_, u64> = BTreeMap::new();
        // The largest first: if a queue borrows nothing any more without them, its quota covers the small ones.
        let mut evicted = evicted.to_vec();
        evicted.retain(|job| self.view.state.is_preemptible(&job.spec) != Some(true));
        evicted.sort_by_key(|job| Reverse(held_milligpu(job)));
        for job in evicted {
            let mut restarts = requests.iter().filter(|(other, _)| other.id == job.id);
            let spec = self.view.state.next_spec(job);
            // Who restarts with as much, loans aside, leaves the queue what it has.
            if restarts.any(|(_, request)| request.milligpu(spec) >= own_milligpu(job)) {
                continue;
            }
            let serves_own = (requests.iter()).all(|(other, _)| {
                self.queues.index_of(&other.spec) == self.queues.index_of(&job.spec)
            });
            let lost = lost.entry(self.queues.index_of(&job.spec)).or_default();
            if !serves_own && *lost >= self.queues.borrowed(&job.spec) {
                return true;
            }
            *lost += own_milligpu(job);
        }
        false
    }

    /// Adds a bundle if its starts fit once the evicted are gone; else changes nothing. The evictions of the `lossless` jobs are
    /// Berth's own idea, and must change neither their work nor their result.
    pub(crate) fn try_bundle(
        &mut self,
        evicted: &[&'a Job],
        requests: &[(&'a Job, StartRequest<'_>)],
        lossless: &[JobId],
        why: &str,
    ) -> Result<(), Refused> {
        if has_duplicates(evicted.iter().map(|job| job.id))
            || has_duplicates(requests.iter().map(|(job, _)| job.id))
            || self.breaks_quota(evicted, requests)
            || !evicted.is_empty() && self.reserved + requests.len() > MAX_RESERVATIONS
        {
            return Err(Refused);
        }
        let held: Vec<(&Job, Vec<TaskPlacement>)> =
            evicted.iter().map(|job| (*job, held(job))).collect();
        for (job, tasks) in &held {
            self.give(job, tasks);
        }
        let mut keeps = BTreeMap::new();
        let found = self.place_all(evicted, requests).and_then(|mut found| {
            for ((job, request), (placed, _)) in requests.iter().zip(&mut found) {
                let kept = self.kept_tasks(job, request, placed, lossless.contains(&job.id))?;
                keeps.insert(job.id, kept);
            }
            Ok(found)
        });
        let starts = found.as_ref().ok().and_then(|found| {
            let starts = (requests.iter().zip(found))
                .map(|((job, request), (placed, _))| self.start(job, placed, request.why));
            starts.collect::<Option<Vec<Start>>>()
        });
        // Until the evicted are gone, both they and the starts hold their places.
        for (job, tasks) in &held {
            self.take(job, tasks, Leeway::ALL);
        }
        let (found, Some(starts)) = (found?, starts) else {
            return Err(Refused);
        };
        if !evicted.is_empty() {
            // A reservation keeps no port: one is leased when it is redeemed.
            for start in &starts {
                self.capacity.end_leases(start.job);
            }
        }
        for ((job, _), (placed, leeway)) in requests.iter().zip(&found) {
            let kept = keeps.get(&job.id).map_or(0, Vec::len);
            self.take(job, &placed.tasks[kept..], *leeway);
        }
        let ends = |job: &&&Job| keeps.get(&job.id).is_none_or(Vec::is_empty);
        (evicted.iter().filter(ends)).for_each(|job| self.queues.evict(job));
        let evictions: Vec<Eviction> = (evicted.iter())
            .map(|job| Eviction {
                job: job.id,
                epoch: job.epoch,
                reason: eviction_reason(&self.view.state, job.id, requests, why),
                at_checkpoint: lossless.contains(&job.id)
                    && needs_checkpoint(&self.view.state, job)
                    && keeps.get(&job.id).is_none_or(Vec::is_empty),
                keeps: keeps.remove(&job.id).unwrap_or_default(),
            })
            .collect();
        if !evictions.is_empty() {
            self.reserved += starts.len();
        }
        self.push(Bundle { evictions, starts });
        Ok(())
    }

    /// The tasks of a job that go on in these places. Refuses a change that is to be lossless and is not.
    fn kept_tasks(
        &mut self,
        job: &Job,
        request: &StartRequest<'_>,
        placed: &mut Placed,
        is_lossless: bool,
    ) -> Result<Vec<Rank>, Refused> {
        let least = self.view.state.next_spec(job).min_workers();
        let keeps = in_place::keep(job, least, &mut placed.tasks);
        let Some(attempt) = job.attempt.as_ref().filter(|_| is_lossless) else {
            return Ok(keeps);
        };
        let groups = attempt.workers().map(|task| task.placement.group);
        let is_allowed = match groups.eq(placed.tasks.iter().map(|task| task.group)) {
            // A resize to a size that the job does not take, or a move to other slots, must not become a restart for nothing.
            true => match request.workers {
                Some(workers) => workers == placed.sizes,
                None => request.slots.is_none_or(|slots| slots == placed.tasks),
            },
            false => may_resize(self.view, job),
        };
        if !is_allowed || keeps.is_empty() && !can_restart(self.view, job) {
            self.has_overruled = true;
            return Err(Refused);
        }
        Ok(keeps)
    }

    /// For a job that can regroup: places that keep its tasks where they are.
    fn own_slots(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        all: &[(&'a Job, StartRequest<'_>)],
    ) -> Option<Vec<TaskPlacement>> {
        if !job.can_regroup(false) {
            return None;
        }
        let Some(slots) = request.slots else {
            return self.around_workers(job, shape, request);
        };
        let others = all.iter().filter(|(other, _)| other.id != job.id);
        let wanted = others.flat_map(|(_, other)| other.slots).flatten();
        let is_taken = |own: &TaskPlacement| wanted.clone().any(|slot| overlap(slot, own));
        Some(in_place::with_own_gpus(job, slots, is_taken))
    }

    /// Leaves running jobs out of the limits of their teams for a while, or counts them again.
    pub(crate) fn count_for_teams(&mut self, jobs: &[&Job], counts: bool) {
        if let Some(teams) = &mut self.queues.teams {
            jobs.iter()
                .for_each(|job| teams.room.change_charge(job, counts));
        }
    }

    /// Places for all requests beside each other. Leaves the capacity as it was.
    fn place_all(
        &mut self,
        evicted: &[&Job],
        requests: &[(&'a Job, StartRequest<'_>)],
    ) -> Result<Vec<(Placed, Leeway)>, Refused> {
        let mut found: Vec<(Placed, Leeway)> = Vec::with_capacity(requests.len());
        let mut refused = false;
        self.count_for_teams(evicted, false);
        self.holds
            .served
            .extend(requests.iter().map(|(job, _)| job.id));
        for (job, request) in requests {
            let shape = self.shape_of(job);
            let own = self.own_slots(job, shape, request, requests);
            let request = &StartRequest {
                slots: own.as_deref().or(request.slots),
                ..*request
            };
            // Where it sits already, it delays nobody more than before.
            let held = held(job);
            let stays = |slot: &TaskPlacement| {
                held.iter()
                    .any(|own| (own.node, &own.gpus) == (slot.node, &slot.gpus))
            };
            let shrinks = job.lent_milligpu() > 0 || own.is_some();
            let (leeway, headroom) =
                if shrinks && request.slots.is_some_and(|slots| slots.iter().all(stays)) {
                    self.search_for(job);
                    (Leeway::ALL, self.queues.headroom(&job.spec))
                } else {
                    self.search_behind_holds(job);
                    (self.leeway(job), self.headroom(job))
                };
            let wanted = request.milligpu(self.view.state.next_spec(job));
            if wanted.max(self.shapes.get(shape).least_milligpu()) > headroom
                || !self.has_job_slot(job)
            {
                refused = true;
                break;
            }
            match self.find(job, shape, request, leeway) {
                Ok(Some(placed)) if self.team_allows(job, &placed.tasks) => {
                    self.try_for_team(job, &placed.tasks, true);
                    self.take(job, &placed.tasks, Leeway::ALL);
                    found.push((placed, leeway));
                }
                Ok(_) | Err(Refused) => {
                    refused = true;
                    break;
                }
            }
        }
        for ((job, _), (placed, _)) in requests.iter().zip(&found) {
            self.give(job, &placed.tasks);
            self.try_for_team(job, &placed.tasks, false);
        }
        self.count_for_teams(evicted, true);
        self.holds.served.clear();
        if refused { Err(Refused) } else { Ok(found) }
    }
}

/// Why a job is evicted, in the policy's words if it has any.
fn eviction_reason(
    state: &State,
    job: JobId,
    requests: &[(&Job, StartRequest<'_>)],
    why: &str,
) -> String {
    // Where others make room for its growth, `why` is their reason.
    if let Some((last, request)) = requests.last()
        && last.id == job
        && request.slots.is_some()
        && state.next_specs.contains_key(&job)
    {
        return SCALED.to_owned();
    }
    if !why.is_empty() {
        return why.to_owned();
    }
    let mut others = requests
        .iter()
        .map(|(other, _)| other.id)
        .filter(|other| *other != job);
    match others.next() {
        Some(other) => format!("preempted for job {other}"),
        None => "resized by the policy".to_owned(),
    }
}

fn has_duplicates(ids: impl Iterator<Item = JobId>) -> bool {
    let mut ids: Vec<JobId> = ids.collect();
    ids.sort_unstable();
    ids.windows(2).any(|pair| pair[0] == pair[1])
}

/// True if a job's attempt can be asked to stop: placed, not stopping, not torn apart by a lost node, not spoken for.
pub fn is_evictable(state: &State, job: &Job) -> bool {
    let attempt = job.attempt.as_ref();
    attempt.is_some_and(|attempt| !matches!(attempt.phase, AttemptPhase::Stopping(_)))
        && job.fencing.is_none()
        && !job.is_asked_to_save()
        && job.generation().is_none_or(|own| !own.is_forming)
        && !state.reservations.contains_key(&job.id)
        && !state.has_result(job)
}

/// What a job holds: the places of its tasks that have not ended.
pub fn held(job: &Job) -> Vec<TaskPlacement> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let live = tasks.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
    live.map(|task| task.placement.clone()).collect()
}
