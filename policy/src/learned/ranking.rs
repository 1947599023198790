//! In which order waiting jobs are taken: by priority, then by how long they have been passed over, then by urgency.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeSet, BinaryHeap, btree_map, btree_set};
use std::sync::Arc;

use berth_planner::Job;
use berth_planner::policy::View;
use berth_types::{JobId, MILLI};

use super::backlog::{Backlog, Known, Line, Lines};
use super::durations::Left;
use super::rank_cache::StableRank;
use super::urgency::{self, Scales, Urgency};
use crate::duration;

/// A job that has waited so long for its first start is promised a place.
pub(super) const PATIENCE_S: f64 = 900.0;
/// A job is overdue once it has waited so many times as long as any would have in the order of arrival.
const OVERDUE: f64 = 1.5;
/// But not before so many seconds for its first start, and for a later one.
const OVERDUE_S: f64 = 3_600.0;
const OVERDUE_AGAIN_S: f64 = 86_400.0;
/// A job is brief if it should take less than so many GPU-seconds.
const BRIEF_S: f64 = 14_400.0;

pub(super) fn is_brief(job: &Job, runtime_s: f64) -> bool {
    runtime_s * duration::asked_milligpu(job) as f64 / f64::from(MILLI) < BRIEF_S
}

/// What comes before urgency; the last goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// It could take the nodes that are being gathered for a gang.
    Behind,
    /// A gang of several nodes that has waited for a while. It is in no way of jobs for one node, which are many and take little.
    Gathers,
    Usual,
    /// It has waited far longer than it would have in the order of arrival.
    Overdue,
    /// It is new, fits on one node and should soon be over. In an overload all others become overdue, and it delays them little.
    Brief,
    /// It is overdue, and is a gang that needs its nodes kept, has run before, or has waited twice as long.
    First,
    /// A replica: requests do not wait as jobs do.
    Serves,
}

/// The first job of a line.
pub(super) struct Head<'v> {
    pub(super) job: &'v Job,
    pub(super) tier: Tier,
    pub(super) urgency: Urgency,
    pub(super) left_s: f64,
    pub(super) waited_s: f64,
    pub(super) line: usize,
}

impl Head<'_> {
    fn stable_rank(&self, now_ms: u64) -> StableRank {
        let now_s = now_ms as f64 / 1000.0;
        let value = match self.tier {
            Tier::Gathers | Tier::Overdue | Tier::First | Tier::Serves => {
                (self.waited_s - now_s) * 1e3
            }
            Tier::Behind | Tier::Usual | Tier::Brief => {
                (self.urgency.sum() - now_s / urgency::AGING_S) * 1e8
            }
        };
        (
            self.job.spec.priority,
            self.tier,
            value.round() as i64,
            Reverse(self.job.id),
        )
    }
}

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.job.spec.priority.cmp(&other.job.spec.priority))
            .then(self.tier.cmp(&other.tier))
            .then(match self.tier {
                Tier::Gathers | Tier::Overdue | Tier::First | Tier::Serves => {
                    self.waited_s.total_cmp(&other.waited_s)
                }
                Tier::Behind | Tier::Usual | Tier::Brief => {
                    self.urgency.sum().total_cmp(&other.urgency.sum())
                }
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

/// The first jobs of all lines, the best at hand.
pub(super) struct Ranking<'v, 'r> {
    view: &'v View,
    pub(super) known: Known<'r>,
    scales: Scales,
    is_free: &'r dyn Fn(&Job) -> bool,
    /// The most that one node has.
    pub(super) node_milligpu: u64,
    /// Queues in which a gang [gathers](Tier::Gathers) nodes.
    gathering: BTreeSet<String>,
    lines: Vec<btree_set::Iter<'r, JobId>>,
    heads: BinaryHeap<Head<'v>>,
    all_lines: &'r Lines,
    /// Lines with a cached rank that are not among the heads yet, the best last.
    unread: btree_map::Iter<'r, StableRank, Arc<Line>>,
}

impl<'v, 'r> Ranking<'v, 'r> {
    pub(super) fn new(
        backlog: &'r mut Backlog,
        view: &'v View,
        scales: Scales,
        is_free: &'r dyn Fn(&Job) -> bool,
    ) -> Self {
        let node_gpus = view
            .state
            .shapes
            .keys()
            .map(|shape| shape.gpu_count())
            .max();
        let (all_lines, known, cache) = backlog.lines();
        let mut ranking = Self {
            view,
            known,
            scales,
            is_free,
            node_milligpu: u64::from(node_gpus.unwrap_or(0)) * u64::from(MILLI),
            gathering: BTreeSet::new(),
            lines: Vec::new(),
            all_lines,
            unread: btree_map::Iter::default(),
            heads: BinaryHeap::new(),
        };
        let rank = |id| {
            Some(
                ranking
                    .head_of(view.state.job(id)?, 0)
                    .stable_rank(view.now_ms),
            )
        };
        if cache.refresh(all_lines, view.now_ms, rank) {
            ranking.gathering.extend(cache.gathering.keys().cloned());
            ranking.unread = cache.ordered.iter();
            return ranking;
        }
        ranking.lines.extend(all_lines.values().map(BTreeSet::iter));
        let heads = Vec::from_iter((0..ranking.lines.len()).filter_map(|line| ranking.head(line)));
        ranking.heads = heads.into_iter().map(|head| ranking.behind(head)).collect();
        ranking
    }

    /// The others of its line come up only after [`follow`](Self::follow).
    pub(super) fn pop(&mut self) -> Option<Head<'v>> {
        while self
            .read_above(|ranking| Some(ranking.heads.peek()?.stable_rank(ranking.view.now_ms)))
        {
        }
        self.heads.pop()
    }

    /// Reads the best unread line, unless its cached rank is below a bound.
    fn read_above(&mut self, bound: impl FnOnce(&Self) -> Option<StableRank>) -> bool {
        let next = self.unread.clone().next_back();
        let Some((_, line)) = next.filter(|(rank, _)| Some(**rank) > bound(self)) else {
            return false;
        };
        self.unread.next_back();
        self.lines.push(self.all_lines[line].iter());
        let head = self
            .head(self.lines.len() - 1)
            .map(|head| self.behind(head));
        self.heads.extend(head);
        true
    }

    /// Keeps some of the lines that outrank this priority, or are replicas with it.
    pub(super) fn retain_above(&mut self, priority: i32, keeps: impl FnMut(&Head<'v>) -> bool) {
        while self.read_above(|_| Some((priority, Tier::Serves, i64::MIN, Reverse(JobId(0))))) {}
        self.unread = btree_map::Iter::default();
        self.heads.retain(keeps);
    }

    pub(super) fn follow(&mut self, head: &Head<'v>) {
        let next = self.head(head.line).map(|next| self.behind(next));
        self.heads.extend(next);
    }

    /// The next jobs of a head's line, as long as they have its forecast.
    pub(super) fn equal_jobs_behind(&self, head: &Head<'v>) -> impl Iterator<Item = JobId> {
        let behind = self.lines[head.line].clone().copied();
        behind.take_while(|id| self.known.kind(*id) == self.known.kind(head.job.id))
    }

    /// What the network sees of some of them.
    pub(super) fn rows(mut self, most: usize) -> Vec<f32> {
        let skipped = self.unread.len() / most;
        while self.read_above(|_| None) {
            self.unread.by_ref().rev().take(skipped).for_each(drop);
        }
        let heads = self
            .heads
            .iter()
            .step_by(self.heads.len().div_ceil(most).max(1));
        heads.flat_map(|head| head.urgency.row).collect()
    }

    /// Of any job.
    pub(super) fn urgency(&mut self, job: &Job) -> Urgency {
        Urgency::of(
            job,
            self.known.of(job, self.view.now_ms),
            &self.scales,
            self.view.now_ms,
        )
    }

    /// The next job of a line that could start.
    fn head(&mut self, line: usize) -> Option<Head<'v>> {
        let state = &self.view.state;
        while let Some(job) = self.lines[line].find_map(|id| state.jobs.get(id)) {
            if (self.is_free)(job) && !state.reservations.contains_key(&job.id) {
                return Some(self.head_of(job, line));
            }
        }
        None
    }

    fn head_of(&mut self, job: &'v Job, line: usize) -> Head<'v> {
        let now_ms = self.view.now_ms;
        let (left, waited_s) = self.known.of(job, now_ms);
        Head {
            job,
            tier: self.tier(job, left, waited_s),
            urgency: Urgency::of(job, (left, waited_s), &self.scales, now_ms),
            left_s: left.mean.exp(),
            waited_s,
            line,
        }
    }

    fn tier(&mut self, job: &'v Job, left: Left, waited_s: f64) -> Tier {
        let now_ms = self.view.now_ms;
        let (waited_s, least_s) = match job.past.last() {
            None => (waited_s, OVERDUE_S),
            Some(last) => (
                now_ms.saturating_sub(last.ended_ms) as f64 / 1000.0,
                OVERDUE_AGAIN_S,
            ),
        };
        let overdue_s = least_s.max(OVERDUE * self.known.longest_turn_s(job, now_ms));
        let milligpu = duration::asked_milligpu(job);
        let (is_new, is_gang) = (job.past.is_empty(), milligpu > self.node_milligpu);
        if job.replica.is_some() {
            Tier::Serves
        } else if self.view.state.is_overdue(job, now_ms)
            || waited_s > overdue_s * if is_new && !is_gang { 2.0 } else { 1.0 }
        {
            Tier::First
        } else if is_new && !is_gang && is_brief(job, urgency::time(left).exp()) {
            Tier::Brief
        } else if waited_s > overdue_s {
            Tier::Overdue
        } else if is_new && is_gang && waited_s >= PATIENCE_S {
            if !self.gathering.contains(&job.spec.queue) {
                self.gathering.insert(job.spec.queue.clone());
            }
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
}
