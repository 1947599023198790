//! Which waiting jobs start, for whom others are evicted, and for whom room is kept.
//!
//! Jobs are taken by priority and then by urgency. One that does not fit may take the place of running jobs that have
//! a lower priority, or are far less urgent and have saved. If there are none and it has waited long, the planner promises it a place.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use berth_planner::policy::{ProposedBundle, View};
use berth_planner::{CapacityCache, Job, ShapeId};
use berth_types::{AttemptEnd, JobId, MILLI, NodeId};

use super::backlog::{Backlog, Known};
use super::urgency::urgency;
use crate::clearing::{Clearing, Scratch};
use crate::preempt::{MAX_PLACED, bundle};
use crate::{duration, flow};

/// Most lines whose first job is found not to fit in a round. The planner goes through the others in their order.
const MAX_BLOCKED: usize = 256;
/// Most running jobs that are tried for one start.
const MAX_VICTIMS: usize = 4_096;
/// While somebody waits, urgencies are compared again after so long.
const LOOK_AGAIN_MS: u64 = 120_000;
/// For so long a job waits for elastic ones to shrink, before it evicts others.
const SHRINKING_S: f64 = 120.0;
/// A job that has waited so long for its first start is promised a place.
const PATIENCE_S: f64 = 900.0;
/// A job is overdue once it has waited so many times as long as any would have in the order of arrival.
const OVERDUE: f64 = 1.5;
/// But not before so many seconds for its first start, and for a later one.
const OVERDUE_S: f64 = 3_600.0;
const OVERDUE_AGAIN_S: f64 = 86_400.0;
/// A job evicts only those that are less than half as urgent.
const MARGIN: f64 = std::f64::consts::LN_2;
/// A job runs at least so long before it is evicted for speed, and so many times as long as its start takes.
const REST_MS: u64 = 300_000;
const RUNS_PER_START: u64 = 10;
/// Evictions after which the rest that a job is due grows no more, as a power of two.
const MOST_DOUBLINGS: usize = 4;
const FOR_SPEED: &str = "work that should end sooner goes first";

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
    /// The jobs that were looked at, in their order, with the seconds that each is expected to have left.
    pub(crate) weighed: Vec<(JobId, f64)>,
    pub(super) wake_ms: Option<u64>,
}

/// What comes before urgency; the last goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    /// It could take the nodes that are being gathered for a gang.
    Behind,
    /// A gang of several nodes that has waited for a while. It is in no way of jobs for one node, which are many and take little.
    Gathers,
    Usual,
    /// It has waited far longer than it would have in the order of arrival.
    Overdue,
}

/// The first job of a line.
struct Head<'v> {
    job: &'v Job,
    tier: Tier,
    urgency: f64,
    left_s: f64,
    waited_s: f64,
    line: usize,
}

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.job.spec.priority.cmp(&other.job.spec.priority))
            .then(self.tier.cmp(&other.tier))
            .then(match self.tier {
                Tier::Gathers | Tier::Overdue => self.waited_s.total_cmp(&other.waited_s),
                Tier::Behind | Tier::Usual => self.urgency.total_cmp(&other.urgency),
            })
            .then(other.job.id.cmp(&self.job.id))
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.job.id == other.job.id
    }
}

impl Eq for Head<'_> {}

/// A running job that may be evicted for a higher priority.
struct Victim<'v> {
    job: &'v Job,
    urgency: f64,
    /// It may also be evicted for a more urgent job.
    yields: bool,
}

struct Round<'v, 'r> {
    view: &'v View,
    known: Known<'r>,
    /// The most that one node has.
    node_milligpu: u64,
    /// Queues in which a gang [gathers](Tier::Gathers) nodes.
    gathering: BTreeSet<&'v str>,
    is_free: &'r dyn Fn(&Job) -> bool,
    scratch: Scratch<'v>,
    /// The least urgent first; found when first needed.
    victims: Option<Vec<Victim<'v>>>,
    /// What elastic jobs hold beyond their least size.
    surplus_milligpu: u64,
    /// What this round's starts take, by queue.
    used_milligpu: BTreeMap<&'v str, u64>,
    /// Requests that found no room, each with its queue.
    failed: BTreeSet<(ShapeId, &'v str)>,
    order: Order,
}

/// Decides about the jobs that are free to change.
pub(super) fn decide(
    backlog: &mut Backlog,
    cache: &mut CapacityCache,
    view: &View,
    is_free: &dyn Fn(&Job) -> bool,
) -> Order {
    if view.state.pending.is_empty() || backlog.has_only_sized() {
        return Order::default();
    }
    let job = |id: &JobId| view.state.jobs.get(id);
    let mut scratch = Scratch::with(cache.take(&view.state));
    // What these will free counts as free, or others would be evicted for it once more.
    (backlog.stopping().iter().filter_map(job)).for_each(|job| scratch.give_up(job));
    let surplus =
        |job: &Arc<Job>| duration::held_milligpu(job).saturating_sub(duration::asked_milligpu(job));
    let surplus_milligpu = backlog.sized().iter().filter_map(job).map(surplus).sum();
    let node_gpus = view.state.nodes.values().map(|node| node.gpus.len()).max();
    let (lines, known) = backlog.lines();
    let mut round = Round {
        view,
        known,
        node_milligpu: node_gpus.unwrap_or(0) as u64 * u64::from(MILLI),
        gathering: BTreeSet::new(),
        is_free,
        scratch,
        victims: None,
        surplus_milligpu,
        used_milligpu: BTreeMap::new(),
        failed: BTreeSet::new(),
        order: Order::default(),
    };
    let mut lines = Vec::from_iter(lines.map(BTreeSet::iter));
    let heads = (lines.iter_mut().enumerate()).filter_map(|(at, jobs)| round.head(at, jobs));
    let heads = Vec::from_iter(heads);
    let mut heads = BinaryHeap::from_iter(heads.into_iter().map(|head| round.behind(head)));
    let mut blocked = 0;
    while let Some(head) = heads.pop() {
        round.order.weighed.push((head.job.id, head.left_s));
        if round.start(&head) {
            let next = round.head(head.line, &mut lines[head.line]);
            heads.extend(next.map(|next| round.behind(next)));
        } else {
            blocked += 1;
            round.block(&head);
        }
        if blocked >= MAX_BLOCKED {
            break;
        } else if round.order.weighed.len() - blocked >= MAX_PLACED {
            round.wake_at(view.now_ms + 1);
            break;
        }
    }
    cache.put_back(round.scratch.into_capacity());
    round.order
}

impl<'v> Round<'v, '_> {
    fn wake_at(&mut self, at_ms: u64) {
        self.order.wake_ms = Some(self.order.wake_ms.map_or(at_ms, |ms| ms.min(at_ms)));
    }

    /// The next job of a line that could start.
    fn head<'j>(
        &mut self,
        line: usize,
        jobs: &mut impl Iterator<Item = &'j JobId>,
    ) -> Option<Head<'v>> {
        let (state, now_ms) = (&self.view.state, self.view.now_ms);
        for job in jobs.filter_map(|id| state.jobs.get(id)) {
            if job.not_before_ms > now_ms {
                self.wake_at(job.not_before_ms);
            } else if (self.is_free)(job) && !state.reservations.contains_key(&job.id) {
                let (left, waited_s) = self.known.of(job, now_ms);
                let urgency = urgency(job, left, waited_s);
                let tier = self.tier(job, waited_s);
                return Some(Head {
                    job,
                    tier,
                    urgency,
                    left_s: left.mean.exp(),
                    waited_s,
                    line,
                });
            }
        }
        None
    }

    fn tier(&mut self, job: &'v Job, waited_s: f64) -> Tier {
        let now_ms = self.view.now_ms;
        let (waited_s, least_s) = match job.past.last() {
            None => (waited_s, OVERDUE_S),
            Some(last) => (
                now_ms.saturating_sub(last.ended_ms) as f64 / 1000.0,
                OVERDUE_AGAIN_S,
            ),
        };
        if waited_s > least_s.max(OVERDUE * self.known.longest_turn_s(job, now_ms)) {
            Tier::Overdue
        } else if job.past.is_empty()
            && waited_s >= PATIENCE_S
            && duration::asked_milligpu(job) > self.node_milligpu
        {
            self.gathering.insert(&job.spec.queue);
            Tier::Gathers
        } else {
            Tier::Usual
        }
    }

    /// Puts it behind the gangs that gather nodes, unless it is new and fits on one.
    fn behind(&self, mut head: Head<'v>) -> Head<'v> {
        let job = head.job;
        let passes = job.past.is_empty() && duration::asked_milligpu(job) <= self.node_milligpu;
        if head.tier == Tier::Usual && !passes && self.gathering.contains(&*job.spec.queue) {
            head.tier = Tier::Behind;
        }
        head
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
        if self.failed.contains(&(shape, queue)) || !self.is_within_limit(job) {
            return false;
        }
        let is_sized = self.known.sized.contains(&job.id);
        let free = match is_sized {
            true => self.scratch.fit_least(shape),
            false => self.scratch.fit(shape),
        };
        let Some(clearing) = free.or_else(|| self.clear(head, shape)) else {
            self.failed.insert((shape, queue));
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
        let is_for_speed =
            (clearing.evicted.iter()).any(|victim| victim.spec.priority == job.spec.priority);
        self.order.first.push(match clearing.evicted.is_empty() {
            true => ProposedBundle::start(job.id),
            false => bundle(job.id, clearing, if is_for_speed { FOR_SPEED } else { "" }),
        });
        true
    }

    fn block(&mut self, head: &Head<'v>) {
        let start = ProposedBundle::start(head.job.id);
        self.wake_at(self.view.now_ms + LOOK_AGAIN_MS);
        self.order.blocked.insert(head.job.id);
        if head.tier == Tier::Overdue || head.job.past.is_empty() && head.waited_s >= PATIENCE_S {
            self.order.first.push(start);
        } else if !self.known.sized.contains(&head.job.id) {
            self.order.last.push(start);
        }
    }

    /// Room in the place of others.
    fn clear(&mut self, head: &Head<'v>, shape: ShapeId) -> Option<Clearing<'v>> {
        let (job, needed) = (head.job, duration::asked_milligpu(head.job));
        let may_shrink = self.surplus_milligpu >= needed.max(1) && head.waited_s < SHRINKING_S;
        if job.spec.start_now || may_shrink {
            return None;
        }
        let mut all = self.victims.take().unwrap_or_else(|| self.find_victims());
        let (priority, most) = (job.spec.priority, head.urgency - MARGIN);
        let below =
            |victim: &&Victim<'v>| (victim.job.spec.priority, victim.urgency) < (priority, most);
        let may_go = |victim: &&Victim<'v>| {
            victim.job.spec.priority < priority
                || victim.yields && self.queue(victim.job) == self.queue(job)
        };
        let victims = all.iter().take_while(below).filter(may_go);
        let victims = victims
            .filter(|victim| self.scratch.is_in_the_way(shape, victim.job))
            .take(MAX_VICTIMS);
        let victims = Vec::from_iter(victims.map(|victim| victim.job));
        let found = self.scratch.clear(shape, &victims);
        if let Some(found) = &found {
            all.retain(|victim| found.evicted.iter().all(|gone| gone.id != victim.job.id));
        }
        self.victims = Some(all);
        found
    }

    fn find_victims(&mut self) -> Vec<Victim<'v>> {
        let (view, now_ms) = (self.view, self.view.now_ms);
        let highest = view.state.pending.get_min().map(|key| key.priority);
        let mut victims = Vec::new();
        for job in view.state.active_jobs() {
            let yields = self.yields(job);
            let is_outranked =
                || Some(Reverse(job.spec.priority)) > highest && !flow::would_lose(job, view);
            if (yields || is_outranked())
                && berth_planner::is_evictable(&view.state, job)
                && !self.known.sized.contains(&job.id)
                && (self.is_free)(job)
            {
                let (left, waited_s) = self.known.of(job, now_ms);
                let urgency = urgency(job, left, waited_s);
                victims.push(Victim {
                    job,
                    urgency,
                    yields,
                });
            }
        }
        victims.sort_by(|a, b| {
            (a.job.spec.priority.cmp(&b.job.spec.priority)).then(a.urgency.total_cmp(&b.urgency))
        });
        victims
    }

    /// True if it has shown that it saves, and has run for long enough: twice as long after each eviction.
    fn yields(&self, job: &Job) -> bool {
        let is_told = || (self.view.insights.get(&job.id)).is_some_and(|insight| insight.saves);
        // One that reports its steps would have reported a checkpoint, too.
        let has_saved = match job.checkpoints.is_empty() {
            true => job.progress.is_none() && is_told(),
            false => job.spec.grace_ms > 0 || is_told(),
        };
        let Some(attempt) = job.attempt.as_ref().filter(|_| has_saved) else {
            return false;
        };
        let evictions =
            (job.past.iter()).filter(|past| matches!(past.end, AttemptEnd::Evicted { .. }));
        let rest_ms = REST_MS.max(RUNS_PER_START * berth_planner::start_ms(job, self.view));
        self.view.now_ms.saturating_sub(attempt.started_ms)
            >= rest_ms << evictions.count().min(MOST_DOUBLINGS)
    }
}
