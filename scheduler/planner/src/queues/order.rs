//! The queue order shown to users: the order in which pending jobs would start if all of them fitted.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::ResourceTotals;
use berth_state::{Job, State};
use berth_types::JobId;

use super::QueueAccounts;
use super::team_queue::{AdvancePast, QueueItem, TeamQueue, is_start};
use super::tournament::{FairShareTournament, QueueHead};
use super::usage::{UsageTracker, usage_weight};
use crate::policy::{ClusterSnapshot, PolicyAction, Proposal, ProposedBundle, RemainingJobs};
use crate::{JobIndex, MAX_WAIT_REASONS};

/// Returns the first [`MAX_WAIT_REASONS`] pending jobs in the planner's order, given the policy's ranking. Unranked
/// jobs follow by arrival.
pub fn order_pending(view: &ClusterSnapshot, ranked: impl Iterator<Item = JobId>) -> Vec<JobId> {
    let state = &view.state;
    let proposal = Proposal {
        bundles: ranked.map(ProposedBundle::start).collect(),
        remaining: RemainingJobs::InQueueOrder,
        ..Proposal::default()
    };
    let index = JobIndex::new(state, view.now_ms);
    let mut queues = QueueAccounts::with_index(state, &index);
    let mut usage = UsageTracker::new(state, Cow::Borrowed(&index));
    let mut team_queues = TeamQueue::build_all(state, &queues, &proposal, &index, &mut usage);
    let heads = team_queues
        .iter()
        .map(|team_queue| head_of(state, &queues, team_queue));
    let mut tournament = FairShareTournament::new(state, &queues, heads.collect());

    // Nominated jobs go first: they already have a placement, and only wait for their victims to stop.
    let nominated = state
        .nominations
        .keys()
        .filter(|id| !state.active.contains(*id));
    let mut order = Vec::from_iter(nominated.copied());
    let mut seen: BTreeSet<_> = order.iter().copied().collect();
    while let Some(winner) = tournament.pop()
        && order.len() < MAX_WAIT_REASONS
    {
        let team_queue = &mut team_queues[winner];
        let Some(item) = team_queue.peek() else { break };
        if let Some(job) = item.job()
            && job.is_pending()
            && job.not_before_ms <= view.now_ms
            && seen.insert(job.id)
        {
            // Charge the job as if it started, so that fair share moves on to others.
            order.push(job.id);
            usage.add(&job.spec, usage_weight(job.spec.min_milligpu()));
            if let Some(teams) = &mut queues.teams {
                teams.allocate(&job.spec, ResourceTotals::minimum(state, &job.spec));
            }
            if let Some(account) = queues.account_mut(&job.spec) {
                account.added += job.spec.min_milligpu();
            }
        }
        team_queue.advance(item, AdvancePast::Item, &mut usage);
        // `advance` reranks no user after an overdue job.
        if let QueueItem::Overdue(_) = item {
            team_queue.rerank(&mut usage);
        }
        tournament.put_back(&queues, winner, head_of(state, &queues, team_queue));
    }
    order
}

fn head_of<'a>(
    state: &'a State,
    queues: &QueueAccounts<'a>,
    team_queue: &TeamQueue<'a>,
) -> Option<QueueHead<'a>> {
    Some(match team_queue.peek()?.job() {
        Some(job) => QueueHead::for_job(state, queues, job),
        None => QueueHead::default(),
    })
}

/// Returns the pending jobs that a proposal names, in its order.
pub(crate) fn proposed_jobs(proposal: &Proposal) -> impl Iterator<Item = JobId> {
    let actions = proposal.bundles.iter().flat_map(|bundle| &bundle.actions);
    actions
        .filter(|action| is_start(action) || matches!(action, PolicyAction::Wait(_)))
        .map(PolicyAction::job)
}

/// The planner's order as of one round. Jobs that are missing from it follow by priority and arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueOrder {
    jobs: Vec<JobId>,
    /// Each job's position and its priority at the time.
    positions: BTreeMap<JobId, (u32, i32)>,
}

impl QueueOrder {
    pub(crate) fn new(state: &State, jobs: Vec<JobId>) -> Self {
        let positions = jobs
            .iter()
            .zip(1..)
            .filter_map(|(id, position)| Some((*id, (position, state.job(*id)?.spec.priority))));
        Self {
            positions: positions.collect(),
            jobs,
        }
    }

    /// Returns a job's position, counted from 1, if it is still pending with the same priority.
    pub fn position(&self, job: &Job) -> Option<u32> {
        let (position, priority) = self.positions.get(&job.id)?;
        (job.is_pending() && job.spec.priority == *priority).then_some(*position)
    }

    /// Returns all currently pending jobs in order.
    pub fn pending_jobs<'s>(&'s self, state: &'s State) -> impl Iterator<Item = JobId> + 's {
        let ranked = self.jobs.iter().filter_map(|id| state.job(*id));
        let mut ranked = ranked.filter(|job| self.position(job).is_some()).peekable();
        let unranked = state.pending.iter().filter(|key| {
            self.positions
                .get(&key.job)
                .is_none_or(|(_, priority)| *priority != key.priority.0)
        });
        let mut unranked = unranked.peekable();
        std::iter::from_fn(move || {
            let outranks = |id: JobId, next: &Job| {
                state.job(id).is_some_and(|job| {
                    job.spec.priority > next.spec.priority
                        && job.not_before_ms <= state.time_ms
                        && state.team_queue_of(&job.spec) == state.team_queue_of(&next.spec)
                })
            };
            // An unranked job goes last, unless it outranks the next ranked job within their team queue.
            match unranked.next_if(|key| ranked.peek().is_none_or(|next| outranks(key.job, next))) {
                Some(key) => Some(key.job),
                None => ranked.next().map(|job| job.id),
            }
        })
    }

    /// Counts the jobs ahead of a pending job in its queue.
    pub fn jobs_ahead(&self, state: &State, job: &Job) -> u32 {
        let queue = state.queue_name(&job.spec);
        let is_same_queue = |id: &JobId| {
            state.queues.is_empty()
                || state
                    .job(*id)
                    .is_some_and(|other| state.queue_name(&other.spec) == queue)
        };
        let ahead = self
            .pending_jobs(state)
            .take_while(|id| *id != job.id)
            .filter(is_same_queue);
        u32::try_from(ahead.count()).unwrap_or(u32::MAX)
    }
}
