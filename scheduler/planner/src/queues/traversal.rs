//! Walks pending jobs in queue order without examining each one.
//!
//! Jobs with equal requests form a request group (see [`PendingCursor`](berth_state::PendingCursor)). If its head does not fit, and no
//! later job of the group may backfill into more reservations, the rest of the group is skipped: nothing is freed
//! within a round, and reservations only reduce capacity. Every job is examined only while the plan still collects wait
//! reasons.
//!
//! Each queue and team has its own [team queue](super::team_queue), and after each job the
//! [tournament](super::tournament) picks the next one. Jobs that can no longer start in this round do not enter the
//! tournament.

use berth_state::{Job, JobKind};

use super::team_queue::{QueueItem, TeamQueue, is_start};
use super::tournament::{FairShareTournament, QueueHead};
use crate::MAX_WAIT_REASONS;
use crate::capacity::BackfillMask;
use crate::capacity::shape::ShapeId;
use crate::policy::{PolicyAction, Proposal, ProposedBundle, RemainingJobs};
use crate::round::{SchedulingRound, StartRequest};

impl<'a> SchedulingRound<'a> {
    /// True if the next job that does not start gets a wait reason.
    pub(crate) fn wants_wait_reason(&self) -> bool {
        self.explains_waits && self.plan.wait_reasons.len() < MAX_WAIT_REASONS
    }

    /// Examines the proposal and the pending jobs, choosing the next team queue by fair share after each job.
    pub(crate) fn schedule_queues(&mut self, proposal: &'a Proposal) {
        let usage = &mut self.preemptions.usage;
        let mut team_queues =
            TeamQueue::build_all(&self.view.state, &self.queues, proposal, self.index, usage);
        self.has_overruled =
            self.queues.teams.is_some() || team_queues.iter().any(TeamQueue::may_reorder);
        self.proposed_starts_left = proposal
            .bundles
            .iter()
            .filter(|bundle| bundle.actions.iter().any(is_start))
            .count();
        if let [team_queue] = team_queues.as_mut_slice() {
            while team_queue.peek().is_some_and(|item| {
                !self.is_beyond_depth(item) && self.examine_item(team_queue, item, proposal)
            }) {}
            return;
        }
        let heads = team_queues
            .iter_mut()
            .map(|team_queue| self.next_head(team_queue, proposal))
            .collect();
        let mut tournament = FairShareTournament::new(&self.view.state, &self.queues, heads);
        while let Some(index) = tournament.pop() {
            let team_queue = &mut team_queues[index];
            let item = team_queue.peek();
            if item.is_some_and(|item| {
                self.is_beyond_depth(item) || !self.examine_item(team_queue, item, proposal)
            }) {
                return;
            }
            if let Some(job) = item.and_then(QueueItem::job) {
                self.record_if_skipped(job);
            }
            let head = self.next_head(team_queue, proposal);
            tournament.put_back(&self.queues, index, head);
        }
    }

    /// Returns a team queue's next job that may still start.
    fn next_head(
        &mut self,
        team_queue: &mut TeamQueue<'a>,
        proposal: &Proposal,
    ) -> Option<QueueHead<'a>> {
        loop {
            let item = team_queue.peek()?;
            let is_plain_start =
                !matches!(item, QueueItem::Bundle(bundle, _) if !is_plain_start_bundle(bundle));
            // A job that cannot start regardless of free capacity must not determine its queue's rank.
            let is_ineligible = self.is_omitted_by_policy(item, proposal)
                || is_plain_start
                    && item
                        .job()
                        .is_none_or(|job| self.check_startable(job).is_none());
            let is_blocked = !is_ineligible
                && is_plain_start
                && item
                    .job()
                    .is_some_and(|job| self.is_request_group_blocked(job));
            if is_blocked && matches!(item, QueueItem::Pending(job) if self.can_skip_blocked(job)) {
                self.plan.stats.examined += 1;
                self.has_overruled |= self.proposed_starts_left > 0;
                team_queue.advance(item, true, &mut self.preemptions.usage);
                continue;
            }
            if !is_ineligible && !is_blocked {
                let state = &self.view.state;
                let job = item.job();
                let shape = job
                    .filter(|_| state.teams.is_active())
                    .map(|job| self.shape_of(job));
                return Some(QueueHead {
                    team_queue: team_queue.key,
                    job,
                    milligpu: job.map_or(0, |job| state.next_spec(job).min_milligpu()),
                    models: shape
                        .map(|shape| self.usable_models(shape))
                        .unwrap_or_default(),
                });
            }
            if !self.examine_item(team_queue, item, proposal) {
                return None;
            }
        }
    }

    /// True if a [blocked](Self::is_request_group_blocked) job gets neither a wait reason nor a reservation, and waits
    /// for no limit.
    fn can_skip_blocked(&mut self, job: &'a Job) -> bool {
        let shape = self.shape_of(job);
        !self.wants_wait_reason()
            && !self.is_budget_exhausted()
            && self.memos[shape.index()].deferred
            && self.shapes.get(shape).min_milligpu() <= self.queues.headroom(&job.spec)
            && self.team_violation(job, shape).is_none()
    }

    /// True for a job that the policy left out, unless a proposed start is still to come behind it.
    fn is_omitted_by_policy(&self, item: QueueItem<'_>, proposal: &Proposal) -> bool {
        matches!(item, QueueItem::Pending(_))
            && proposal.remaining == RemainingJobs::Skip
            && self.proposed_starts_left == 0
    }

    /// Examines a team queue's next item. Returns false if the round's budget is exhausted.
    fn examine_item(
        &mut self,
        team_queue: &mut TeamQueue<'a>,
        item: QueueItem<'a>,
        proposal: &Proposal,
    ) -> bool {
        if self.is_omitted_by_policy(item, proposal) {
            team_queue.advance(item, true, &mut self.preemptions.usage);
            return true;
        }
        if self.is_budget_exhausted() {
            self.plan.stats.truncated = true;
            return false;
        }
        self.plan.stats.examined += 1;
        let before = self.plan.stats;
        match item {
            QueueItem::Bundle(bundle, _) => {
                self.proposed_starts_left -= usize::from(bundle.actions.iter().any(is_start));
                self.plan_proposed_bundle(bundle, proposal);
            }
            QueueItem::Overdue(job) | QueueItem::Pending(job) => {
                self.has_overruled |= self.proposed_starts_left > 0;
                self.start_unproposed(job, proposal);
            }
        }
        let skip_group = matches!(item, QueueItem::Pending(job) | QueueItem::Overdue(job) if !self.wants_wait_reason() && self.is_request_group_blocked(job));
        team_queue.advance(item, skip_group, &mut self.preemptions.usage);
        let expected_starts = usize::from(!matches!(item, QueueItem::Overdue(_)));
        if self.plan.stats.evictions > before.evictions
            || self.plan.stats.starts > before.starts + expected_starts
        {
            team_queue.rerank(&mut self.preemptions.usage);
        }
        true
    }

    /// Starts a job that the policy did not propose, if it fits. If the policy chooses sizes, the job gets its minimum
    /// size.
    pub(crate) fn start_unproposed(&mut self, job: &Job, proposal: &Proposal) {
        let groups = &job.spec.groups;
        let is_sized = proposal.sizes_jobs
            && proposal.remaining == RemainingJobs::Skip
            && groups
                .iter()
                .any(|group| group.min_workers < group.max_workers);
        let min_sizes = (is_sized && crate::may_resize(self.view, job)).then(|| {
            groups
                .iter()
                .map(|group| group.min_workers)
                .collect::<Vec<_>>()
        });
        let request = StartRequest {
            job: job.id,
            workers: min_sizes.as_deref(),
            slots: None,
            reason: "",
        };
        self.try_start(&request, proposal.backfill);
    }

    /// True if no job of this job's request group can start in the rest of the round.
    fn is_request_group_blocked(&mut self, job: &'a Job) -> bool {
        // Each `start_now` job must be rejected individually.
        if job.spec.start_now {
            return false;
        }
        if self.is_head_blocking
            || self.team_memo.blocked_group_head == Some(job.id)
            || self.group_awaits_reservation(job)
            || self.queues.user_limit_reason(&job.spec).is_some()
        {
            return true;
        }
        let milligpu = self.view.state.next_spec(job).min_milligpu();
        if milligpu > self.queues.queue_headroom(&job.spec) {
            return milligpu
                > self
                    .queues
                    .queue_headroom(&job.spec)
                    .saturating_add(self.queues.borrowed_by_jobs(&job.spec));
        }
        let shape = self.shape_of(job);
        let memo = &self.memos[shape.index()];
        let is_untried = memo.failed_masks.is_empty() && memo.held_back.is_empty();
        if is_untried && (self.queues.is_empty() || milligpu <= self.headroom(job))
            || self.may_reclaim(job, shape)
            || self.may_reclaim_for_team(job, shape)
            || !self.represents_request_group(job, shape)
        {
            return false;
        }
        let memo = &self.memos[shape.0 as usize];
        if memo.failed_masks.contains(&BackfillMask::ALL) {
            return true;
        }
        if !self.queues.is_empty() && milligpu > self.headroom(job) {
            return self.holds_block_request_group(&self.holds_against(job), job);
        }
        let widest = self.widest_mask(job);
        memo.failed_masks
            .iter()
            .any(|failed| failed.is_superset(widest))
            || self
                .known_blocking_holds(job, shape, widest)
                .is_some_and(|holds| self.holds_block_request_group(holds, job))
    }

    /// True if no other job of the request group could run with fewer workers or use more nodes.
    pub(crate) fn represents_request_group(&self, job: &Job, shape: ShapeId) -> bool {
        self.shapes.get(shape).fixed_size.is_none()
            && self.models_avoided_by(job).is_none()
            && self.is_group_equally_excluded(job)
    }

    /// Returns the reservations that any job of this job's request group may backfill into.
    fn widest_mask(&self, job: &Job) -> BackfillMask {
        let is_predicted = self
            .runtimes
            .is_some_and(|runtimes| runtimes.pending_ms.contains_key(&job.id));
        let mut widest = if job.kind() == JobKind::Pods || is_predicted {
            self.backfill_mask(job)
        } else {
            BackfillMask::excluding_first(self.reservations.len())
        };
        for (index, reservation) in self.reservations.iter().enumerate() {
            if self.request_group_fits_gap(job, self.gap_for(job, reservation)) {
                widest = widest.with(index);
            }
        }
        widest
    }
}

/// True if a bundle is a single start without a size or slots.
fn is_plain_start_bundle(bundle: &ProposedBundle) -> bool {
    matches!(
        bundle.actions.as_slice(),
        [PolicyAction::Start {
            workers: None,
            slots: None,
            ..
        }]
    )
}
