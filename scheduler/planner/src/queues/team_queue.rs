//! The order within one queue and team: priority, then overdue jobs, then the user who has had least, then the policy's order.
//!
//! A policy may [expedite](Proposal::expedited) jobs of users who are within their share. That ends as soon as a user has had more than
//! the average of those who wait, so over time nobody gains GPUs by it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use berth_state::{Job, State, Turns};
use berth_types::{JobId, TeamId};

use super::usage::{Usage, UserUsage, weight};
use super::{QueueIndex, Queues};
use crate::JobIndex;
use crate::index::pending::{JobRank, PendingLane, PendingUser};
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
#[derive(Default)]
struct Strand<'a> {
    user: Option<(&'a str, &'a PendingUser)>,
    bundles: VecDeque<(&'a ProposedBundle, Option<&'a Job>)>,
    /// Made when first needed, since most users' turn never comes.
    rest: Option<Box<Turns<'a>>>,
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
    queue: &'a str,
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
    fn advance_rest(&mut self, skips_line: bool) {
        let lines = self.user.iter().flat_map(|(_, user)| &user.lines);
        let rest = self
            .rest
            .get_or_insert_with(|| Turns::of(lines, None).into());
        if let Some((_, line)) = rest.pop().filter(|_| !skips_line) {
            rest.move_up(line);
        }
    }

    fn peek(&self, state: &'a State) -> Option<Item<'a>> {
        let first = self
            .user
            .filter(|_| self.rest.is_none())
            .and_then(|(_, user)| user.first(state));
        let rest = first
            .map(|(rank, _)| rank.key)
            .or_else(|| self.rest.as_ref()?.peek());
        match self.bundles.front() {
            Some((bundle, job))
                if !state.has_guarantees()
                    || rest.is_none_or(|key| key.priority.0 <= priority(*job)) =>
            {
                Some(Item::Bundle(bundle, *job))
            }
            _ => Some(Item::Rest(match first {
                Some((_, job)) => job,
                None => state.job(rest?.job)?,
            })),
        }
    }
}

impl<'a> Lane<'a> {
    /// One for each queue and team that have jobs.
    pub(crate) fn all(
        state: &'a State,
        queues: &Queues<'a>,
        proposal: &'a Proposal,
        index: &'a JobIndex,
        usage: &mut Usage<'a>,
    ) -> Vec<Self> {
        let new_lane = |key| Self {
            key,
            state,
            queue: "",
            overdue: Turns::default(),
            strands: Vec::new(),
            due: BinaryHeap::new(),
            expedited: &proposal.expedited,
            share: None,
        };
        let mut lanes = BTreeMap::new();
        if proposal.rest == Rest::InTurn || state.has_guarantees() && !proposal.bundles.is_empty() {
            for ((queue, team), pending) in index.pending(state).lanes() {
                let key = (queues.index_by_name(queue).unwrap_or_default(), team);
                lanes
                    .entry(key)
                    .or_insert_with(|| new_lane(key))
                    .set_pending(queue, pending, index);
            }
        }
        let mut by_user: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for bundle in &proposal.bundles {
            let job = concerned(state, bundle);
            let key = job.map(|Job { spec, .. }| {
                let is_fair = state.has_fair_share(state.queue_name(spec));
                (queues.lane_of(spec), is_fair.then_some(spec.user.as_str()))
            });
            by_user
                .entry(key.unwrap_or_default())
                .or_default()
                .push((bundle, job));
        }
        for ((key, user), mut bundles) in by_user {
            if state.has_guarantees() || user.is_some() {
                bundles.sort_by_key(|(_, job)| Reverse(priority(*job)));
            }
            lanes
                .entry(key)
                .or_insert_with(|| new_lane(key))
                .strand_of(user)
                .bundles = bundles.into();
        }
        for line in index.overdue(state) {
            let key = queues.lane_of(line.0.spec());
            lanes
                .entry(key)
                .or_insert_with(|| new_lane(key))
                .overdue
                .push(line);
        }
        for lane in lanes.values_mut() {
            let mut ranks = Vec::with_capacity(lane.strands.len());
            ranks.extend(
                (0..lane.strands.len()).filter_map(|strand| lane.rank(strand, usage).map(Reverse)),
            );
            lane.due = ranks.into();
        }
        lanes.into_values().collect()
    }

    fn set_pending(&mut self, queue: &'a str, pending: &'a PendingLane, index: &JobIndex) {
        self.queue = queue;
        if !self.state.has_fair_share(queue) {
            let rest = Some(Turns::of(pending.lines(), None).into());
            return self.strands.push(Strand {
                rest,
                ..Strand::default()
            });
        }
        self.strands
            .extend(pending.users.iter().map(|(name, user)| {
                Strand {
                    user: Some((name, user)),
                    first: user
                        .first(self.state)
                        .map(|(first, _)| first.key.job)
                        .unwrap_or_default(),
                    ..Strand::default()
                }
            }));
        self.share = self.equal_share(pending, index);
    }

    /// Users with pending jobs are sorted by name. The others follow.
    fn strand_of(&mut self, user: Option<&str>) -> &mut Strand<'a> {
        let name = |strand: &Strand<'a>| strand.user.map(|(name, _)| name);
        let mut at = self
            .strands
            .partition_point(|strand| strand.user.is_some() && name(strand) < user);
        if self.strands.get(at).map(name) != Some(user) {
            at = self.strands.len();
            self.strands.push(Strand::default());
        }
        &mut self.strands[at]
    }

    /// The mean past usage of the users who wait, and an equal part of the cluster's GPUs.
    fn equal_share(&self, pending: &PendingLane, index: &JobIndex) -> Option<UserUsage> {
        let (state, users) = (self.state, pending.users.values());
        if self.expedited.is_empty()
            || users.len() < 2
            || state.has_strict_fair_share(&users.clone().next()?.spec)
        {
            return None;
        }
        let count = users.len() as i128;
        let past: i128 = users
            .map(|user| user.usage(state, index).past(index.now_ms))
            .sum();
        Some(UserUsage {
            past: past / count,
            held: weight(state.index.nodes.usable_milligpu) / count,
        })
    }

    fn precedence(&self, job: JobId, UserUsage { past, held }: UserUsage) -> Precedence {
        let is_within = self
            .share
            .is_some_and(|share| past <= share.past && held < share.held);
        match self.expedited.get(&job).filter(|_| is_within) {
            Some(position) => Precedence::Expedited(*position),
            None => Precedence::Usage(past + held),
        }
    }

    /// True if the lane may depart from the policy's order for the sake of fairness.
    pub(crate) fn reorders(&self) -> bool {
        self.strands.len() > 1 || self.overdue.peek().is_some()
    }

    fn rank(&self, at: usize, usage: &mut Usage<'a>) -> Option<Rank> {
        let strand = &self.strands[at];
        let (next, spec) = match strand.user {
            Some((_, user)) if strand.bundles.is_empty() && strand.rest.is_none() => {
                (user.first(self.state)?.0, &user.spec)
            }
            _ => match strand.peek(self.state)?.job() {
                Some(job) => (JobRank::of(job), &job.spec),
                None => return Some((Reverse(i32::MAX), Precedence::Exempt, strand.first, at)),
            },
        };
        let precedence = match strand.user {
            _ if self.strands.len() < 2 || next.is_replica => Precedence::Exempt,
            Some((name, user)) => {
                self.precedence(next.key.job, usage.of_pending((name, self.queue), user))
            }
            None => self.precedence(next.key.job, usage.parts(spec)),
        };
        Some((next.key.priority, precedence, strand.first, at))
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
            } else {
                strand.advance_rest(skips_line);
            }
            self.line_up(index, usage);
        }
    }
}
