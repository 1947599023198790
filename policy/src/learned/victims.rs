//! An index of preemptible running jobs, the least urgent first.
//!
//! A job is re-ranked when its record changes, and as it ages. The rank only orders the search: the current snapshot
//! decides whether a job may be preempted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{Job, can_restart_losslessly, would_lose_work};
use berth_types::{AttemptEnd, JobId, TeamId};

use super::ranking::PendingRanking;
use super::timers::JobTimers;

/// Minimum runtime before a job is evicted for speed: absolute, and as a multiple of its start-up time.
const MIN_RUN_MS: u64 = 300_000;
const MIN_RUN_PER_STARTUP: u64 = 10;
/// The minimum runtime doubles with each eviction, at most this many times.
const MAX_DOUBLINGS: usize = 4;
/// A rank is valid for this long, or for a fraction of the attempt's age if that is longer: forecasts change with the
/// logarithm of the age.
const RANK_TTL_MS: u64 = 300_000;
const RANK_TTL_AGE_DIVISOR: u64 = 5;
/// More than any urgency, so that pods under a disruption budget go last within their priority.
const BUDGET_URGENCY: f64 = 1e6;

/// Priority, urgency in millionths, and job.
type VictimRank = (i32, i64, JobId);

/// An index into the queues, and a team.
type TeamQueueIndex = (usize, TeamId);

static NO_VICTIMS: RankedVictims = RankedVictims {
    all: BTreeSet::new(),
    yielding: BTreeSet::new(),
};

fn millionths(urgency: f64) -> i64 {
    (urgency * 1e6) as i64
}

/// The preemptible jobs of one queue and team.
#[derive(Clone, Debug, Default)]
struct RankedVictims {
    all: BTreeSet<VictimRank>,
    /// The jobs that also yield to jobs of their own priority.
    yielding: BTreeSet<VictimRank>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct VictimIndex {
    /// Sorted queue names. Empty if any job may preempt any other.
    queues: Vec<Arc<str>>,
    /// Empty before the first `refresh`.
    ranked: BTreeMap<TeamQueueIndex, RankedVictims>,
    ranks: BTreeMap<JobId, (TeamQueueIndex, VictimRank)>,
    changed: BTreeSet<JobId>,
    timers: JobTimers,
    now_ms: u64,
}

impl VictimIndex {
    pub(super) fn on_change(&mut self, job: JobId, is_running: bool) {
        if is_running {
            self.changed.insert(job);
        } else {
            self.changed.remove(&job);
            self.timers.set(job, None);
            self.unrank(job);
        }
    }

    /// A job that had too much work to lose may now have checkpointed.
    pub(super) fn on_report(&mut self, job: JobId) {
        if !self.ranks.contains_key(&job) {
            self.changed.insert(job);
        }
    }

    fn unrank(&mut self, job: JobId) {
        if let Some((key, rank)) = self.ranks.remove(&job) {
            let ranked = self.ranked.entry(key).or_default();
            ranked.all.remove(&rank);
            ranked.yielding.remove(&rank);
        }
    }

    fn team_queue_of(&self, view: &ClusterSnapshot, job: &Job) -> TeamQueueIndex {
        let index = self
            .queues
            .binary_search_by(|name| (**name).cmp(view.state.queue_name(&job.spec)))
            .unwrap_or(0);
        (index, job.spec.team())
    }

    /// Ranks the jobs that have changed or are due.
    pub(super) fn refresh(&mut self, view: &ClusterSnapshot, ranking: &mut PendingRanking<'_, '_>) {
        let state = &view.state;
        let now_ms = view.now_ms;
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
        while let Some(id) = self
            .changed
            .pop_first()
            .or_else(|| self.timers.pop_due(now_ms))
        {
            self.unrank(id);
            let Some((job, attempt)) = state
                .job(id)
                .and_then(|job| Some((job, job.attempt.as_ref()?)))
            else {
                continue;
            };
            let ttl_ms =
                RANK_TTL_MS.max(now_ms.saturating_sub(attempt.started_ms) / RANK_TTL_AGE_DIVISOR);
            let protected_until_ms = protected_until_ms(view, job);
            self.timers.set(
                id,
                Some(
                    protected_until_ms
                        .filter(|at_ms| *at_ms > now_ms)
                        .unwrap_or(u64::MAX)
                        .min(now_ms + ttl_ms),
                ),
            );
            let yields = protected_until_ms.is_some_and(|at_ms| at_ms <= now_ms)
                && can_restart_losslessly(view, job);
            if (yields || yields_to_priority(view, job))
                && !ranking.predictor.resizable.contains(&id)
            {
                let key = self.team_queue_of(view, job);
                let rank = (
                    job.spec.priority,
                    millionths(
                        ranking.urgency(job).total()
                            + if job.spec.has_disruption_budget() {
                                BUDGET_URGENCY
                            } else {
                                0.0
                            },
                    ),
                    id,
                );
                self.ranks.insert(id, (key, rank));
                let ranked = self.ranked.entry(key).or_default();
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

    /// Returns the priority and id of each job in the queue and team of `job` that has a lower priority, or the same
    /// priority and less urgency.
    pub(super) fn ranked_below(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        (priority, urgency): (i32, f64),
    ) -> impl Iterator<Item = (i32, JobId)> + use<'_> {
        let ranked = self
            .ranked
            .get(&self.team_queue_of(view, job))
            .unwrap_or(&NO_VICTIMS);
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

pub(super) fn has_checkpointed(view: &ClusterSnapshot, job: &Job) -> bool {
    let is_reported = || {
        view.estimates
            .get(&job.id)
            .is_some_and(|insight| insight.checkpoints_on_stop)
    };
    // A job that reports its steps would also have reported a checkpoint.
    if job.checkpoints.is_empty() {
        job.progress.is_none() && is_reported()
    } else {
        job.spec.grace_ms > 0 || is_reported()
    }
}

/// Returns when the job's minimum runtime ends, which doubles with each eviction, or `None` if it has not checkpointed.
fn protected_until_ms(view: &ClusterSnapshot, job: &Job) -> Option<u64> {
    let attempt = job
        .attempt
        .as_ref()
        .filter(|_| has_checkpointed(view, job))?;
    let evictions = job
        .past
        .iter()
        .filter(|past| matches!(past.end, AttemptEnd::Evicted { .. }));
    let min_run_ms =
        MIN_RUN_MS.max(MIN_RUN_PER_STARTUP * berth_planner::restart_cost_ms(job, view));
    Some(
        attempt
            .started_ms
            .saturating_add(min_run_ms << evictions.count().min(MAX_DOUBLINGS)),
    )
}

/// True if a job may be evicted for a more urgent one.
pub(super) fn yields_to_urgency(view: &ClusterSnapshot, job: &Job) -> bool {
    protected_until_ms(view, job).is_some_and(|at_ms| at_ms <= view.now_ms)
        && can_restart_losslessly(view, job)
}

pub(super) fn yields_to_priority(view: &ClusterSnapshot, job: &Job) -> bool {
    job.kind().always_yields_to_priority() || !would_lose_work(job, view)
}
