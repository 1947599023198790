//! One waiting job in a round: it starts where limits, promises and holds leave room, or takes room back, or waits.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::Job;
use berth_state::command::Bundle;
use berth_types::{AttemptEnd, NodeId};

use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::place::candidates::{Choice, OfferSearch};
use crate::place::locality::near_datasets;
use crate::place::{Placed, largest_of, place, slots};
use crate::policy::Backfill;
use crate::queues::most_workers;
use crate::round::{Refused, Round, StartRequest};

/// Beyond so many distinct requests in a round, a pass over all nodes is cheaper than a search for each.
const MANY_SHAPES: usize = 256;
/// A job that waits for a better placement is asked again after so long, even if nothing ends.
const RECONSIDER_MS: u64 = 120_000;

impl<'a> Round<'a> {
    pub(crate) fn start_one(&mut self, request: &StartRequest<'_>, backfill: Backfill) {
        let Some(job) = self.startable(request.job) else {
            // Who waits for its reserved place or the end of its back-off may well be proposed.
            let job = self.view.state.jobs.get(&request.job);
            let may_start = job.is_some_and(|job| job.is_pending());
            let is_known = may_start || self.decided.contains(&request.job);
            self.plan.stats.refused += usize::from(!is_known);
            return;
        };
        if self.stopped {
            return self.turn_away(
                job,
                WaitReason::new(WaitCode::Priority, "a job ahead of it does not fit"),
            );
        }
        let shape = self.shape_of(job);
        if self.queues.teams.is_some() && self.meets_team_limit(job, shape) {
            return;
        }
        let (wanted, headroom) = (
            self.shapes.get(shape).least_milligpu(),
            self.queues.headroom(&job.spec),
        );
        if wanted > headroom {
            if !self.reclaim_within_limit(job, shape, wanted - headroom) {
                self.turn_away(job, self.queues.why_at_limit(&job.spec, wanted));
            }
            return;
        }
        let is_over_limit = wanted > self.headroom(job);
        if is_over_limit || self.held_back(job, shape, self.leeway(job)).is_some() {
            return self.on_held_back(job, shape);
        }
        self.rule_out_by_memory(shape);
        let request = &self.within_team_limits(job, shape, request.within(&job.spec, headroom));
        let (mut leeway, mut found) = self.look(job, shape, request);
        let has_room = matches!(found, Ok(Some(_)));
        if has_room && !self.deferred.is_empty() {
            self.promise_deferred();
            (leeway, found) = self.look(job, shape, request);
        }
        if let Ok(Some(placed)) = found {
            let Some(placed) = self.behind_holds(job, shape, request, placed) else {
                return self.on_held_back(job, shape);
            };
            found = Ok(Some(placed));
        }
        match found {
            Ok(Some(placed)) if self.declines(job, &placed) => {}
            Ok(Some(placed)) if self.emit(job, &placed, leeway, request.why) => {}
            Ok(_) => {
                let failed = &mut self.memos[shape.index()].failed;
                if request.is_least(&job.spec) && !failed.iter().any(|failed| failed.covers(leeway))
                {
                    let lacks_room = !has_room
                        && self
                            .capacity
                            .lacks_room(self.shapes.get(shape), &mut self.checks);
                    failed.push(if lacks_room { Leeway::ALL } else { leeway });
                }
                if self.reclaim(job, shape) {
                    // The next one that asks for the same may be promised its place, so it is looked at, too.
                    self.memos[shape.index()].failed.clear();
                    return;
                }
                self.on_blocked(job, shape, backfill);
            }
            Err(Refused) => self.plan.stats.refused += 1,
        }
    }

    /// Starts a job at its least size on other nodes than these, if promises, holds and limits allow it.
    pub(crate) fn start_avoiding(&mut self, job: &Job, shape: ShapeId, avoided: &[NodeId]) -> bool {
        self.promise_deferred();
        self.hold_ahead_of(job);
        if !self.has_job_slot(job) || self.shapes.get(shape).least_milligpu() > self.headroom(job) {
            return false;
        }
        self.search_behind_holds(job);
        let (leeway, shape) = (self.leeway(job), self.shapes.get(shape));
        self.capacity.set_closed(avoided, true);
        let found = place(
            &self.capacity,
            shape,
            &shape.least(),
            leeway,
            &mut self.checks,
        );
        self.capacity.set_closed(avoided, false);
        found.is_some_and(|placed| self.emit(job, &placed, leeway, ""))
    }

    fn rule_out_by_memory(&mut self, shape: ShapeId) {
        let failed = &mut self.memos[shape.index()].failed;
        if self.shapes.len() > MANY_SHAPES
            && failed.is_empty()
            && self
                .most_memory
                .rules_out(&self.capacity, self.shapes.get(shape), &mut self.checks)
        {
            failed.push(Leeway::ALL);
        }
    }

    /// Places for a job that fits, where it delays no job that goes before it.
    fn behind_holds(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        placed: Placed,
    ) -> Option<Placed> {
        self.hold_ahead_of(job);
        if !self.has_job_slot(job) {
            self.has_overruled = true;
            return None;
        }
        let holds = self.holds_against(job);
        if holds.is_empty() || self.fits_beside(&holds, job, &placed.tasks) {
            return Some(placed);
        }
        self.has_overruled = true;
        let (leeway, headroom) = (self.leeway(job), self.headroom(job));
        if self.shapes.get(shape).least_milligpu() > headroom {
            return None;
        }
        self.search_behind_holds(job);
        let within = request.within(&job.spec, headroom);
        let mut found = self.find(job, shape, &within, leeway).ok()?;
        if found.is_none()
            && let Some(claims) = self.exact_claims(&holds)
        {
            self.search_for(job);
            for (other, tasks) in &claims {
                self.capacity.take(&other.spec.groups, tasks, Leeway::ALL);
            }
            found = self.find(job, shape, &within, leeway).ok().flatten();
            for (other, tasks) in &claims {
                self.capacity.give(&other.spec.groups, tasks);
            }
        }
        let found = found.filter(|placed| self.leaves_owed_gpus(&holds, &placed.tasks));
        if found.is_none() && request.is_least(&job.spec) {
            self.memos[shape.index()].held_back.push((leeway, holds));
        }
        found
    }

    /// Holds that are known to leave this job no room.
    pub(crate) fn held_back(&self, job: &Job, shape: ShapeId, leeway: Leeway) -> Option<&[usize]> {
        let known = Some(&self.memos[shape.index()].held_back).filter(|known| !known.is_empty())?;
        let against = self.holds_against(job);
        let found = known.iter().find(|(failed, holds)| {
            failed.covers(leeway) && holds.iter().all(|hold| against.binary_search(hold).is_ok())
        });
        found.map(|(_, holds)| &holds[..])
    }

    fn on_held_back(&mut self, job: &'a Job, shape: ShapeId) {
        if !self.reclaim(job, shape)
            && (self.tells_why() || job.spec.start_now)
            && let Some(reason) = self.why_held_back(job, &self.holds_against(job))
        {
            self.turn_away(job, reason);
        }
    }

    /// Places for a request beside what has been promised, and the leeway that they were looked for with.
    fn look(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
    ) -> (Leeway, Result<Option<Placed>, Refused>) {
        let leeway = self.leeway(job);
        let failed = &self.memos[shape.0 as usize].failed;
        let is_least = request.is_least(&job.spec);
        if is_least && failed.iter().any(|failed| failed.covers(leeway)) {
            return (leeway, Ok(None));
        }
        self.search_for(job);
        if is_least
            && request.slots.is_none()
            && self
                .capacity
                .is_asleep(self.shapes.get(shape), &mut self.checks)
        {
            return (leeway, Ok(None));
        }
        (leeway, self.find(job, shape, request, leeway))
    }

    /// Places for a request, away from nodes that could not start the job lately, and from the other replicas of its service, if
    /// others have room.
    pub(crate) fn find(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        for mut suspects in self.crowded(job).into_iter().chain([Vec::new()]) {
            suspects.extend(failed_on(job));
            if suspects.is_empty() {
                continue;
            }
            suspects.sort_unstable();
            suspects.dedup();
            self.capacity.set_closed(&suspects, true);
            let found = self.find_best(job, shape, request, leeway);
            self.capacity.set_closed(&suspects, false);
            if !matches!(found, Ok(None)) {
                return found;
            }
        }
        self.find_best(job, shape, request, leeway)
    }

    /// For a replica: the nodes that have another of its service, then those that have the most.
    fn crowded(&self, job: &Job) -> Vec<Vec<NodeId>> {
        let state = &self.view.state;
        let service = (job.replica.as_ref()).and_then(|of| state.job(of.service)?.service.as_ref());
        let Some(service) = service else {
            return Vec::new();
        };
        let starts = self.plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let planned = starts.filter(|start| service.replicas.contains(&start.job));
        let placed = state
            .replicas_of(service)
            .filter_map(|other| Some(other.door()?.0));
        let mut counts = BTreeMap::<NodeId, u32>::new();
        for node in placed.chain(planned.filter_map(|start| Some(start.placements.first()?.node))) {
            *counts.entry(node).or_default() += 1;
        }
        let from = |least: u32| {
            counts
                .iter()
                .filter(move |(_, count)| **count >= least)
                .map(|(node, _)| *node)
        };
        let levels = BTreeSet::from_iter(counts.values().copied());
        levels
            .into_iter()
            .map(|least| from(least).collect())
            .collect()
    }

    /// The placer's choice. Without one, or for slots that hold, the nodes with the job's datasets if those are as good.
    fn find_best(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        let Some(found) = self.find_anywhere(job, shape, request, leeway)? else {
            return Ok(None);
        };
        let (view, shape) = (self.view, self.shapes.get(shape));
        let has_gpus = found.tasks.iter().any(|task| !task.gpus.is_empty());
        let is_open = request.slots != Some(&found.tasks) && has_gpus;
        let Some(placer) = self.placer.filter(|_| is_open) else {
            let search = (&mut self.capacity, leeway, &mut self.checks);
            let near = near_datasets(search, &view.state, job, shape, &found);
            return Ok(Some(near.unwrap_or(found)));
        };
        let search = OfferSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            leeway,
            checks: &mut self.checks,
        };
        let mut offers = search.run(shape, found, placer.suspects());
        offers.waiting_ahead = self.declined.ahead_of(view, job);
        let mut choice = placer.choose(view, job, &offers, self.limits.explain);
        choice.waits &= offers.waiting_ahead.is_some();
        if choice.placement >= offers.placements.len() {
            choice = Choice::default();
        }
        let placed = offers.placements.swap_remove(choice.placement).placed;
        self.choices.insert(job.id, (choice, placed.tasks.clone()));
        Ok(Some(placed))
    }

    /// True if the job waits for a better placement than this one.
    fn declines(&mut self, job: &Job, placed: &Placed) -> bool {
        let Some(choice) = self.choice_of(job, placed).filter(|choice| choice.waits) else {
            return false;
        };
        self.wait(
            job.id,
            WaitReason::new(WaitCode::Policy, choice.reason.as_str()),
        );
        self.declined.add(job);
        // The policy may have counted on another order.
        self.has_overruled = true;
        let again_ms = self.view.now_ms.saturating_add(RECONSIDER_MS);
        self.plan.wake_ms = Some(self.plan.wake_ms.map_or(again_ms, |ms| ms.min(again_ms)));
        true
    }

    /// Places for a request: its own slots if they hold, else the best ones.
    fn find_anywhere(
        &mut self,
        job: &Job,
        id: ShapeId,
        request: &StartRequest<'_>,
        leeway: Leeway,
    ) -> Result<Option<Placed>, Refused> {
        let headroom = self.headroom(job);
        let (capacity, checks) = (&self.capacity, &mut self.checks);
        let shape = self.shapes.get(id);
        if let Some(slots) = request.slots {
            *checks += slots.len() as u64;
            if let Some(placed) = slots::check(capacity, shape, slots, leeway) {
                return Ok(Some(placed));
            }
            self.plan.stats.replaced += 1;
        }
        if let Some(size) = shape.size {
            return Ok(place(capacity, shape, &[size], leeway, checks));
        }
        let Some(workers) = request.workers else {
            let spec = self.view.state.next_spec(job);
            // What it took beyond its fewest workers would be taken back at once.
            let yields = self.limits.lends
                && spec.borrow == Some(true)
                && job.is_pending()
                && self.view.state.pending.len() > 1;
            let most = most_workers(spec, if yields { 0 } else { headroom });
            let most = self.most_within_team_limits(job, id, most);
            let (shape, checks) = (self.shapes.get(id), &mut self.checks);
            return Ok(largest_of(&self.capacity, shape, most, leeway, checks));
        };
        let groups = shape.groups.iter();
        let bounds = groups.map(|group| group.min_workers..=group.max_workers);
        let is_within = bounds.len() == workers.len()
            && bounds.zip(workers).all(|(bounds, n)| bounds.contains(n));
        if !is_within {
            return Err(Refused);
        }
        let listed = shape
            .groups
            .iter()
            .zip(workers)
            .map(|(group, size)| group.round_down(*size));
        Ok(place(
            capacity,
            shape,
            &Vec::from_iter(listed),
            leeway,
            checks,
        ))
    }

    /// Adds a bundle with one start. False if no port is left after all.
    fn emit(&mut self, job: &Job, placed: &Placed, leeway: Leeway, why: &str) -> bool {
        if !self.team_allows(job, &placed.tasks) {
            return false;
        }
        let Some(start) = self.start(job, placed, why) else {
            return false;
        };
        self.take(job, &placed.tasks, leeway);
        self.plan.stats.backfilled += usize::from(!self.promises.is_empty());
        self.push(Bundle {
            evictions: Vec::new(),
            starts: vec![start],
        });
        true
    }
}

/// Nodes that could not start the job's newest attempts, for a cause that is theirs.
fn failed_on(job: &Job) -> Vec<NodeId> {
    let newest = job.past.iter().rev();
    let failed = newest.take_while(|past| matches!(past.end, AttemptEnd::NotStarted { .. }));
    failed.flat_map(|past| past.nodes.iter().copied()).collect()
}
