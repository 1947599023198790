//! Pending jobs in the order of their turn, without looking at each of them.
//!
//! Jobs that ask for the same stand in one line ([`Turns`]). Once a head did not fit, and nobody behind it in its line may
//! borrow more from promises than it could, the rest of the line cannot start in this round and is passed over: within a
//! round nothing is freed, and promises only take away. Only as long as a plan tells why jobs wait, each of them is looked at.
//!
//! Where queues have rules, each has a lane of its own, in the policy's order, and after each job the lane goes on whose
//! queue is due most (see [`queues`](crate::queues)). What cannot start in this round any more takes no turn.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

use berth_types::JobId;

use crate::MAX_WAITING;
use crate::capacity::Leeway;
use crate::policy::{Action, Backfill, Proposal, ProposedBundle, Rest};
use crate::queues::{QueueIndex, Turn};
use crate::round::{Round, StartRequest};
use berth_state::{Asked, PendingKey, Turns};

/// What a proposal says of one queue's jobs.
struct Lane<'v> {
    bundles: VecDeque<&'v ProposedBundle>,
    rest: Turns<'v>,
}

impl Lane<'_> {
    fn next_job(&self) -> Option<JobId> {
        match self.bundles.front() {
            Some(bundle) => Some(concerned(bundle).unwrap_or_default()),
            None => self.rest.peek().map(|key| key.job),
        }
    }
}

impl<'a> Round<'a> {
    /// Starts pending jobs in their order.
    pub(crate) fn start_in_turn(&mut self, backfill: Backfill) {
        let state = &self.view.state;
        let mut from = None;
        if self.tells_why() {
            for key in &state.pending {
                if !self.take_turn(key, backfill) {
                    return;
                }
                if !self.tells_why() {
                    from = Some(*key);
                    break;
                }
            }
            if from.is_none() {
                return;
            }
        }
        let mut turns = Turns::of(state.lines.iter(), from);
        while let Some((key, line)) = turns.pop() {
            // The one whose reason was the last to be told had its turn.
            if Some(key) != from && !self.take_turn(&key, backfill) {
                return;
            }
            if !(turns.asked(line).is_plain() && self.is_hopeless(key.job)) {
                turns.move_up(line);
            }
        }
    }

    /// True if the next job that does not start will be told why.
    fn tells_why(&self) -> bool {
        self.limits.explain && self.plan.waiting.len() < MAX_WAITING
    }

    /// Goes through a proposal in turns: after each job the queue goes on that is due most.
    pub(crate) fn take_turns(&mut self, proposal: &Proposal) {
        let spelt_out = self.rest_of_fair_queues(proposal);
        let mut lanes = self.lanes(proposal, &spelt_out);
        let mut due: BinaryHeap<Reverse<Turn>> = BinaryHeap::new();
        for (queue, lane) in lanes.iter_mut().enumerate() {
            due.extend(self.next_turn(QueueIndex(queue), lane, proposal.backfill));
        }
        while let Some(Reverse(turn)) = due.pop() {
            let lane = &mut lanes[turn.queue.0];
            if !self.serve(lane, proposal.backfill) {
                return;
            }
            due.extend(self.next_turn(turn.queue, lane, proposal.backfill));
        }
    }

    /// Where users take turns, jobs that ask for the same do not stand in one line: each gets a bundle.
    fn rest_of_fair_queues(&self, proposal: &Proposal) -> Vec<ProposedBundle> {
        let is_fair = |asked: &Asked| {
            self.queues
                .index_of(asked.spec())
                .is_some_and(|queue| self.queues.is_fair(queue))
        };
        let lines = self
            .view
            .state
            .lines
            .iter()
            .filter(|(asked, _)| proposal.rest == Rest::InTurn && is_fair(asked));
        let mut keys = Vec::from_iter(lines.flat_map(|(_, line)| line));
        if !keys.is_empty() {
            let proposed = BTreeSet::from_iter(proposal.bundles.iter().filter_map(concerned));
            keys.retain(|key| !proposed.contains(&key.job));
            keys.sort_unstable();
        }
        let start = |key: &PendingKey| ProposedBundle {
            actions: vec![Action::Start {
                job: key.job,
                workers: None,
                slots: None,
            }],
            score: 0.0,
            reason: String::new(),
        };
        keys.into_iter().map(start).collect()
    }

    fn lanes<'p>(&self, proposal: &'p Proposal, spelt_out: &'p [ProposedBundle]) -> Vec<Lane<'p>>
    where
        'a: 'p,
    {
        let state = &self.view.state;
        let mut lines = vec![Vec::new(); self.queues.len()];
        if proposal.rest == Rest::InTurn {
            for line in &state.lines {
                let queue = self.queues.index_of(line.0.spec()).unwrap_or_default();
                if !self.queues.is_fair(queue) {
                    lines[queue.0].push(line);
                }
            }
        }
        let mut lanes: Vec<Lane<'p>> = (lines.into_iter())
            .map(|lines| Lane {
                bundles: VecDeque::new(),
                rest: Turns::of(lines.into_iter(), None),
            })
            .collect();
        for bundle in proposal.bundles.iter().chain(spelt_out) {
            let job = concerned(bundle).and_then(|job| state.jobs.get(&job));
            let queue = job.and_then(|job| self.queues.index_of(&job.spec));
            lanes[queue.unwrap_or_default().0].bundles.push_back(bundle);
        }
        for (queue, lane) in lanes.iter_mut().enumerate() {
            if self.queues.is_fair(QueueIndex(queue)) {
                (self.queues).sort_fairly(lane.bundles.make_contiguous(), |bundle| {
                    state.job(concerned(bundle)?).map(|job| &**job)
                });
            }
        }
        lanes
    }

    /// When a queue is due for its next job, if it has one that may still start.
    fn next_turn(
        &mut self,
        queue: QueueIndex,
        lane: &mut Lane<'_>,
        backfill: Backfill,
    ) -> Option<Reverse<Turn>> {
        loop {
            let job = lane.next_job()?;
            let record = self.view.state.jobs.get(&job);
            let takes_part = lane.bundles.front().is_none_or(|bundle| is_plain(bundle));
            // What cannot start now, whatever is free, says nothing of when its queue is due.
            let is_over = takes_part
                && (self.startable(job).is_none()
                    || record.is_some_and(|job| Asked::is_plain_of(job)) && self.is_hopeless(job));
            if !is_over {
                let state = &self.view.state;
                let needs = record.map_or(0, |job| state.next_spec(job).min_milligpu());
                return Some(Reverse(self.queues.turn(queue, needs)));
            }
            if !self.serve(lane, backfill) {
                return None;
            }
        }
    }

    /// Looks at a queue's next job. False if the round is spent.
    fn serve(&mut self, lane: &mut Lane<'_>, backfill: Backfill) -> bool {
        if let Some(bundle) = lane.bundles.pop_front() {
            if self.is_spent() {
                self.plan.stats.cut = true;
                return false;
            }
            self.plan.stats.looked_at += 1;
            self.consider(bundle, backfill);
            return true;
        }
        let Some((key, line)) = lane.rest.pop() else {
            return true;
        };
        if !self.take_turn(&key, backfill) {
            return false;
        }
        let is_plain = lane.rest.asked(line).is_plain();
        if self.tells_why() || !(is_plain && self.is_hopeless(key.job)) {
            lane.rest.move_up(line);
        }
        true
    }

    /// Starts a job if it fits. False if the round is spent.
    fn take_turn(&mut self, key: &PendingKey, backfill: Backfill) -> bool {
        if self.is_spent() {
            self.plan.stats.cut = true;
            return false;
        }
        self.plan.stats.looked_at += 1;
        let request = StartRequest {
            job: key.job,
            workers: None,
            slots: None,
            why: "",
        };
        self.start_one(&request, backfill);
        true
    }

    /// True if no job that asks for the same as this one, in its queue, can start in this round any more.
    fn is_hopeless(&mut self, job: JobId) -> bool {
        if self.stopped {
            return true;
        }
        let Some(job) = self.view.state.jobs.get(&job) else {
            return false;
        };
        let needs = self.view.state.next_spec(job).min_milligpu();
        if needs > self.queues.queue_headroom(&job.spec) {
            return needs
                > self
                    .queues
                    .queue_headroom(&job.spec)
                    .saturating_add(self.queues.lent(&job.spec));
        }
        let shape = self.shape_of(job);
        if self.may_reclaim(job, shape) {
            return false;
        }
        let failed = &self.memos[shape.0 as usize].failed;
        if failed.is_empty() {
            return false;
        }
        let mut widest = Leeway::none_of(self.promises.len());
        for (index, promise) in self.promises.iter().enumerate() {
            if promise.told.start_ms.is_some() {
                widest = widest.with(index);
            }
        }
        failed.iter().any(|failed| failed.covers(widest))
    }
}

/// The job that a bundle is for: the first that it starts, or else the first that it says something of.
fn concerned(bundle: &ProposedBundle) -> Option<JobId> {
    let starts = |action: &&Action| matches!(action, Action::Start { .. });
    let first = bundle.actions.iter().find(starts);
    first.or(bundle.actions.first()).map(Action::job)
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
