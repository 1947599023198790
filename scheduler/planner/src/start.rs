//! Schedules one pending job. It starts where limits, reservations and holds allow, or reclaims resources, or waits.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::Job;
use berth_state::command::PlanBundle;
use berth_types::{AttemptEnd, NodeId};

use crate::capacity::BackfillMask;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::place::candidates::{CandidateSearch, MAX_DECLINED, PlacementChoice, may_avoid_models};
use crate::place::{JobPlacement, place, place_largest_up_to, slots};
use crate::policy::{BackfillMode, Proposal};
use crate::queues::max_sizes_within;
use crate::round::{RequestRefused, SchedulingRound, StartRequest};

/// Above this many distinct requests in a round, one pass over all nodes is cheaper than a search for each.
const MEMORY_CHECK_MIN_SHAPES: usize = 256;
/// A job that waits for a better placement is reconsidered after this long, even if no job ends.
const RECONSIDER_MS: u64 = 120_000;
/// The same for a job that queues for other GPU models.
const RECONSIDER_MODELS_MS: u64 = 1_800_000;

impl<'a> SchedulingRound<'a> {
    /// Starts a requested job if its limits allow it and it fits. Otherwise records why it waits.
    pub(crate) fn try_start(&mut self, request: &StartRequest<'_>, backfill: BackfillMode) {
        let Some(job) = self.startable(request.job) else {
            // Proposing a job that waits for its nomination or back-off is not an error.
            let job = self.view.state.jobs.get(&request.job);
            let is_pending = job.is_some_and(|job| job.is_pending());
            if !is_pending && !self.decided.contains(&request.job) {
                self.plan.stats.refused += 1;
            }
            return;
        };
        if self.is_head_blocking {
            let reason = WaitReason::new(WaitCode::Priority, "a job ahead of it does not fit");
            return self.wait_or_reject(job, reason);
        }
        let shape = self.shape_of(job);
        if self.queues.teams.is_some() && self.wait_or_reclaim_at_team_limit(job, shape) {
            return;
        }
        let requested = self.shapes.get(shape).min_milligpu();
        let headroom = self.queues.headroom(&job.spec);
        if requested > headroom {
            if !self.reclaim_within_limit(job, shape, requested - headroom) {
                self.wait_or_reject(job, self.queues.limit_wait_reason(&job.spec, requested));
            }
            return;
        }
        // Unlike the queue's headroom above, this excludes what is held for the jobs ahead.
        let is_limit_held = requested > self.headroom(job);
        if !is_limit_held && self.offer_avoided_models(job, shape, request, backfill) {
            return;
        }
        if is_limit_held
            || self
                .known_blocking_holds(job, shape, self.backfill_mask(job))
                .is_some()
        {
            return self.on_held_back(job, shape);
        }
        self.rule_out_by_memory(shape);
        let request = self.cap_to_team_limits(job, shape, request.capped_to(&job.spec, headroom));
        self.place_and_start(job, shape, &request, backfill);
    }

    /// Starts a job that is within its limits, on free resources or else on reclaimed ones.
    fn place_and_start(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        backfill: BackfillMode,
    ) {
        let (mut mask, mut found) = self.place_unless_blocked(job, shape, request);
        let fits = matches!(found, Ok(Some(_)));
        if fits && !self.deferred.is_empty() {
            // The blocked jobs ahead get their reservations now, which may rule out the placement.
            self.reserve_deferred();
            (mask, found) = self.place_unless_blocked(job, shape, request);
        }
        let Ok(found) = found else {
            self.plan.stats.refused += 1;
            return;
        };
        if let Some(placement) = found {
            let Some(placement) = self.place_behind_holds(job, shape, request, placement) else {
                return self.on_held_back(job, shape);
            };
            if self.follow_choice(job, &placement, mask, request, backfill) {
                return;
            }
        }

        if request.is_min_size(&job.spec) {
            self.record_failed_search(shape, mask, fits);
        }
        if self.reclaim(job, shape) {
            // The next job of this shape may get a backfill reservation, so it must be examined too.
            self.memos[shape.index()].failed_masks.clear();
            return;
        }
        self.on_blocked(job, shape, backfill);
    }

    /// Lets the scorer choose among all GPU models for a job whose shape the proposal has narrowed. Returns false if
    /// the job does not fit even then.
    fn offer_avoided_models(
        &mut self,
        job: &'a Job,
        narrowed: ShapeId,
        request: &StartRequest<'_>,
        backfill: BackfillMode,
    ) -> bool {
        let is_offered = self.plan.declined.contains(&job.id)
            && self.may_decline_models(job)
            && self
                .scorer
                .is_some_and(|scorer| scorer.considers_avoided_models(job));
        if !is_offered {
            return false;
        }
        let shape = self.allowed_shape(job);
        if shape == narrowed {
            return false;
        }
        let (mut mask, mut found) = self.place_unless_blocked(job, shape, request);
        let fits = matches!(found, Ok(Some(_)));
        if fits && !self.deferred.is_empty() {
            self.reserve_deferred();
            (mask, found) = self.place_unless_blocked(job, shape, request);
        }
        let Ok(Some(placement)) = found else {
            return false;
        };
        let Some(placement) = self.place_behind_holds(job, shape, request, placement) else {
            return false;
        };
        self.has_overruled = true;
        self.follow_choice(job, &placement, mask, request, backfill)
    }

    /// A job declines models at most once in a round. The limit leaves room beside the jobs that the proposal narrows.
    fn may_decline_models(&self, job: &Job) -> bool {
        self.declined_models.len() < 2 * MAX_DECLINED
            && !self.declined_models.contains_key(&job.id)
            && may_avoid_models(self.view, job)
    }

    /// Starts the job, or lets it wait if the scorer prefers that. Returns false if the start fails.
    fn follow_choice(
        &mut self,
        job: &Job,
        placement: &JobPlacement,
        mask: BackfillMask,
        request: &StartRequest<'_>,
        backfill: BackfillMode,
    ) -> bool {
        let Some(choice) = self.choice_of(job, placement).filter(|choice| choice.waits) else {
            return self.push_start(job, placement, mask, request.reason);
        };
        let PlacementChoice {
            avoided_models,
            yields,
            reason,
            ..
        } = choice.clone();
        // The policy may have assumed that this job starts first.
        self.has_overruled = true;
        if yields {
            self.declined.add_yielded(job);
            self.yielded.push(job.id);
        } else if avoided_models.is_empty() {
            self.record_wait(job.id, WaitReason::new(WaitCode::Policy, reason));
            self.declined.add(job);
            self.request_round_by(self.view.now_ms.saturating_add(RECONSIDER_MS));
        } else {
            self.declined_models.insert(job.id, avoided_models);
            self.request_round_by(self.view.now_ms.saturating_add(RECONSIDER_MODELS_MS));
            self.try_start(request, backfill);
        }
        true
    }

    /// Tries the jobs that have let the others go first once more. They cannot yield again.
    pub(crate) fn start_yielded(&mut self, proposal: &Proposal) {
        for id in self.yielded.clone() {
            if self.is_budget_exhausted() {
                self.plan.stats.truncated = true;
                return;
            }
            self.declined.jobs.remove(&id);
            self.start_unproposed(&self.view.state.jobs[&id], proposal);
        }
    }

    /// Records that a shape did not start under `mask`, so that the round does not repeat the search. `did_fit` is true
    /// if an earlier search for the same start found a placement.
    fn record_failed_search(&mut self, shape: ShapeId, mask: BackfillMask, did_fit: bool) {
        let memo = &mut self.memos[shape.index()];
        if memo.has_failed_with(mask) {
            return;
        }
        let shape = self.shapes.get(shape);
        if !did_fit && self.capacity.fits_nowhere(shape, &mut self.checks) {
            memo.failed_masks.push(BackfillMask::ALL);
        } else {
            memo.failed_masks.push(mask);
        }
    }

    /// Starts a job at its minimum size outside the `avoided` nodes, if reservations, holds and limits allow.
    pub(crate) fn start_avoiding(&mut self, job: &Job, shape: ShapeId, avoided: &[NodeId]) -> bool {
        self.reserve_deferred();
        self.add_holds_ahead_of(job);
        if !self.has_job_slot(job) || self.shapes.get(shape).min_milligpu() > self.headroom(job) {
            return false;
        }
        self.prepare_search_with_holds(job);
        let mask = self.backfill_mask(job);
        let shape = self.shapes.get(shape);
        self.capacity.set_closed(avoided, true);
        let sizes = shape.min_sizes();
        let found = place(&self.capacity, shape, &sizes, mask, &mut self.checks);
        self.capacity.set_closed(avoided, false);
        found.is_some_and(|placement| self.push_start(job, &placement, mask, ""))
    }

    /// In a round with many shapes, marks this one as failed if no node has enough free memory for it.
    fn rule_out_by_memory(&mut self, shape: ShapeId) {
        let failed = &mut self.memos[shape.index()].failed_masks;
        if self.shapes.len() > MEMORY_CHECK_MIN_SHAPES
            && failed.is_empty()
            && self.max_free_memory.rules_out(
                &self.capacity,
                self.shapes.get(shape),
                &mut self.checks,
            )
        {
            failed.push(BackfillMask::ALL);
        }
    }

    /// Returns `placement`, or an alternative, such that the job delays no job that precedes it.
    fn place_behind_holds(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        placement: JobPlacement,
    ) -> Option<JobPlacement> {
        self.add_holds_ahead_of(job);
        if !self.has_job_slot(job) {
            self.has_overruled = true;
            return None;
        }
        let holds = self.holds_against(job);
        if holds.is_empty() || self.fits_beside_holds(&holds, job, &placement.tasks) {
            return Some(placement);
        }

        self.has_overruled = true;
        let mask = self.backfill_mask(job);
        let headroom = self.headroom(job);
        if self.shapes.get(shape).min_milligpu() > headroom {
            return None;
        }
        self.prepare_search_with_holds(job);
        let capped = request.capped_to(&job.spec, headroom);
        let mut found = self.find_placement(job, shape, &capped, mask).ok()?;
        if found.is_none()
            && let Some(claims) = self.exact_hold_placements(&holds)
        {
            // Search again, excluding only the exact resources that the jobs ahead would take.
            self.prepare_search(job);
            for (other, tasks) in &claims {
                self.capacity
                    .allocate(&other.spec.groups, tasks, BackfillMask::ALL);
            }
            found = self
                .find_placement(job, shape, &capped, mask)
                .ok()
                .flatten();
            for (other, tasks) in &claims {
                self.capacity.release(&other.spec.groups, tasks);
            }
        }
        let found = found.filter(|placement| self.leaves_held_gpus_free(&holds, &placement.tasks));
        if found.is_none() && request.is_min_size(&job.spec) {
            self.memos[shape.index()].held_back.push((mask, holds));
        }
        found
    }

    /// Returns the holds that are already known to keep this job from fitting.
    pub(crate) fn known_blocking_holds(
        &self,
        job: &Job,
        shape: ShapeId,
        mask: BackfillMask,
    ) -> Option<&[usize]> {
        let failures = &self.memos[shape.index()].held_back;
        if failures.is_empty() {
            return None;
        }
        let active = self.holds_against(job);
        let found = failures.iter().find(|(failed, holds)| {
            failed.is_superset(mask) && holds.iter().all(|hold| active.binary_search(hold).is_ok())
        });
        found.map(|(_, holds)| &holds[..])
    }

    /// Handles a job that may not use the capacity held for jobs ahead of it: it reclaims other resources, or waits.
    fn on_held_back(&mut self, job: &'a Job, shape: ShapeId) {
        if self.reclaim(job, shape) {
            return;
        }
        if (self.wants_wait_reason() || job.spec.start_now)
            && let Some(reason) = self.hold_wait_reason(job, &self.holds_against(job))
        {
            self.wait_or_reject(job, reason);
        }
    }

    /// Places a request around the backfill reservations, unless it is known not to fit. Also returns the mask used.
    fn place_unless_blocked(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
    ) -> (BackfillMask, Result<Option<JobPlacement>, RequestRefused>) {
        let mask = self.backfill_mask(job);
        let is_min_size = request.is_min_size(&job.spec);
        if is_min_size && self.memos[shape.index()].has_failed_with(mask) {
            return (mask, Ok(None));
        }
        self.prepare_search(job);
        if is_min_size
            && request.slots.is_none()
            && self
                .capacity
                .is_still_blocked(self.shapes.get(shape), &mut self.checks)
        {
            return (mask, Ok(None));
        }
        (mask, self.find_placement(job, shape, request, mask))
    }

    /// Places a request. Where possible, avoids nodes that recently failed to start the job or that run other replicas
    /// of its service.
    pub(crate) fn find_placement(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        mask: BackfillMask,
    ) -> Result<Option<JobPlacement>, RequestRefused> {
        // The final, empty tier avoids only the failed nodes.
        for mut avoided in self.replica_node_tiers(job).into_iter().chain([Vec::new()]) {
            avoided.extend(recently_failed_nodes(job));
            if avoided.is_empty() {
                continue;
            }
            avoided.sort_unstable();
            avoided.dedup();
            self.capacity.set_closed(&avoided, true);
            let found = self.find_best(job, shape, request, mask);
            self.capacity.set_closed(&avoided, false);
            if !matches!(found, Ok(None)) {
                return found;
            }
        }
        self.find_best(job, shape, request, mask)
    }

    /// Returns shrinking sets of nodes for a replica to avoid: from all that run a replica of its service to those that
    /// run the most.
    fn replica_node_tiers(&self, job: &Job) -> Vec<Vec<NodeId>> {
        let state = &self.view.state;
        let service = job
            .replica
            .as_ref()
            .and_then(|replica| state.job(replica.service)?.service.as_ref());
        let Some(service) = service else {
            return Vec::new();
        };
        let starts = self.plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let planned = starts.filter(|start| service.replicas.contains(&start.job));
        let running = state
            .replicas_of(service)
            .filter_map(|replica| replica.endpoint().map(|(node, _port)| node));
        let mut counts = BTreeMap::<NodeId, u32>::new();
        for node in running.chain(planned.filter_map(|start| Some(start.placements.first()?.node)))
        {
            *counts.entry(node).or_default() += 1;
        }
        let nodes_with = |min_count: u32| {
            counts
                .iter()
                .filter(move |(_, count)| **count >= min_count)
                .map(|(node, _)| *node)
        };
        let levels: BTreeSet<_> = counts.values().copied().collect();
        levels
            .into_iter()
            .map(|min_count| nodes_with(min_count).collect())
            .collect()
    }

    /// Returns the scorer's choice. Without a scorer, or with valid proposed slots, prefers equally good nodes that
    /// have the job's datasets.
    fn find_best(
        &mut self,
        job: &Job,
        shape: ShapeId,
        request: &StartRequest<'_>,
        mask: BackfillMask,
    ) -> Result<Option<JobPlacement>, RequestRefused> {
        let Some(found) = self.find_tightest(job, shape, request, mask)? else {
            return Ok(None);
        };
        let view = self.view;
        let shape = self.shapes.get(shape);
        let has_gpus = found.tasks.iter().any(|task| !task.gpus.is_empty());
        let can_choose = request.slots != Some(&found.tasks) && has_gpus;
        let scorer = if can_choose { self.scorer } else { None };
        let mut search = CandidateSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            mask,
            checks: &mut self.checks,
        };
        let Some(scorer) = scorer else {
            let near = search.place_near_datasets(shape, &found);
            return Ok(Some(near.unwrap_or(found)));
        };

        let mut candidates = search.run(shape, found, scorer.suspects());
        candidates.waiting_ahead = self.declined.milligpu_ahead_of(view, job);
        candidates.may_avoid_models = self.may_decline_models(job);
        let mut choice = scorer.choose(view, job, &candidates, self.limits.explain);
        // A job yields only once. It may still wait if the others have left only GPUs that are too slow or too small.
        if choice.yields && self.yielded.contains(&job.id) {
            candidates.forbid_waiting();
            choice = scorer.choose(view, job, &candidates, self.limits.explain);
        }
        // The scorer belongs to the policy, so its answer is validated.
        if !candidates.may_avoid_models {
            choice.avoided_models.clear();
        }
        choice.yields &= candidates.waiting_ahead.is_some();
        choice.waits &= candidates.waiting_ahead.is_some() || !choice.avoided_models.is_empty();
        if choice.index >= candidates.placements.len() {
            choice = PlacementChoice::default();
        }
        let placement = candidates.placements.swap_remove(choice.index).placement;
        self.choices
            .insert(job.id, (choice, placement.tasks.clone()));
        Ok(Some(placement))
    }

    /// Returns the request's own slots if they are valid, or else the tightest fit.
    fn find_tightest(
        &mut self,
        job: &Job,
        id: ShapeId,
        request: &StartRequest<'_>,
        mask: BackfillMask,
    ) -> Result<Option<JobPlacement>, RequestRefused> {
        let headroom = self.headroom(job);
        let capacity = &self.capacity;
        let checks = &mut self.checks;
        let shape = self.shapes.get(id);
        if let Some(slots) = request.slots {
            *checks += slots.len() as u64;
            if let Some(placement) = slots::validate(capacity, shape, slots, mask) {
                return Ok(Some(placement));
            }
            self.plan.stats.replaced += 1;
        }
        if let Some(size) = shape.fixed_size {
            return Ok(place(capacity, shape, &[size], mask, checks));
        }
        let Some(workers) = request.workers else {
            let spec = self.view.state.next_spec(job);
            // While other jobs are pending, workers beyond the minimum would be reclaimed at once.
            let stays_minimal = self.limits.lend_idle_gpus
                && spec.borrow == Some(true)
                && job.is_pending()
                && self.view.state.pending.len() > 1;
            let max_sizes = max_sizes_within(spec, if stays_minimal { 0 } else { headroom });
            let max_sizes = self.max_sizes_for_team(job, id, max_sizes);
            let shape = self.shapes.get(id);
            let checks = &mut self.checks;
            let largest = place_largest_up_to(&self.capacity, shape, max_sizes, mask, checks);
            return Ok(largest);
        };

        if workers.len() != shape.groups.len() {
            return Err(RequestRefused);
        }
        let mut sizes = Vec::with_capacity(workers.len());
        for (group, size) in shape.groups.iter().zip(workers) {
            if !(group.min_workers..=group.max_workers).contains(size) {
                return Err(RequestRefused);
            }
            sizes.push(group.round_down(*size));
        }
        Ok(place(capacity, shape, &sizes, mask, checks))
    }

    /// Adds a bundle with one start. Returns false if a team limit or a lack of ports prevents it.
    fn push_start(
        &mut self,
        job: &Job,
        placement: &JobPlacement,
        mask: BackfillMask,
        reason: &str,
    ) -> bool {
        if !self.team_allows(job, &placement.tasks) {
            return false;
        }
        let Some(start) = self.build_start(job, placement, reason) else {
            return false;
        };
        self.allocate(job, &placement.tasks, mask);
        if !self.reservations.is_empty() {
            self.plan.stats.backfilled += 1;
        }
        self.push_bundle(PlanBundle {
            evictions: Vec::new(),
            starts: vec![start],
        });
        true
    }
}

/// Returns the nodes that, through their own fault, failed to start the job's latest attempts.
fn recently_failed_nodes(job: &Job) -> Vec<NodeId> {
    let newest = job.past.iter().rev();
    let failed = newest.take_while(|past| matches!(past.end, AttemptEnd::NotStarted { .. }));
    failed.flat_map(|past| past.nodes.iter().copied()).collect()
}
