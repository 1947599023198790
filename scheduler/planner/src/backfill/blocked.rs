//! Jobs that do not fit: rejected, promised a place, or left to wait, each with its one reason.

use berth_types::Epoch;

use crate::backfill::predicted::trust_in;
use crate::backfill::release::{self, Release, Trust};
use crate::backfill::reservation::{self, Promise};
use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::guarantees::overload::queued_ms;
use crate::place::place;
use crate::policy::Backfill;
use crate::round::Round;
use crate::{HeadReservation, MAX_PROMISES};
use berth_state::{BackfillPhase, Job};

/// Most shapes whose reason to wait is looked into in one round: a look costs as much as a placement on the empty
/// cluster. [`why`](crate::why()) looks into any job.
const MAX_TOLD: usize = 64;

impl<'a> Round<'a> {
    /// A job that does not fit: rejected, promised a place, or left to wait.
    pub(crate) fn on_blocked(&mut self, job: &'a Job, shape: ShapeId, backfill: Backfill) {
        if self.is_shut_out(job, shape) {
            if (self.tells_why() || self.is_for_now_only(job))
                && let Some(reason) = crate::node_reservations::why_shut_out(
                    &self.view.state,
                    &job.spec,
                    self.view.now_ms,
                )
            {
                self.turn_away(job, reason);
            }
            return;
        }
        if self.is_for_now_only(job) {
            let reason = self.why_blocked(shape);
            self.turn_away(job, reason);
            return;
        }
        match backfill {
            Backfill::BehindReservation if !self.tells_reasons => self.defer(job, shape),
            Backfill::BehindReservation => {
                if let Some(reason) = self.try_promise(job, shape) {
                    self.wait(job.id, reason);
                    return;
                }
            }
            Backfill::Strict => self.stopped |= self.fits_when_empty(shape),
            Backfill::Greedy => {}
        }
        if self.tells_why() {
            let reason = self.why_blocked(shape);
            self.wait(job.id, reason);
        }
    }

    /// Whether this job is promised a place matters only if another one fits later in this round. Nothing starts until
    /// then, so the promise will be the same.
    fn defer(&mut self, job: &'a Job, shape: ShapeId) {
        let memo = &mut self.memos[shape.0 as usize];
        if !memo.deferred {
            memo.deferred = true;
            self.deferred.push((job, shape));
        }
    }

    /// Makes the promises that were put off, in their order.
    pub(crate) fn promise_deferred(&mut self) {
        for (job, shape) in std::mem::take(&mut self.deferred) {
            self.try_promise(job, shape);
        }
    }

    fn is_for_now_only(&self, job: &Job) -> bool {
        job.spec.start_now && job.epoch == Epoch(0)
    }

    /// Lets a job wait, or rejects it if it did not want to.
    pub(crate) fn turn_away(&mut self, job: &Job, reason: WaitReason) {
        if self.is_for_now_only(job) {
            self.decided.insert(job.id);
            self.plan.rejects.push((job.id, reason.text.to_string()));
        } else {
            self.wait(job.id, reason);
        }
    }

    /// The shape of a job that waits for nothing but other jobs: for their nodes, or for their part of a limit.
    pub(crate) fn contender(&mut self, job: &'a Job) -> Option<ShapeId> {
        let (state, now_ms) = (&self.view.state, self.view.now_ms);
        let is_served = self.decided.contains(&job.id) || state.reservations.contains_key(&job.id);
        if is_served
            || job.not_before_ms > now_ms
            || self.is_for_now_only(job)
            || crate::node_reservations::awaited(state, &job.spec, now_ms).is_some()
        {
            return None;
        }
        let shape = self.shape_of(job);
        let can_fit = job.spec.min_milligpu() <= self.queues.ceiling(&job.spec)
            && self.team_excess(job, shape).is_none()
            && self.fits_when_empty(shape);
        (can_fit && !self.is_shut_out(job, shape)).then_some(shape)
    }

    pub(crate) fn fits_when_empty(&mut self, shape: ShapeId) -> bool {
        if let Some(known) = self.memos[shape.0 as usize].fits_when_empty {
            return known;
        }
        let request = self.shapes.get(shape);
        let fits = self.capacity.fits_when_empty(request, || {
            place(
                self.cache.emptied(),
                request,
                &request.least(),
                Leeway::ALL,
                &mut self.checks,
            )
            .is_some()
        });
        self.memos[shape.0 as usize].fits_when_empty = Some(fits);
        fits
    }

    /// Promises a job its place if it is the first that waits for what it can use, and says so.
    fn try_promise(&mut self, job: &Job, shape: ShapeId) -> Option<WaitReason> {
        let is_covered = self
            .shapes
            .get(shape)
            .classes()
            .any(|class| self.capacity.is_promised(class));
        if is_covered || self.promises.len() >= MAX_PROMISES || !self.fits_when_empty(shape) {
            return None;
        }
        let now_ms = self.view.now_ms;
        let state = &self.view.state;
        let waited_ms = now_ms.saturating_sub(job.submitted_ms);
        let is_patient = waited_ms < self.limits.patience_ms && !state.is_overdue(job, now_ms);
        let phase = self.backfill_phase(job);
        let trust = match phase {
            BackfillPhase::Strict if is_patient => Trust::Expected,
            _ => trust_in(phase),
        };
        let number = u8::try_from(self.promises.len()).ok()?;
        self.search_for(job);
        let (request, capacity) = (self.shapes.get(shape), &mut self.capacity);
        let releases = release::coming(
            state,
            self.index,
            &self.plan.bundles,
            (trust, self.runtimes),
        );
        let (told, before) =
            reservation::promise(capacity, releases, request, job.id, &mut self.checks)?;
        let released = before
            .iter()
            .flat_map(|release| release.placements().map(|task| (release.groups(), task)));
        let released =
            Vec::from_iter(released.filter_map(|(groups, task)| capacity.claim(groups, task)));
        let promised = Vec::from_iter(
            told.placements
                .iter()
                .filter_map(|task| capacity.claim(request.groups, task)),
        );
        capacity.keep(
            number,
            &Vec::from_iter(request.classes()),
            &released,
            &promised,
        );
        let text = self.tells_reasons.then(|| self.promise_text(shape, &told));
        self.promises.push(Promise {
            told,
            trust,
            phase,
            // Baselines run as published, and assume no start.
            pending_since_ms: if state.has_guarantees() {
                queued_ms(job)
            } else {
                now_ms
            },
        });
        Some(WaitReason::new(WaitCode::Resources, text?))
    }

    pub(crate) fn coming_releases(&self, trust: Trust) -> impl Iterator<Item = Release<'_>> {
        release::coming(
            &self.view.state,
            self.index,
            &self.plan.bundles,
            (trust, self.runtimes),
        )
    }

    /// Where and when a job can start soonest.
    pub(crate) fn soonest(
        &mut self,
        job: &Job,
        shape: ShapeId,
        trust: Trust,
    ) -> Option<HeadReservation> {
        self.search_for(job);
        let releases = release::coming(
            &self.view.state,
            self.index,
            &self.plan.bundles,
            (trust, self.runtimes),
        );
        let found = reservation::promise(
            &mut self.capacity,
            releases,
            self.shapes.get(shape),
            job.id,
            &mut self.checks,
        );
        found.map(|(told, _)| told)
    }

    fn promise_text(&self, shape: ShapeId, told: &HeadReservation) -> String {
        let mut text = reason::does_not_fit(&self.capacity, self.shapes.get(shape));
        let nodes = reason::node_names(&self.capacity, &told.nodes);
        text.push_str(&format!("; next in line for {nodes}"));
        if !told.waits_for.is_empty() {
            text.push_str(&format!(" once {} ended", reason::jobs(&told.waits_for)));
        }
        if let Some(start_ms) = told.start_ms {
            let wait_ms = start_ms.saturating_sub(self.view.now_ms);
            text.push_str(&format!(", in {}", reason::about(wait_ms)));
        }
        text
    }

    /// Why a shape does not fit, told once per round and shape.
    fn why_blocked(&mut self, shape: ShapeId) -> WaitReason {
        if !self.limits.explain {
            return WaitReason::new(WaitCode::Resources, "not enough free resources");
        }
        if let Some(reason) = &self.memos[shape.0 as usize].reason {
            return reason.clone();
        }
        let reason = if self.told < MAX_TOLD {
            self.told += 1;
            self.tell_blocked(shape)
        } else {
            WaitReason::new(WaitCode::Resources, "not enough free resources")
        };
        self.memos[shape.0 as usize].reason = Some(reason.clone());
        reason
    }

    fn tell_blocked(&mut self, shape: ShapeId) -> WaitReason {
        if !self.fits_when_empty(shape) {
            let text = format!("needs {}", reason::requests(self.shapes.get(shape).groups));
            let text =
                format!("{text}; the nodes in service could not run it even if they were empty");
            return WaitReason::new(WaitCode::ReqNodeNotAvail, text);
        }
        let request = self.shapes.get(shape);
        let classes: Vec<u32> = request.classes().collect();
        let head = self
            .promises
            .iter()
            .find(|promise| promise.concerns(&self.capacity, &classes));
        if let Some(head) = head
            && place(
                &self.capacity,
                request,
                &request.least(),
                Leeway::ALL,
                &mut self.checks,
            )
            .is_some()
        {
            let mut text = format!(
                "the resources that it needs are reserved for job {} ahead of it",
                head.told.job
            );
            if let Some(start_ms) = head.told.start_ms {
                let wait_ms = start_ms.saturating_sub(self.view.now_ms);
                text.push_str(&format!(
                    ", expected to start in {}",
                    reason::about(wait_ms)
                ));
            }
            return WaitReason::new(WaitCode::Priority, text);
        }
        WaitReason::new(
            WaitCode::Resources,
            reason::does_not_fit(&self.capacity, request),
        )
    }
}
