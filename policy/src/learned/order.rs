//! Which waiting jobs start, for whom others are evicted, and for whom room is kept.
//!
//! Jobs are taken by priority and then by urgency. One that does not fit may take the place of running jobs that have
//! a lower priority, or are far less urgent and have saved. If there are none and it has waited long, the planner promises it a place.

mod pairs;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::{ProposedBundle, View};
use berth_planner::{
    CapacityCache, Job, Preemptions, ShapeId, can_restart, can_wait, may_preempt, would_lose,
};
use berth_types::{AttemptEnd, JobId, NodeId};

use super::backlog::Backlog;
use super::ranking::{Head, PATIENCE_S, Ranking, Tier};
use super::urgency::{Scales, Urgency};
use crate::clearing::{Claimant, Clearing, Scratch, claimant};
use crate::duration;
use crate::preempt::{MAX_PLACED, bundle};

/// Most lines whose first job is found not to fit in a round. The planner goes through the others in their order.
const MAX_BLOCKED: usize = 256;
/// Most running jobs that are tried for one start.
const MAX_VICTIMS: usize = 4_096;
/// While somebody waits, urgencies are compared again after so long.
const LOOK_AGAIN_MS: u64 = 120_000;
/// For so long a job waits for elastic ones to shrink, before it evicts others.
const SHRINKING_S: f64 = 120.0;
/// A job evicts only those that are less than half as urgent.
const MARGIN: f64 = std::f64::consts::LN_2;
/// A job runs at least so long before it is evicted for speed, and so many times as long as its start takes.
const REST_MS: u64 = 300_000;
const RUNS_PER_START: u64 = 10;
/// Evictions after which the rest that a job is due grows no more, as a power of two.
const MOST_DOUBLINGS: usize = 4;
const FOR_SPEED: &str = "preempted for a job that is predicted to finish sooner";

/// What a round has decided about order.
#[derive(Clone, Debug, Default)]
pub struct Order {
    /// Starts, evictions, and starts that are to be promised a place.
    pub(super) first: Vec<ProposedBundle>,
    /// Starts that were not found to fit, and must delay nobody.
    pub(super) last: Vec<ProposedBundle>,
    /// GPUs that the starts take.
    pub(super) taken: Vec<(NodeId, u16)>,
    /// Jobs that start.
    pub(super) started: BTreeSet<JobId>,
    /// Jobs for which elastic ones may have to shrink.
    pub(super) blocked: BTreeSet<JobId>,
    /// The jobs that were looked at, in their order.
    pub(crate) weighed: Vec<Weighed>,
    /// Jobs that stop, move or get a neighbour.
    pub(super) touched: BTreeSet<JobId>,
    pub(super) wake_ms: Option<u64>,
}

/// A job that was looked at.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weighed {
    pub(crate) job: JobId,
    /// What it is expected to have left.
    pub(crate) left_s: f64,
    pub(crate) urgency: Urgency,
    /// What comes before that.
    pub(crate) rank: (i32, Tier),
}

/// A running job that may be evicted for a higher priority.
struct Victim<'v> {
    job: &'v Job,
    urgency: f64,
    /// It may also be evicted for a more urgent job.
    yields: bool,
    /// Or for a replica: it would lose next to nothing.
    lends: bool,
}

struct Round<'v, 'r> {
    view: &'v View,
    ranking: Ranking<'v, 'r>,
    /// Running jobs that would take a guest, by workers and the GPUs of each; found when first needed.
    hosts: Option<pairs::Hosts<'v>>,
    is_free: &'r dyn Fn(&Job) -> bool,
    scratch: Scratch<'v>,
    /// The least urgent first; found when first needed.
    victims: Option<Vec<Victim<'v>>>,
    /// What elastic jobs hold beyond their least size.
    surplus_milligpu: u64,
    /// What this round's starts take, by queue.
    used_milligpu: BTreeMap<&'v str, u64>,
    /// Requests that found no room.
    failed: BTreeSet<Claimant<'v>>,
    preemptions: Preemptions<'v>,
    order: Order,
}

/// Decides about the jobs that are free to change.
pub(super) fn decide(
    backlog: &mut Backlog,
    cache: &mut CapacityCache,
    view: &View,
    scales: Scales,
    is_free: &dyn Fn(&Job) -> bool,
) -> Order {
    if view.state.pending.is_empty() && backlog.sharing.is_empty() || backlog.has_only_sized() {
        return Order::default();
    }
    let job = |id: &JobId| view.state.jobs.get(id);
    let mut scratch = Scratch::with(cache.take(&view.state));
    // What these will free counts as free, or others would be evicted for it once more.
    (backlog.stopping().iter().filter_map(job)).for_each(|job| scratch.give_up(job));
    let surplus =
        |job: &Arc<Job>| duration::held_milligpu(job).saturating_sub(duration::asked_milligpu(job));
    let surplus_milligpu = backlog.sized().iter().filter_map(job).map(surplus).sum();
    let sharing = Vec::from_iter(backlog.sharing.iter().filter_map(job));
    let mut round = Round {
        view,
        ranking: Ranking::new(backlog, view, scales, is_free),
        hosts: None,
        is_free,
        scratch,
        victims: None,
        surplus_milligpu,
        used_milligpu: BTreeMap::new(),
        failed: BTreeSet::new(),
        preemptions: Preemptions::new(view),
        order: Order::default(),
    };
    let mut blocked = 0;
    while let Some(head) = round.ranking.pop() {
        round.order.weighed.push(Weighed {
            job: head.job.id,
            left_s: head.left_s,
            urgency: head.urgency,
            rank: (head.job.spec.priority, head.tier),
        });
        if round.start(&head) || round.start_beside(&head) {
            round.ranking.follow(&head);
        } else {
            blocked += 1;
            round.block(&head);
        }
        // If the planner makes so many starts, it asks again at once by itself.
        if blocked >= MAX_BLOCKED || round.order.weighed.len() - blocked >= MAX_PLACED {
            break;
        }
    }
    sharing.into_iter().for_each(|job| round.review_pair(job));
    round
        .ranking
        .wake_ms
        .into_iter()
        .for_each(|at_ms| round.wake_at(at_ms));
    cache.put_back(round.scratch.into_capacity());
    round.order
}

impl<'v> Round<'v, '_> {
    fn wake_at(&mut self, at_ms: u64) {
        self.order.wake_ms = Some(self.order.wake_ms.map_or(at_ms, |ms| ms.min(at_ms)));
    }

    /// The queue whose rules hold for a job; empty if none has any.
    fn queue(&self, job: &Job) -> &'v str {
        self.view.state.queue_of(&job.spec).map_or("", |name| name)
    }

    fn is_within_limit(&self, job: &Job) -> bool {
        let name = self.queue(job);
        self.view.state.queues.get(name).is_none_or(|queue| {
            let used = self.used_milligpu.get(name).copied().unwrap_or(0);
            queue.held_milligpu() + used + duration::asked_milligpu(job)
                <= queue.rules.limit_milligpu
        })
    }

    /// True if there is room for it, or is made.
    fn start(&mut self, head: &Head<'v>) -> bool {
        let job = head.job;
        let (shape, queue) = (self.scratch.shape(job), self.queue(job));
        if self.failed.contains(&claimant(shape, job)) || !self.is_within_limit(job) {
            return false;
        }
        let is_sized = self.ranking.known.sized.contains(&job.id);
        let free = match is_sized {
            true => self.scratch.fit_least(shape),
            false => self.scratch.fit(shape),
        };
        let Some(clearing) = free.or_else(|| self.clear(head, shape)) else {
            self.failed.insert(claimant(shape, job));
            return false;
        };
        self.scratch.carry_out(shape, &clearing);
        *self.used_milligpu.entry(queue).or_default() += duration::asked_milligpu(job);
        if is_sized && clearing.evicted.is_empty() {
            // How much of what is free it gets is not decided here.
            return true;
        }
        for task in &clearing.placed.tasks {
            (self.order.taken).extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
        }
        self.order.started.insert(job.id);
        (self.order.touched).extend(clearing.evicted.iter().map(|victim| victim.id));
        let is_for_speed =
            (clearing.evicted.iter()).any(|victim| victim.spec.priority == job.spec.priority);
        let why = match head.tier {
            Tier::Serves => "a service needs the GPUs",
            _ if is_for_speed && self.view.state.is_overdue(job, self.view.now_ms) => {
                "preempted for an overdue job"
            }
            _ if is_for_speed => FOR_SPEED,
            _ => "",
        };
        self.order.first.push(match clearing.evicted.is_empty() {
            true => ProposedBundle::start(job.id),
            false => bundle(job.id, clearing, why),
        });
        true
    }

    fn block(&mut self, head: &Head<'v>) {
        self.wake_at(self.view.now_ms + LOOK_AGAIN_MS);
        self.order.blocked.insert(head.job.id);
        self.queue_up(head);
    }

    fn queue_up(&mut self, head: &Head<'v>) {
        let start = ProposedBundle::start(head.job.id);
        if matches!(head.tier, Tier::Overdue | Tier::First | Tier::Serves)
            || head.job.past.is_empty() && head.waited_s >= PATIENCE_S
        {
            self.order.first.push(start);
        } else if !self.ranking.known.sized.contains(&head.job.id) {
            self.order.last.push(start);
        }
    }

    /// Room in the place of others.
    fn clear(&mut self, head: &Head<'v>, shape: ShapeId) -> Option<Clearing<'v>> {
        let (job, needed) = (head.job, duration::asked_milligpu(head.job));
        let may_shrink = self.surplus_milligpu >= needed.max(1) && head.waited_s < SHRINKING_S;
        if job.spec.start_now || may_shrink || !may_preempt(job) {
            return None;
        }
        let all = self.victims.take().unwrap_or_else(|| self.find_victims());
        let serves = head.tier == Tier::Serves;
        // All later jobs queue up behind an overdue one, so it takes the place of whoever can afford to wait.
        let is_overdue = self.view.state.is_overdue(job, self.view.now_ms);
        let most = if serves || is_overdue {
            f64::INFINITY
        } else {
            head.urgency.sum() - MARGIN
        };
        let is_raised = job
            .spec
            .pods
            .as_ref()
            .is_some_and(|pods| pods.completes_gang);
        let priority = job.spec.priority.saturating_sub(is_raised.into());
        let below =
            |victim: &&Victim<'v>| (victim.job.spec.priority, victim.urgency) < (priority, most);
        let may_go = |victim: &&Victim<'v>| {
            victim.job.spec.priority < priority
                || victim.yields && (serves || can_wait(self.view, victim.job))
                || serves && victim.lends
        };
        let victims = all.iter().take_while(below).filter(may_go);
        let victims = victims
            .filter(|victim| !self.order.touched.contains(&victim.job.id))
            .filter(|victim| self.scratch.is_in_the_way(shape, victim.job))
            .filter(|victim| self.preemptions.ground(victim.job, job).is_some())
            .take(MAX_VICTIMS);
        let victims = Vec::from_iter(victims.map(|victim| victim.job));
        let found = self.scratch.clear(shape, &victims);
        self.victims = Some(all);
        found
    }

    fn find_victims(&mut self) -> Vec<Victim<'v>> {
        let view = self.view;
        let highest = view.state.pending.get_min().map(|key| key.priority);
        let mut victims = Vec::new();
        for job in view.state.active_jobs() {
            let yields = self.yields(job);
            let may_lose = || job.kind().always_yields_to_priority() || !would_lose(job, view);
            let is_outranked = || Some(Reverse(job.spec.priority)) > highest && may_lose();
            let lends =
                !view.state.served.is_empty() && job.replica.is_none() && !would_lose(job, view);
            if (yields || lends || is_outranked())
                && berth_planner::is_evictable(&view.state, job)
                && !self.ranking.known.sized.contains(&job.id)
                && (self.is_free)(job)
            {
                let urgency = self.ranking.urgency(job).sum();
                victims.push(Victim {
                    job,
                    urgency,
                    yields,
                    lends,
                });
            }
        }
        victims.sort_by(|a, b| {
            (a.job.spec.priority.cmp(&b.job.spec.priority)).then(a.urgency.total_cmp(&b.urgency))
        });
        victims
    }

    fn has_saved(&self, job: &Job) -> bool {
        let is_told = || (self.view.insights.get(&job.id)).is_some_and(|insight| insight.saves);
        // One that reports its steps would have reported a checkpoint, too.
        match job.checkpoints.is_empty() {
            true => job.progress.is_none() && is_told(),
            false => job.spec.grace_ms > 0 || is_told(),
        }
    }

    /// True if it has shown that it saves, and has run for long enough: twice as long after each eviction.
    fn yields(&self, job: &Job) -> bool {
        let Some(attempt) = job.attempt.as_ref().filter(|_| self.has_saved(job)) else {
            return false;
        };
        let evictions =
            (job.past.iter()).filter(|past| matches!(past.end, AttemptEnd::Evicted { .. }));
        let rest_ms = REST_MS.max(RUNS_PER_START * berth_planner::start_ms(job, self.view));
        self.view.now_ms.saturating_sub(attempt.started_ms)
            >= rest_ms << evictions.count().min(MOST_DOUBLINGS)
            && can_restart(self.view, job)
    }
}
