//! The order within one queue and team: priority, then overdue jobs, then the user who has had least, then the policy's order.
//!
//! A policy may [expedite](Proposal::expedited) jobs of users who are within their share. That ends as soon as a user has had more than
//! the average of those who wait, so over time nobody gains GPUs by it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use berth_state::{Job, State, Turns};
use berth_types::{JobId, JobSpec, TeamId};

use super::usage::{Usage, UserUsage, weight};
use super::{QueueIndex, Queues};
use crate::policy::{Action, Proposal, ProposedBundle, Rest};

/// What is looked at next.
#[derive(Clone, Copy)]
pub(crate) enum Item<'a> {
    /// A bundle of the policy, and the job that it is for.
    Bundle(&'a ProposedBundle, Option<&'a Job>),
    /// An overdue job.
    Overdue(&'a Job),
    /// The first job of a line, which the policy may not have named.
    Rest(&'a Job),
}

/// The jobs of one user, or of all if the queue has no fair share.
struct Strand<'a> {
    bundles: VecDeque<(&'a ProposedBundle, Option<&'a Job>)>,
    rest: Turns<'a>,
    /// Its first waiting job, which breaks ties between users.
    first: JobId,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    /// Replicas wait for no user.
    Exempt,
    Expedited(usize),
    Usage(i128),
}

/// The least goes first: priority, precedence, the user's first job, and the strand's index.
type Rank = (Reverse<i32>, Precedence, JobId, usize);

/// What a round has yet to look at of one queue and team.
pub(crate) struct Lane<'a> {
    pub(crate) key: (QueueIndex, TeamId),
    state: &'a State,
    overdue: Turns<'a>,
    strands: Vec<Strand<'a>>,
    due: BinaryHeap<Reverse<Rank>>,
    expedited: &'a BTreeMap<JobId, usize>,
    /// The most that a user within their share has; `None` if nothing is expedited.
    share: Option<UserUsage>,
}

impl<'a> Item<'a> {
    pub(crate) fn job(self) -> Option<&'a Job> {
        match self {
            Item::Bundle(_, job) => job,
            Item::Overdue(job) | Item::Rest(job) => Some(job),
        }
    }
}

fn priority(job: Option<&Job>) -> i32 {
    job.map_or(i32::MAX, |job| job.spec.priority)
}

/// True if the action starts a waiting job.
pub(crate) fn is_start(action: &Action) -> bool {
    matches!(action, Action::Start { .. } | Action::Share { .. })
}

/// The job that a bundle is for: the highest priority that it starts, or else the first that it names.
fn concerned<'a>(state: &'a State, bundle: &ProposedBundle) -> Option<&'a Job> {
    let starts = bundle.actions.iter().filter(|action| is_start(action));
    let highest = starts
        .filter_map(|action| state.job(action.job()))
        .min_by_key(|job| Reverse(job.spec.priority));
    highest
        .or_else(|| state.job(bundle.actions.first()?.job()))
        .map(|job| &**job)
}

impl<'a> Strand<'a> {
    fn peek(&self, state: &'a State) -> Option<Item<'a>> {
        let rest = self.rest.peek();
        match self.bundles.front() {
            Some((bundle, job))
                if !state.has_guarantees()
                    || rest.is_none_or(|key| key.priority.0 <= priority(*job)) =>
            {
                Some(Item::Bundle(bundle, *job))
            }
            _ => Some(Item::Rest(state.job(rest?.job)?)),
        }
    }
}

impl<'a> Lane<'a> {
    /// One for each queue and team that have jobs.
    pub(crate) fn all(
        state: &'a State,
        queues: &Queues<'a>,
        proposal: &'a Proposal,
        index: &'a crate::JobIndex,
        usage: &mut Usage<'a>,
    ) -> Vec<Self> {
        let strand = |spec: &'a JobSpec| {
            (
                queues.lane_of(spec),
                state
                    .has_fair_share(state.queue_name(spec))
                    .then_some(spec.user.as_str()),
            )
        };
        let mut parts: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for bundle in &proposal.bundles {
            let job = concerned(state, bundle);
            parts
                .entry(job.map(|job| strand(&job.spec)).unwrap_or_default())
                .or_default()
                .0
                .push((bundle, job));
        }
        if proposal.rest == Rest::InTurn || state.has_guarantees() && !proposal.bundles.is_empty() {
            for line in index.lines(state) {
                parts.entry(strand(line.0.spec())).or_default().1.push(line);
            }
        }
        let mut overdue: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for line in index.overdue(state) {
            overdue
                .entry(queues.lane_of(line.0.spec()))
                .or_default()
                .push(line);
        }
        let lane = |key, overdue: Vec<_>| Self {
            key,
            state,
            overdue: Turns::of(overdue.into_iter(), None),
            strands: Vec::new(),
            due: BinaryHeap::new(),
            expedited: &proposal.expedited,
            share: None,
        };
        let mut lanes: Vec<Self> = Vec::new();
        for ((key, user), (mut bundles, lines)) in parts {
            if lanes.last().is_none_or(|last| last.key != key) {
                lanes.push(lane(key, overdue.remove(&key).unwrap_or_default()));
            }
            if state.has_guarantees() || user.is_some() {
                bundles.sort_by_key(|(_, job)| Reverse(priority(*job)));
            }
            let rest = Turns::of(lines.into_iter(), None);
            let first = rest.peek().map(|key| key.job).unwrap_or_default();
            let last = lanes.len() - 1;
            lanes[last].strands.push(Strand {
                bundles: bundles.into(),
                rest,
                first,
            });
        }
        lanes.extend(overdue.into_iter().map(|(key, lines)| lane(key, lines)));
        for lane in &mut lanes {
            lane.share = lane.equal_share(usage);
            (0..lane.strands.len()).for_each(|strand| lane.line_up(strand, usage));
        }
        lanes
    }

    /// The mean past usage of the users who wait, and an equal part of the cluster's GPUs.
    fn equal_share(&self, usage: &mut Usage<'a>) -> Option<UserUsage> {
        if self.expedited.is_empty() || self.strands.len() < 2 {
            return None;
        }
        let waiting = self
            .strands
            .iter()
            .filter(|strand| strand.rest.peek().is_some());
        let mut specs = waiting
            .map(|strand| &**strand.rest.asked(0).spec())
            .peekable();
        if self.state.has_strict_fair_share(specs.peek()?) {
            return None;
        }
        let (users, past) = specs.fold((0, 0), |(users, past), spec| {
            (users + 1, past + usage.parts(spec).past)
        });
        Some(UserUsage {
            past: past / users,
            held: weight(self.state.index.nodes.usable_milligpu) / users,
        })
    }

    fn precedence(&self, job: &'a Job, usage: &mut Usage<'a>) -> Precedence {
        let UserUsage { past, held } = usage.parts(&job.spec);
        let is_within = self
            .share
            .is_some_and(|share| past <= share.past && held < share.held);
        match self.expedited.get(&job.id).filter(|_| is_within) {
            Some(position) => Precedence::Expedited(*position),
            None => Precedence::Usage(past + held),
        }
    }

    /// True if the lane may depart from the policy's order for the sake of fairness.
    pub(crate) fn reorders(&self) -> bool {
        self.strands.len() > 1 || self.overdue.peek().is_some()
    }

    fn rank(&self, strand: usize, usage: &mut Usage<'a>) -> Option<Rank> {
        let job = self.strands[strand].peek(self.state)?.job();
        let competing = job.filter(|job| self.strands.len() > 1 && job.replica.is_none());
        Some((
            Reverse(priority(job)),
            competing.map_or(Precedence::Exempt, |job| self.precedence(job, usage)),
            self.strands[strand].first,
            strand,
        ))
    }

    fn line_up(&mut self, strand: usize, usage: &mut Usage<'a>) {
        self.due.extend(self.rank(strand, usage).map(Reverse));
    }

    /// Ranks the users anew, after a change in what several of them hold.
    pub(crate) fn rerank(&mut self, usage: &mut Usage<'a>) {
        for Reverse((.., strand)) in std::mem::take(&mut self.due) {
            self.line_up(strand, usage);
        }
    }

    /// What is next; it stays so until [`advance`](Self::advance).
    pub(crate) fn peek(&self) -> Option<Item<'a>> {
        let next = self
            .due
            .peek()
            .and_then(|Reverse((.., strand))| self.strands[*strand].peek(self.state));
        let rank = |job: &Job| (job.spec.priority, job.replica.is_some());
        let goes_first = |overdue: &&Job| {
            next.and_then(Item::job)
                .is_none_or(|job| rank(overdue) >= rank(job))
        };
        self.overdue
            .peek()
            .and_then(|key| self.state.job(key.job))
            .map(AsRef::as_ref)
            .filter(goes_first)
            .map(Item::Overdue)
            .or(next)
    }

    /// Moves past the item that `peek` has given. With `skips_line`, also past the jobs that ask for the same.
    pub(crate) fn advance(&mut self, item: Item<'a>, skips_line: bool, usage: &mut Usage<'a>) {
        if let Item::Overdue(_) = item {
            if let Some((_, line)) = self.overdue.pop().filter(|_| !skips_line) {
                self.overdue.move_up(line);
            }
        } else if let Some(Reverse((.., index))) = self.due.pop() {
            let strand = &mut self.strands[index];
            if let Item::Bundle(..) = item {
                strand.bundles.pop_front();
            } else if let Some((_, line)) = strand.rest.pop().filter(|_| !skips_line) {
                strand.rest.move_up(line);
            }
            self.line_up(index, usage);
        }
    }
}
