//! Pending jobs in the order of their turn, without looking at each of them.
//!
//! Jobs that ask for the same stand in one line ([`Turns`](berth_state::Turns)). Once a head did not fit, and nobody behind it in its line may
//! borrow more from promises than it could, the rest of the line cannot start in this round and is passed over: within a
//! round nothing is freed, and promises only take away. Only as long as a plan tells why jobs wait, each of them is looked at.
//!
//! Each queue and team has a [lane](super::team_queue) of its own, and after each job the lane goes on that
//! is [due most](super::tournament). What cannot start in this round any more takes no turn.

use berth_state::Job;

use super::team_queue::{Item, Lane, is_start};
use super::tournament::{Head, Tournament};
use crate::MAX_WAITING;
use crate::capacity::Leeway;
use crate::capacity::shape::ShapeId;
use crate::policy::{Action, Proposal, ProposedBundle, Rest};
use crate::round::{Round, StartRequest};

impl<'a> Round<'a> {
    /// True if the next job that does not start will be told why.
    pub(crate) fn tells_why(&self) -> bool {
        self.tells_reasons && self.plan.waiting.len() < MAX_WAITING
    }

    /// Goes through a proposal in turns: after each job the queue goes on that is due most.
    pub(crate) fn take_turns(&mut self, proposal: &'a Proposal) {
        let usage = &mut self.preemptions.usage;
        let mut lanes = Lane::all(&self.view.state, &self.queues, proposal, self.index, usage);
        self.has_overruled = self.queues.teams.is_some() || lanes.iter().any(Lane::reorders);
        self.starts_proposed = proposal
            .bundles
            .iter()
            .filter(|bundle| bundle.actions.iter().any(is_start))
            .count();
        if let [lane] = lanes.as_mut_slice() {
            while lane
                .peek()
                .is_some_and(|item| !self.is_beyond_depth(item) && self.serve(lane, item, proposal))
            {
            }
            return;
        }
        let heads = lanes
            .iter_mut()
            .map(|lane| self.next_head(lane, proposal))
            .collect();
        let mut due = Tournament::new(&self.view.state, &self.queues, heads);
        while let Some(index) = due.take() {
            let lane = &mut lanes[index];
            let item = lane.peek();
            if item
                .is_some_and(|item| self.is_beyond_depth(item) || !self.serve(lane, item, proposal))
            {
                return;
            }
            if let Some(job) = item.and_then(Item::job) {
                self.on_turn_taken(job);
            }
            let head = self.next_head(lane, proposal);
            due.put_back(&self.queues, index, head);
        }
    }

    /// A lane's next job that may still start.
    fn next_head(&mut self, lane: &mut Lane<'a>, proposal: &Proposal) -> Option<Head<'a>> {
        loop {
            let item = lane.peek()?;
            let takes_part = !matches!(item, Item::Bundle(bundle, _) if !is_plain(bundle));
            // What cannot start now, whatever is free, says nothing of when its queue is due.
            let is_over = self.is_unwanted(item, proposal)
                || takes_part
                    && item
                        .job()
                        .is_none_or(|job| self.if_startable(job).is_none());
            let is_hopeless =
                !is_over && takes_part && item.job().is_some_and(|job| self.is_hopeless(job));
            if is_hopeless && matches!(item, Item::Rest(job) if self.needs_no_look(job)) {
                self.plan.stats.looked_at += 1;
                self.has_overruled |= self.starts_proposed > 0;
                lane.advance(item, true, &mut self.preemptions.usage);
                continue;
            }
            if !is_over && !is_hopeless {
                let (state, job) = (&self.view.state, item.job());
                let shape = job
                    .filter(|_| state.teams.is_active())
                    .map(|job| self.shape_of(job));
                return Some(Head {
                    lane: lane.key,
                    job,
                    milligpu: job.map_or(0, |job| state.next_spec(job).min_milligpu()),
                    models: shape
                        .map(|shape| self.usable_models(shape))
                        .unwrap_or_default(),
                });
            }
            if !self.serve(lane, item, proposal) {
                return None;
            }
        }
    }

    /// True if a [hopeless](Self::is_hopeless) job gets neither a reason nor a promise, and waits for no limit.
    fn needs_no_look(&mut self, job: &'a Job) -> bool {
        let shape = self.shape_of(job);
        !self.tells_why()
            && !self.is_spent()
            && self.memos[shape.index()].deferred
            && self.shapes.get(shape).least_milligpu() <= self.queues.headroom(&job.spec)
            && self.team_excess(job, shape).is_none()
    }

    /// A job that the policy has left out is looked at only if the policy would start another one behind it.
    fn is_unwanted(&self, item: Item<'_>, proposal: &Proposal) -> bool {
        matches!(item, Item::Rest(_)) && proposal.rest == Rest::Nothing && self.starts_proposed == 0
    }

    /// Looks at a queue's next item. False if the round is spent.
    fn serve(&mut self, lane: &mut Lane<'a>, item: Item<'a>, proposal: &Proposal) -> bool {
        if self.is_unwanted(item, proposal) {
            lane.advance(item, true, &mut self.preemptions.usage);
            return true;
        }
        if self.is_spent() {
            self.plan.stats.cut = true;
            return false;
        }
        self.plan.stats.looked_at += 1;
        let before = self.plan.stats;
        match item {
            Item::Bundle(bundle, _) => {
                self.starts_proposed -= usize::from(bundle.actions.iter().any(is_start));
                self.consider(bundle, proposal);
            }
            Item::Overdue(job) | Item::Rest(job) => {
                self.has_overruled |= self.starts_proposed > 0;
                self.start_unproposed(job, proposal);
            }
        }
        let skips_line = matches!(item, Item::Rest(job) | Item::Overdue(job) if !self.tells_why() && self.is_hopeless(job));
        lane.advance(item, skips_line, &mut self.preemptions.usage);
        let own_starts = usize::from(!matches!(item, Item::Overdue(_)));
        if self.plan.stats.evictions > before.evictions
            || self.plan.stats.starts > before.starts + own_starts
        {
            lane.rerank(&mut self.preemptions.usage);
        }
        true
    }

    /// Starts a job if it fits: at its least size if the policy chooses sizes and has not chosen this one's.
    pub(crate) fn start_unproposed(&mut self, job: &Job, proposal: &Proposal) {
        let groups = &job.spec.groups;
        let is_sized = proposal.sizes_jobs
            && proposal.rest == Rest::Nothing
            && groups
                .iter()
                .any(|group| group.min_workers < group.max_workers);
        let least = (is_sized && crate::may_resize(self.view, job))
            .then(|| Vec::from_iter(groups.iter().map(|group| group.min_workers)));
        let request = StartRequest {
            job: job.id,
            workers: least.as_deref(),
            slots: None,
            why: "",
        };
        self.start_one(&request, proposal.backfill);
    }

    /// True if no job that asks for the same as this one, in its queue, can start in this round any more.
    fn is_hopeless(&mut self, job: &'a Job) -> bool {
        // Each of these has to be rejected.
        if job.spec.start_now {
            return false;
        }
        if self.stopped
            || self.team_memo.blocked_line == Some(job.id)
            || self.is_line_shut_out(job)
            || self.queues.at_user_limit(&job.spec).is_some()
        {
            return true;
        }
        let needs = self.view.state.next_spec(job).min_milligpu();
        if needs > self.queues.queue_headroom(&job.spec) {
            return needs
                > self
                    .queues
                    .queue_headroom(&job.spec)
                    .saturating_add(self.queues.lent(&job.spec));
        }
        let shape = self.shape_of(job);
        let memo = &self.memos[shape.index()];
        let is_untried = memo.failed.is_empty() && memo.held_back.is_empty();
        if is_untried && (self.queues.is_empty() || needs <= self.headroom(job))
            || self.may_reclaim(job, shape)
            || self.may_reclaim_for_team(job, shape)
            || !self.speaks_for_line(job, shape)
        {
            return false;
        }
        let memo = &self.memos[shape.0 as usize];
        if memo.failed.contains(&Leeway::ALL) {
            return true;
        }
        if !self.queues.is_empty() && needs > self.headroom(job) {
            return self.bind_line(&self.holds_against(job), job);
        }
        let widest = self.widest_leeway(job);
        memo.failed.iter().any(|failed| failed.covers(widest))
            || self
                .held_back(job, shape, widest)
                .is_some_and(|holds| self.bind_line(holds, job))
    }

    /// True if no job of this one's line could do with fewer workers, or use more nodes.
    pub(crate) fn speaks_for_line(&self, job: &Job, shape: ShapeId) -> bool {
        self.shapes.get(shape).size.is_none()
            && self.models_avoided_by(job).is_none()
            && self.is_line_as_barred(job)
    }

    /// The promises that any job of this one's line may borrow from.
    fn widest_leeway(&self, job: &Job) -> Leeway {
        let is_predicted = self
            .runtimes
            .is_some_and(|runtimes| runtimes.waiting.contains_key(&job.id));
        let mut widest = match job.spec.pods.is_some() || is_predicted {
            true => self.leeway(job),
            false => Leeway::none_of(self.promises.len()),
        };
        for (index, promise) in self.promises.iter().enumerate() {
            if self.line_fits_gap(job, self.gap_for(job, promise)) {
                widest = widest.with(index);
            }
        }
        widest
    }
}

/// True if a bundle says no more than that a job is to start.
fn is_plain(bundle: &ProposedBundle) -> bool {
    matches!(
        bundle.actions.as_slice(),
        [Action::Start {
            workers: None,
            slots: None,
            ..
        }]
    )
}
