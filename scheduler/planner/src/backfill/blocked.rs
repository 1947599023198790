//! Handles jobs that do not fit. Each is rejected, gets a backfill reservation, or waits with a reason.

use berth_state::{BackfillPhase, Job};
use berth_types::Epoch;

use crate::backfill::predicted::runtime_source_for;
use crate::backfill::release::{self, ResourceRelease, RuntimeSource};
use crate::backfill::reservation::{self, ActiveReservation};
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::guarantees::overload::queued_since_ms;
use crate::node_reservations::{exclusion_reason, reservation_or_suspension_wait};
use crate::place::fits_at_min_size;
use crate::policy::BackfillMode;
use crate::round::SchedulingRound;
use crate::{BackfillReservation, MAX_BACKFILL_RESERVATIONS};

/// Maximum number of shapes that get a detailed wait reason in one round, since each costs a placement on the empty
/// cluster. [`explain_job`](crate::explain_job()) has no such limit.
const MAX_EXPLAINED_SHAPES: usize = 64;

/// `start_now` applies only to a job's first attempt. A restart waits like any other job.
fn must_start_now(job: &Job) -> bool {
    job.spec.start_now && job.epoch == Epoch(0)
}

impl<'a> SchedulingRound<'a> {
    /// Rejects a job that does not fit, gives it a backfill reservation, or leaves it waiting.
    pub(crate) fn on_blocked(&mut self, job: &'a Job, shape: ShapeId, backfill: BackfillMode) {
        // These are an admin's node reservations. No job's end would help, so a backfill reservation is pointless.
        if self.is_blocked_by_reservations(job, shape) {
            if (self.wants_wait_reason() || must_start_now(job))
                && let Some(reason) =
                    exclusion_reason(&self.view.state, &job.spec, self.view.now_ms)
            {
                self.wait_or_reject(job, reason);
            }
            return;
        }
        if must_start_now(job) {
            let reason = self.blocked_reason(shape);
            self.wait_or_reject(job, reason);
            return;
        }
        match backfill {
            BackfillMode::BehindReservation if !self.explains_waits => {
                self.defer_reservation(job, shape)
            }
            BackfillMode::BehindReservation => {
                if let Some(reason) = self.try_reserve(job, shape) {
                    self.record_wait(job.id, reason);
                    return;
                }
            }
            // A job that can never fit must not block the queue.
            BackfillMode::Strict => self.is_head_blocking |= self.fits_when_empty(shape),
            BackfillMode::Greedy => {}
        }
        if self.wants_wait_reason() {
            let reason = self.blocked_reason(shape);
            self.record_wait(job.id, reason);
        }
    }

    /// Postpones a job's reservation, which matters only if another job fits later in this round. Nothing starts until
    /// then, so the result is the same.
    fn defer_reservation(&mut self, job: &'a Job, shape: ShapeId) {
        let memo = &mut self.memos[shape.index()];
        if !memo.deferred {
            memo.deferred = true;
            self.deferred.push((job, shape));
        }
    }

    /// Makes the postponed reservations, in order.
    pub(crate) fn reserve_deferred(&mut self) {
        for (job, shape) in std::mem::take(&mut self.deferred) {
            self.try_reserve(job, shape);
        }
    }

    /// Records why a job waits, or rejects the job if it asked to start now or never.
    pub(crate) fn wait_or_reject(&mut self, job: &Job, reason: WaitReason) {
        if must_start_now(job) {
            self.decided.insert(job.id);
            self.plan.rejects.push((job.id, reason.text.to_string()));
        } else {
            self.record_wait(job.id, reason);
        }
    }

    /// Returns a job's shape if it waits only for other jobs to free nodes or room under a limit.
    pub(crate) fn contending_shape(&mut self, job: &'a Job) -> Option<ShapeId> {
        let state = &self.view.state;
        let now_ms = self.view.now_ms;
        let is_handled = self.decided.contains(&job.id) || state.nominations.contains_key(&job.id);
        if is_handled
            || job.not_before_ms > now_ms
            || must_start_now(job)
            || reservation_or_suspension_wait(state, &job.spec, now_ms).is_some()
        {
            return None;
        }
        let shape = self.shape_of(job);
        let can_fit = job.spec.min_milligpu() <= self.queues.max_milligpu(&job.spec)
            && self.team_violation(job, shape).is_none()
            && self.fits_when_empty(shape);
        (can_fit && !self.is_blocked_by_reservations(job, shape)).then_some(shape)
    }

    pub(crate) fn fits_when_empty(&mut self, shape: ShapeId) -> bool {
        if let Some(cached) = self.memos[shape.index()].fits_when_empty {
            return cached;
        }
        let request = self.shapes.get(shape);
        let fits = self.capacity.fits_when_empty(request, || {
            fits_at_min_size(self.cache.empty_cluster(), request, &mut self.checks)
        });
        self.memos[shape.index()].fits_when_empty = Some(fits);
        fits
    }

    /// Gives a job a backfill reservation unless one already covers a node class that it can use. Returns the job's
    /// wait reason if it got one and the round explains waits.
    fn try_reserve(&mut self, job: &Job, shape: ShapeId) -> Option<WaitReason> {
        let is_covered = self
            .shapes
            .get(shape)
            .classes()
            .any(|class| self.capacity.is_reserved(class));
        if is_covered
            || self.reservations.len() >= MAX_BACKFILL_RESERVATIONS
            || !self.fits_when_empty(shape)
        {
            return None;
        }

        let state = &self.view.state;
        let phase = self.backfill_phase(job);
        let source = self.reservation_source(job, phase);
        let index = u8::try_from(self.reservations.len()).ok()?;
        self.prepare_search(job);
        let request = self.shapes.get(shape);
        let capacity = &mut self.capacity;
        let releases = release::upcoming_releases(
            state,
            self.index,
            &self.plan.bundles,
            (source, self.runtimes),
        );
        let (details, awaited) = reservation::find_earliest_start(
            capacity,
            releases,
            request,
            job.id,
            &mut self.checks,
        )?;

        let mut released = Vec::new();
        for release in &awaited {
            let tasks = release.placements();
            released.extend(tasks.filter_map(|task| capacity.claim(release.groups(), task)));
        }
        let reserved: Vec<_> = details
            .placements
            .iter()
            .filter_map(|task| capacity.claim(request.groups, task))
            .collect();
        let classes: Vec<_> = request.classes().collect();
        capacity.reserve(index, &classes, &released, &reserved);

        let text = self
            .explains_waits
            .then(|| self.describe_reservation(shape, &details));
        self.reservations.push(ActiveReservation {
            details,
            source,
            phase,
            // Without guarantees, baseline policies run as published: a wait of zero opens no gap before an unknown
            // start.
            pending_since_ms: if state.has_guarantees() {
                queued_since_ms(job)
            } else {
                self.view.now_ms
            },
        });
        text.map(|text| WaitReason::new(WaitCode::Resources, text))
    }

    /// Returns the runtimes that a job's backfill reservation relies on.
    fn reservation_source(&self, job: &Job, phase: BackfillPhase) -> RuntimeSource {
        let state = &self.view.state;
        let now_ms = self.view.now_ms;
        let waited_ms = now_ms.saturating_sub(job.submitted_ms);
        let trusts_expected =
            waited_ms < self.limits.trust_expected_ms && !state.is_overdue(job, now_ms);
        match phase {
            BackfillPhase::Strict if trusts_expected => RuntimeSource::Expected,
            _ => runtime_source_for(phase),
        }
    }

    pub(crate) fn upcoming_releases(
        &self,
        source: RuntimeSource,
    ) -> impl Iterator<Item = ResourceRelease<'_>> {
        release::upcoming_releases(
            &self.view.state,
            self.index,
            &self.plan.bundles,
            (source, self.runtimes),
        )
    }

    /// Finds where and when a job can start earliest, without reserving anything.
    pub(crate) fn earliest_start(
        &mut self,
        job: &Job,
        shape: ShapeId,
        source: RuntimeSource,
    ) -> Option<BackfillReservation> {
        self.prepare_search(job);
        let releases = release::upcoming_releases(
            &self.view.state,
            self.index,
            &self.plan.bundles,
            (source, self.runtimes),
        );
        let found = reservation::find_earliest_start(
            &mut self.capacity,
            releases,
            self.shapes.get(shape),
            job.id,
            &mut self.checks,
        );
        found.map(|(reservation, _)| reservation)
    }

    fn describe_reservation(&self, shape: ShapeId, reservation: &BackfillReservation) -> String {
        let mut text = reason::explain_no_fit(&self.capacity, self.shapes.get(shape));
        let nodes = reason::list_nodes(&self.capacity, &reservation.nodes);
        text.push_str(&format!("; next in line for {nodes}"));
        if !reservation.waits_for.is_empty() {
            let jobs = reason::list_jobs(&reservation.waits_for);
            text.push_str(&format!(" once {jobs} ended"));
        }
        if let Some(start_ms) = reservation.start_ms {
            let wait_ms = start_ms.saturating_sub(self.view.now_ms);
            text.push_str(&format!(", in {}", reason::format_about(wait_ms)));
        }
        text
    }

    /// Returns why a shape does not fit. The result is cached for the round.
    fn blocked_reason(&mut self, shape: ShapeId) -> WaitReason {
        if !self.limits.explain {
            return WaitReason::new(WaitCode::Resources, "not enough free resources");
        }
        if let Some(reason) = &self.memos[shape.index()].reason {
            return reason.clone();
        }
        let reason = if self.explained_shapes < MAX_EXPLAINED_SHAPES {
            self.explained_shapes += 1;
            self.explain_blocked(shape)
        } else {
            WaitReason::new(WaitCode::Resources, "not enough free resources")
        };
        self.memos[shape.index()].reason = Some(reason.clone());
        reason
    }

    fn explain_blocked(&mut self, shape: ShapeId) -> WaitReason {
        if !self.fits_when_empty(shape) {
            let request = reason::describe_request(self.shapes.get(shape).groups);
            let text = format!(
                "needs {request}; the nodes in service could not run it even if they were empty"
            );
            return WaitReason::new(WaitCode::ReqNodeNotAvail, text);
        }

        let request = self.shapes.get(shape);
        let classes: Vec<u32> = request.classes().collect();
        let head = self
            .reservations
            .iter()
            .find(|reservation| reservation.covers_any_class(&self.capacity, &classes));
        // If the shape fits when reservations are ignored, the reservation is what blocks it.
        if let Some(head) = head
            && fits_at_min_size(&self.capacity, request, &mut self.checks)
        {
            let mut text = format!(
                "the resources that it needs are reserved for job {} ahead of it",
                head.details.job
            );
            if let Some(start_ms) = head.details.start_ms {
                let wait = reason::format_about(start_ms.saturating_sub(self.view.now_ms));
                text.push_str(&format!(", expected to start in {wait}"));
            }
            return WaitReason::new(WaitCode::Priority, text);
        }
        WaitReason::new(
            WaitCode::Resources,
            reason::explain_no_fit(&self.capacity, request),
        )
    }
}
