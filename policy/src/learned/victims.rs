//! Running jobs that could be preempted, the least urgent first.
//!
//! A job is ranked anew when its record changes, and as it ages. That only orders the search: whether a job may be preempted is
//! decided from the view at hand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::View;
use berth_planner::{Job, can_restart, would_lose};
use berth_types::{AttemptEnd, JobId, TeamId};

use super::ranking::Ranking;
use super::timers::Timers;

/// A job runs at least so long before it is evicted for speed, and so many times as long as its start takes.
const REST_MS: u64 = 300_000;
const RUNS_PER_START: u64 = 10;
/// Evictions after which the rest that a job is due grows no more, as a power of two.
const MOST_DOUBLINGS: usize = 4;
/// A rank holds for so long, or for this part of the attempt's age: forecasts change with the logarithm of the age.
const RANK_HOLDS_MS: u64 = 300_000;
const RANK_HOLDS_PART: u64 = 5;
/// More than any urgency, so that pods under a disruption budget go last within their priority.
const BUDGET_URGENCY: f64 = 1e6;

/// Priority, urgency in millionths, and job.
type Rank = (i32, i64, JobId);

/// An index into the queues, and a team.
type Lane = (usize, TeamId);

static NOBODY: Ranked = Ranked {
    all: BTreeSet::new(),
    yielding: BTreeSet::new(),
};

fn millionths(urgency: f64) -> i64 {
    (urgency * 1e6) as i64
}

/// Of one queue and team.
#[derive(Clone, Debug, Default)]
struct Ranked {
    all: BTreeSet<Rank>,
    /// Those that also yield to jobs of their own priority.
    yielding: BTreeSet<Rank>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Victims {
    /// Sorted. Empty if any job may preempt any other.
    queues: Vec<Arc<str>>,
    /// Empty before the first look.
    ranked: BTreeMap<Lane, Ranked>,
    ranks: BTreeMap<JobId, (Lane, Rank)>,
    changed: BTreeSet<JobId>,
    timers: Timers,
    now_ms: u64,
}

impl Victims {
    pub(super) fn on_change(&mut self, job: JobId, runs: bool) {
        if runs {
            self.changed.insert(job);
        } else {
            self.changed.remove(&job);
            self.timers.set(job, None);
            self.unrank(job);
        }
    }

    /// A job that had too much to lose may have saved it now.
    pub(super) fn on_report(&mut self, job: JobId) {
        if !self.ranks.contains_key(&job) {
            self.changed.insert(job);
        }
    }

    fn unrank(&mut self, job: JobId) {
        if let Some((lane, rank)) = self.ranks.remove(&job) {
            let ranked = self.ranked.entry(lane).or_default();
            ranked.all.remove(&rank);
            ranked.yielding.remove(&rank);
        }
    }

    fn lane_of(&self, view: &View, job: &Job) -> Lane {
        let index = self
            .queues
            .binary_search_by(|name| (**name).cmp(view.state.queue_name(&job.spec)))
            .unwrap_or(0);
        (index, job.spec.team())
    }

    /// Ranks the jobs that have changed or are due.
    pub(super) fn refresh(&mut self, view: &View, ranking: &mut Ranking<'_, '_>) {
        let (state, now_ms) = (&view.state, view.now_ms);
        let queues = || state.queues.keys().filter(|_| state.has_guarantees());
        if self.ranked.is_empty() || now_ms < self.now_ms || queues().ne(&self.queues) {
            *self = Self {
                queues: queues().cloned().collect(),
                ranked: BTreeMap::from([Default::default()]),
                changed: state.active.iter().copied().collect(),
                ..Self::default()
            };
        }
        self.now_ms = now_ms;
        while let Some(id) = self.changed.pop_first().or_else(|| self.timers.pop(now_ms)) {
            self.unrank(id);
            let Some((job, attempt)) = state
                .job(id)
                .and_then(|job| Some((job, job.attempt.as_ref()?)))
            else {
                continue;
            };
            let holds_ms =
                RANK_HOLDS_MS.max(now_ms.saturating_sub(attempt.started_ms) / RANK_HOLDS_PART);
            let rested_ms = rested_ms(view, job);
            self.timers.set(
                id,
                Some(
                    rested_ms
                        .filter(|at_ms| *at_ms > now_ms)
                        .unwrap_or(u64::MAX)
                        .min(now_ms + holds_ms),
                ),
            );
            let yields = rested_ms.is_some_and(|at_ms| at_ms <= now_ms) && can_restart(view, job);
            if (yields || yields_to_priority(view, job)) && !ranking.known.sized.contains(&id) {
                let (lane, rank) = (
                    self.lane_of(view, job),
                    (
                        job.spec.priority,
                        millionths(
                            ranking.urgency(job).sum()
                                + if job.spec.has_disruption_budget() {
                                    BUDGET_URGENCY
                                } else {
                                    0.0
                                },
                        ),
                        id,
                    ),
                );
                self.ranks.insert(id, (lane, rank));
                let ranked = self.ranked.entry(lane).or_default();
                ranked.all.insert(rank);
                ranked.yielding.extend(yields.then_some(rank));
            }
        }
    }

    pub(super) fn lowest_priority(&self) -> i32 {
        let lowest = self.ranked.values().filter_map(|ranked| ranked.all.first());
        lowest
            .map(|(priority, ..)| *priority)
            .min()
            .unwrap_or(i32::MAX)
    }

    /// Those in a job's queue and team that have a lower priority than this, or the same and less urgency. Each with its priority.
    pub(super) fn below(
        &self,
        view: &View,
        job: &Job,
        (priority, urgency): (i32, f64),
    ) -> impl Iterator<Item = (i32, JobId)> + use<'_> {
        let ranked = self.ranked.get(&self.lane_of(view, job)).unwrap_or(&NOBODY);
        let equals = if job.replica.is_some() {
            &ranked.all
        } else {
            &ranked.yielding
        };
        let first = (priority, i64::MIN, JobId(0));
        let ranks = ranked
            .all
            .range(..first)
            .chain(equals.range(first..(priority, millionths(urgency), JobId(0))));
        ranks.map(|(priority, _, id)| (*priority, *id))
    }
}

pub(super) fn has_saved(view: &View, job: &Job) -> bool {
    let is_told = || (view.insights.get(&job.id)).is_some_and(|insight| insight.saves);
    // One that reports its steps would have reported a checkpoint, too.
    match job.checkpoints.is_empty() {
        true => job.progress.is_none() && is_told(),
        false => job.spec.grace_ms > 0 || is_told(),
    }
}

/// If a job has shown that it saves: when it has run for long enough, which is twice as long after each eviction.
fn rested_ms(view: &View, job: &Job) -> Option<u64> {
    let attempt = job.attempt.as_ref().filter(|_| has_saved(view, job))?;
    let evictions = (job.past.iter()).filter(|past| matches!(past.end, AttemptEnd::Evicted { .. }));
    let rest_ms = REST_MS.max(RUNS_PER_START * berth_planner::start_ms(job, view));
    Some(
        attempt
            .started_ms
            .saturating_add(rest_ms << evictions.count().min(MOST_DOUBLINGS)),
    )
}

/// True if a job may be evicted for a more urgent one.
pub(super) fn yields(view: &View, job: &Job) -> bool {
    rested_ms(view, job).is_some_and(|at_ms| at_ms <= view.now_ms) && can_restart(view, job)
}

pub(super) fn yields_to_priority(view: &View, job: &Job) -> bool {
    job.kind().always_yields_to_priority() || !would_lose(job, view)
}
