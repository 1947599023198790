//! The order of waiting jobs as people are shown it: that in which rounds would start them if everything fitted.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::Allocated;
use berth_state::{Job, State};
use berth_types::JobId;

use super::Queues;
use super::team_queue::{Item, Lane, is_start};
use super::tournament::{Head, Tournament};
use super::usage::{Usage, weight};
use crate::policy::{Action, Proposal, ProposedBundle, Rest, View};
use crate::{JobIndex, MAX_WAITING};

/// The first [`MAX_WAITING`] waiting jobs in the planner's order, given a policy's. Jobs that it leaves out follow by arrival.
pub fn arrange(view: &View, ranked: impl Iterator<Item = JobId>) -> Vec<JobId> {
    let state = &view.state;
    let proposal = Proposal {
        bundles: ranked.map(ProposedBundle::start).collect(),
        rest: Rest::InTurn,
        ..Proposal::default()
    };
    let index = JobIndex::at(state, view.now_ms);
    let (mut queues, mut usage) = (
        Queues::with(state, &index),
        Usage::new(state, Cow::Borrowed(&index)),
    );
    let mut lanes = Lane::all(state, &queues, &proposal, &index, &mut usage);
    let heads = lanes.iter().map(|lane| head_of(state, &queues, lane));
    let mut due = Tournament::new(state, &queues, heads.collect());
    let reserved = state
        .reservations
        .keys()
        .filter(|id| !state.active.contains(*id));
    let mut order = Vec::from_iter(reserved.copied());
    let mut seen = BTreeSet::from_iter(order.iter().copied());
    while let Some(index) = due.take().filter(|_| order.len() < MAX_WAITING) {
        let lane = &mut lanes[index];
        let Some(item) = lane.peek() else { break };
        if let Some(job) = item.job().filter(|job| {
            job.is_pending() && job.not_before_ms <= view.now_ms && seen.insert(job.id)
        }) {
            order.push(job.id);
            usage.add(&job.spec, weight(job.spec.min_milligpu()));
            if let Some(teams) = &mut queues.teams {
                teams.take(&job.spec, Allocated::least(state, &job.spec));
            }
            if let Some(standing) = queues.standing_mut(&job.spec) {
                standing.given += job.spec.min_milligpu();
            }
        }
        lane.advance(item, false, &mut usage);
        if let Item::Overdue(_) = item {
            lane.rerank(&mut usage);
        }
        due.put_back(&queues, index, head_of(state, &queues, lane));
    }
    order
}

fn head_of<'a>(state: &'a State, queues: &Queues<'a>, lane: &Lane<'a>) -> Option<Head<'a>> {
    let head = lane.peek()?.job().map(|job| Head::of(state, queues, job));
    Some(head.unwrap_or_default())
}

/// The waiting jobs that a proposal names, in its order.
pub(crate) fn proposed(proposal: &Proposal) -> impl Iterator<Item = JobId> {
    let actions = proposal.bundles.iter().flat_map(|bundle| &bundle.actions);
    actions
        .filter(|action| is_start(action) || matches!(action, Action::Wait(_)))
        .map(Action::job)
}

/// The planner's order as of one round. Jobs that it does not have follow by priority and arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueOrder {
    jobs: Vec<JobId>,
    /// The position and priority of each.
    known: BTreeMap<JobId, (u32, i32)>,
}

impl QueueOrder {
    pub(crate) fn new(state: &State, jobs: Vec<JobId>) -> Self {
        let known = jobs
            .iter()
            .zip(1..)
            .filter_map(|(id, position)| Some((*id, (position, state.job(*id)?.spec.priority))));
        Self {
            known: known.collect(),
            jobs,
        }
    }

    /// From 1, if the job still waits as it did then.
    pub fn position(&self, job: &Job) -> Option<u32> {
        let (position, priority) = self.known.get(&job.id)?;
        (job.is_pending() && job.spec.priority == *priority).then_some(*position)
    }

    /// All jobs that wait for resources now.
    pub fn all<'s>(&'s self, state: &'s State) -> impl Iterator<Item = JobId> + 's {
        let ranked = self.jobs.iter().filter_map(|id| state.job(*id));
        let mut ranked = ranked.filter(|job| self.position(job).is_some()).peekable();
        let others = state.pending.iter().filter(|key| {
            self.known
                .get(&key.job)
                .is_none_or(|(_, priority)| *priority != key.priority.0)
        });
        let mut others = others.peekable();
        std::iter::from_fn(move || {
            let outranks = |id: JobId, next: &Job| {
                state.job(id).is_some_and(|job| {
                    job.spec.priority > next.spec.priority
                        && job.not_before_ms <= state.time_ms
                        && state.lane_of(&job.spec) == state.lane_of(&next.spec)
                })
            };
            let other =
                others.next_if(|key| ranked.peek().is_none_or(|next| outranks(key.job, next)));
            other.map(|key| key.job).or_else(|| Some(ranked.next()?.id))
        })
    }

    /// How many jobs of its queue are before a waiting job.
    pub fn ahead(&self, state: &State, job: &Job) -> u32 {
        let queue = state.queue_name(&job.spec);
        let is_rival = |id: &JobId| {
            state.queues.is_empty()
                || state
                    .job(*id)
                    .is_some_and(|other| state.queue_name(&other.spec) == queue)
        };
        let ahead = self
            .all(state)
            .take_while(|id| *id != job.id)
            .filter(is_rival);
        u32::try_from(ahead.count()).unwrap_or(u32::MAX)
    }
}
