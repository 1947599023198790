//! The ordering phase: which pending jobs start, preempt other jobs, or get a backfill reservation.
//!
//! Jobs are taken by priority, then by urgency. A job that does not fit may preempt running jobs that have a lower
//! priority, or that are far less urgent and have checkpointed. Failing that, it gets a backfill reservation from the
//! planner once it has waited long.

mod gpu_sharing;
mod moves;
mod placing;

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{ClusterSnapshot, ProposedBundle};
use berth_planner::{
    CapacityCache, DeclinedJobs, GpuModel, Job, JobIndex, PreemptionRules, RuntimePredictions,
    ShapeId, can_afford_wait, may_preempt, would_lose_work,
};
use berth_types::{GpuSharing, JobId, NodeId};

use super::backlog::JobBacklog;
use super::placement::LearnedPlacer;
use super::ranking::{GroupHead, PendingRanking, RESERVE_AFTER_S, RankTier, is_short};
use super::urgency::{JobUrgency, UrgencyParams};
use super::victims::{self, VictimIndex};
use crate::duration;
use crate::preempt::{MAX_PLACED, preemption_bundle, start_at_min_size};
use crate::scratch_capacity::{PreemptionPlan, PreemptorKey, ScratchCapacity};

/// Limit on group heads per round that are found not to fit. The planner takes the remaining groups in queue order.
const MAX_BLOCKED: usize = 256;
/// Limit, in each queue, on further groups that are tried because they may preempt by priority.
const MAX_OUTRANKING_PER_PRIORITY: usize = 64;
const MAX_OUTRANKING_PER_ROUND: usize = 512;
/// Limit on the victims tried for one start.
const MAX_VICTIMS: usize = 4_096;
/// Limits on the running jobs examined for preemptions that only gain speed: per start, and per round.
const MAX_SPEED_CHECKS_PER_START: usize = 512;
const MAX_SPEED_CHECKS: usize = 2_048;
/// Interval at which a large cluster searches for preemptions that only gain speed.
const SPEED_SEARCH_INTERVAL_MS: u64 = 1_000;
/// Interval between searches for jobs to move. Each search walks all running jobs.
pub(super) const MOVE_SEARCH_INTERVAL_MS: u64 = 300_000;
/// Interval at which urgencies are compared again while jobs are pending.
const RECHECK_MS: u64 = 120_000;
/// Replaces `RECHECK_MS` if no running job could be preempted, resized or shared, so that time alone changes little.
const RIGID_RECHECK_MS: u64 = 3_600_000;
/// How long a job waits for elastic jobs to shrink before it evicts others.
const SHRINK_WAIT_S: f64 = 120.0;
/// A job evicts only jobs that are less than half as urgent.
const LOG_URGENCY_MARGIN: f64 = std::f64::consts::LN_2;
const SPEED_REASON: &str = "preempted for a job that is predicted to finish sooner";

/// The result of the ordering phase.
#[derive(Clone, Debug, Default)]
pub struct OrderDecision {
    /// Starts, evictions, and blocked starts that should get a backfill reservation.
    pub(super) leading: Vec<ProposedBundle>,
    /// Starts that were not found to fit, and must not delay other jobs.
    pub(super) trailing: Vec<ProposedBundle>,
    /// Moves of running jobs to better GPUs.
    pub(super) moves: Vec<ProposedBundle>,
    /// GPUs that the starts take.
    pub(super) taken_gpus: Vec<(NodeId, u16)>,
    pub(super) started: BTreeSet<JobId>,
    /// Jobs for which elastic ones may have to shrink.
    pub(super) blocked: BTreeSet<JobId>,
    /// The jobs that were considered, in order.
    pub(crate) ranked: Vec<RankedJob>,
    /// Jobs that stop, move or get a neighbour.
    pub(super) touched: BTreeSet<JobId>,
    pub(super) wake_ms: Option<u64>,
    pub(super) runtimes: RuntimePredictions,
    pub(super) avoided_models: BTreeMap<JobId, Vec<GpuModel>>,
    /// Short jobs that start, each with its position in the order.
    pub(super) expedited: BTreeMap<JobId, usize>,
    /// Places this round's starts, unless all GPUs are equally good.
    pub(super) placer: Option<LearnedPlacer>,
    /// The placement network's input for each decision.
    pub(super) placement_rows: Vec<Vec<f32>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RankedJob {
    pub(crate) job: JobId,
    /// Predicted mean remaining runtime.
    pub(crate) remaining_s: f64,
    pub(crate) urgency: JobUrgency,
    /// Priority and tier, which take precedence over urgency.
    pub(crate) rank: (i32, RankTier),
}

/// A running job that can be stopped now.
#[derive(Clone, Copy)]
struct CheckedVictim<'v> {
    job: &'v Job,
    /// Computed lazily.
    urgency: Option<f64>,
    /// True if the job may be evicted for a more urgent one.
    yields: bool,
}

struct OrderingRound<'v, 'r> {
    view: &'v ClusterSnapshot,
    ranking: PendingRanking<'v, 'r>,
    /// Running jobs that could share their GPUs. Computed lazily.
    hosts: Option<gpu_sharing::HostsByLayout<'v>>,
    may_change: &'r dyn Fn(&Job) -> bool,
    scratch: ScratchCapacity<'v>,
    victims: VictimIndex,
    has_ranked_victims: bool,
    /// The running jobs examined so far. `None` marks one that cannot be evicted.
    checked_victims: BTreeMap<JobId, Option<CheckedVictim<'v>>>,
    speed_checks: usize,
    /// See [`JobBacklog::is_starts_only`].
    is_starts_only: bool,
    has_movable_jobs: bool,
    /// GPUs that elastic jobs hold beyond their minimum size.
    surplus_milligpu: u64,
    /// GPUs that this round's starts take, by queue.
    used_milligpu: BTreeMap<&'v str, u64>,
    /// Requests that did not fit.
    failed_requests: BTreeSet<PreemptorKey<'v>>,
    preemptions: PreemptionRules<'v>,
    declined: DeclinedJobs,
    /// Total GPUs requested by the jobs that avoid slow models.
    avoiding_gpus: f64,
    /// GPUs that running jobs free per second, by model. Computed lazily.
    running_rates: Vec<f64>,
    /// Model index and GPUs freed per second, for each of this round's starts.
    started_rates: Vec<(usize, f64)>,
    order: OrderDecision,
}

/// Runs the ordering phase for the jobs that `may_change` accepts.
pub(super) fn decide(
    backlog: &mut JobBacklog,
    (cache, index): (&mut CapacityCache, &JobIndex),
    view: &ClusterSnapshot,
    (params, placer): (UrgencyParams, Option<LearnedPlacer>),
    may_change: &dyn Fn(&Job) -> bool,
) -> OrderDecision {
    let moves_jobs = placer.as_ref().is_some_and(LearnedPlacer::moves_jobs);
    let (searches_moves, wake_ms) = backlog.poll_move_search(view, moves_jobs);
    let mut order = OrderDecision {
        wake_ms,
        ..OrderDecision::default()
    };
    let is_quiet = view.state.pending.is_empty() && backlog.sharing.is_empty() && !searches_moves;
    if is_quiet || backlog.has_only_resizable() {
        return order;
    }
    let job = |id: &JobId| view.state.jobs.get(id);
    let mut scratch = ScratchCapacity::new(cache.take(&view.state));
    // Count the resources of stopping jobs as free, or further jobs would be evicted for the same start.
    backlog
        .stopping()
        .iter()
        .filter_map(job)
        .for_each(|job| scratch.release(job));
    let victims = std::mem::take(&mut backlog.victims);
    let skips_speed = !poll_speed_search(backlog, view.now_ms);
    let sharing: Vec<_> = backlog.sharing.iter().filter_map(job).collect();
    let mut running_rates = std::mem::take(&mut backlog.release_rates);
    if !skips_speed || placer.as_ref().map(LearnedPlacer::model_count) != Some(running_rates.len())
    {
        running_rates.clear();
    }
    order.placer = placer;
    order.runtimes.ends = backlog.predict_ends(view);
    let mut round = OrderingRound {
        view,
        is_starts_only: backlog.is_starts_only(),
        surplus_milligpu: backlog.surplus_milligpu,
        has_movable_jobs: backlog.has_movable_jobs(view),
        ranking: PendingRanking::new(backlog, view, params, may_change),
        hosts: None,
        may_change,
        scratch,
        victims,
        has_ranked_victims: false,
        checked_victims: BTreeMap::new(),
        speed_checks: if skips_speed { MAX_SPEED_CHECKS } else { 0 },
        used_milligpu: BTreeMap::new(),
        failed_requests: BTreeSet::new(),
        preemptions: PreemptionRules::with_index(view, index),
        declined: DeclinedJobs::default(),
        avoiding_gpus: 0.0,
        running_rates,
        started_rates: Vec::new(),
        order,
    };
    round.schedule_heads();
    round.scratch.exclude_reserved(view, 0);
    sharing.into_iter().for_each(|job| round.check_pair(job));
    if searches_moves {
        round.move_jobs();
    }
    let OrderingRound {
        scratch,
        victims,
        order,
        running_rates,
        ..
    } = { round };
    cache.put_back(scratch.into_capacity());
    backlog.victims = victims;
    backlog.release_rates = running_rates;
    order
}

/// True if this round searches for preemptions that only gain speed. Records the time if it does.
fn poll_speed_search(backlog: &mut JobBacklog, now_ms: u64) -> bool {
    let is_due = !backlog.is_starts_only()
        || now_ms.abs_diff(backlog.last_speed_search_ms) >= SPEED_SEARCH_INTERVAL_MS;
    if is_due {
        backlog.last_speed_search_ms = now_ms;
    }
    is_due
}

impl<'v> OrderingRound<'v, '_> {
    fn schedule_heads(&mut self) {
        let mut blocked = 0;
        while let Some(head) = self.ranking.pop() {
            self.order.ranked.push(RankedJob {
                job: head.job.id,
                remaining_s: head.remaining_s,
                urgency: head.urgency,
                rank: (head.job.spec.priority, head.tier),
            });
            self.record_prediction(&head);
            let backfill_ms = self
                .ranking
                .predictor
                .backfill_ms(head.job, self.view.now_ms);
            self.order
                .runtimes
                .pending_ms
                .extend(backfill_ms.map(|ms| (head.job.id, ms)));
            if self.try_start(&head) || self.try_start_shared(&head) {
                if backfill_ms.is_some_and(|ms| is_short(head.job, ms as f64 / 1000.0)) {
                    self.order
                        .expedited
                        .insert(head.job.id, self.order.ranked.len());
                }
                self.ranking.advance(&head);
            } else {
                blocked += 1;
                self.mark_blocked(&head);
                match self.order.avoided_models.contains_key(&head.job.id) {
                    // The group's next job would wait longer, so it may accept the slow GPUs.
                    true => self.ranking.advance(&head),
                    false => self.offer_for_backfill(&head, backfill_ms),
                }
            }
            // After this many starts, the planner runs another round at once.
            if self.order.ranked.len() - blocked >= MAX_PLACED {
                break;
            }
            if blocked >= MAX_BLOCKED {
                return self.schedule_preemptors();
            }
        }
    }

    /// Only this policy preempts for priorities and services, so groups that may do so are tried however many others
    /// are blocked.
    fn schedule_preemptors(&mut self) {
        self.rank_victims();
        let view = self.view;
        let victims = &self.victims;
        self.ranking
            .retain_above(victims.lowest_priority(), |head| {
                let mut lower =
                    victims.ranked_below(view, head.job, (head.job.spec.priority, f64::MIN));
                head.tier == RankTier::Replica
                    || lower
                        .next()
                        .is_some_and(|(priority, _)| priority < head.job.spec.priority)
            });
        let mut tries = BTreeMap::new();
        let mut total_tries = 0;
        while total_tries < MAX_OUTRANKING_PER_ROUND
            && self.order.started.len() < MAX_PLACED
            && let Some(head) = self.ranking.pop()
        {
            let job = head.job;
            let tries = tries
                .entry((self.queue_name(job), job.spec.priority, head.tier))
                .or_insert(0);
            if *tries >= MAX_OUTRANKING_PER_PRIORITY {
                continue;
            }
            let failed_before = self.failed_requests.len();
            let starts = self.try_start(&head);
            if starts {
                self.ranking.advance(&head);
            }
            // A request that has failed already, or is over its queue's limit, costs nothing.
            if starts || self.failed_requests.len() > failed_before {
                *tries = *tries + usize::from(!starts);
                total_tries = total_tries + 1;
            }
        }
    }

    fn rank_victims(&mut self) {
        if !std::mem::replace(&mut self.has_ranked_victims, true) {
            self.victims.refresh(self.view, &mut self.ranking);
        }
    }

    fn wake_at(&mut self, at_ms: u64) {
        self.order.wake_ms = Some(self.order.wake_ms.map_or(at_ms, |ms| ms.min(at_ms)));
    }

    /// Returns the queue whose quota applies to `job`, or an empty name if there is none.
    fn queue_name(&self, job: &Job) -> &'v str {
        self.view.state.queue_of(&job.spec).map_or("", |name| name)
    }

    fn is_within_limit(&self, job: &Job) -> bool {
        let name = self.queue_name(job);
        self.view.state.queues.get(name).is_none_or(|queue| {
            let used = self.used_milligpu.get(name).copied().unwrap_or(0);
            queue.allocated_milligpu() + used + duration::requested_milligpu(job)
                <= queue.quota.limit_milligpu
        })
    }

    /// Returns true if the job fits, with or without preemption, even if it then waits for a better placement.
    fn try_start(&mut self, head: &GroupHead<'v>) -> bool {
        let job = head.job;
        let shape = self.scratch.intern_shape(job);
        let queue = self.queue_name(job);
        let avoided = self.order.avoided_models.get(&job.id);
        let shape = avoided.map_or(shape, |models| self.scratch.avoiding(shape, models));
        let key = self.scratch.prepare_search(self.view, job, shape);
        if self.failed_requests.contains(&key) || !self.is_within_limit(job) {
            return false;
        }
        let is_resizable = self.ranking.predictor.resizable.contains(&job.id);
        let free = match is_resizable {
            _ if self.scratch.is_unplaceable(shape) => None,
            true => self.scratch.fit_smallest(shape),
            false => self.scratch.fit_largest(shape),
        };
        let found = free.or_else(|| self.plan_preemption(head, shape));
        let found = found.filter(|plan| !self.preemptions.is_futile(job, &plan.evicted));
        let Some(plan) = found else {
            self.scratch.mark_unplaceable(shape);
            self.failed_requests.insert(key);
            return false;
        };
        let is_chosen_here = plan.evicted.is_empty() && (!is_resizable || self.is_starts_only);
        let chosen = if is_chosen_here {
            self.choose_placement(job, shape, plan)
        } else {
            Some(plan)
        };
        let Some(plan) = chosen else {
            // The job keeps its position in the order, where the planner finds the same candidate placements for it.
            self.order.leading.push(if is_resizable {
                start_at_min_size(job)
            } else {
                ProposedBundle::start(job.id)
            });
            return true;
        };
        self.scratch.apply(shape, &plan);
        *self.used_milligpu.entry(queue).or_default() += duration::requested_milligpu(job);
        if is_resizable && !self.is_starts_only && plan.evicted.is_empty() {
            // The sizing phase decides how much of the free capacity the job gets.
            return true;
        }
        for task in &plan.placed.tasks {
            self.order
                .taken_gpus
                .extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
        }
        self.order.started.insert(job.id);
        self.order
            .touched
            .extend(plan.evicted.iter().map(|victim| victim.id));
        let is_for_speed = plan
            .evicted
            .iter()
            .any(|victim| victim.spec.priority == job.spec.priority);
        let reason = match head.tier {
            RankTier::Replica => "a service needs the GPUs",
            _ if is_for_speed && self.view.state.is_overdue(job, self.view.now_ms) => {
                "preempted for an overdue job"
            }
            _ if is_for_speed => SPEED_REASON,
            _ => "",
        };
        self.order.leading.push(match plan.evicted.is_empty() {
            // The minimum size leaves capacity for other jobs. A background pass may grow the job later.
            true if is_resizable && self.view.state.pending.len() > 1 => start_at_min_size(job),
            true => ProposedBundle::start(job.id),
            false => preemption_bundle(job.id, plan, reason),
        });
        true
    }

    fn mark_blocked(&mut self, head: &GroupHead<'v>) {
        let job = head.job;
        let may_gain = self.has_movable_jobs
            || self.order.avoided_models.contains_key(&job.id) && head.waited_s < RESERVE_AFTER_S
            || job.replica.is_some()
            || self.view.state.sharing_mode(job) != GpuSharing::Off
            || self
                .victims
                .ranked_below(self.view, job, (job.spec.priority, f64::MIN))
                .next()
                .is_some();
        self.wake_at(
            self.view.now_ms
                + if may_gain {
                    RECHECK_MS
                } else {
                    RIGID_RECHECK_MS
                },
        );
        self.order.blocked.insert(head.job.id);
        self.propose_blocked(head);
    }

    /// The planner may hold back the starts that took this job's capacity. The job and its group can then backfill.
    fn offer_for_backfill(&mut self, head: &GroupHead<'v>, backfill_ms: Option<u64>) {
        let Some(ms) =
            backfill_ms.filter(|_| !self.ranking.predictor.resizable.contains(&head.job.id))
        else {
            return;
        };
        let taken_milligpu: u64 = self.used_milligpu.values().sum();
        let fitting = taken_milligpu
            .checked_div(duration::requested_milligpu(head.job))
            .unwrap_or(0) as usize;
        let max_jobs = fitting
            .saturating_sub(1)
            .min(MAX_PLACED.saturating_sub(self.order.trailing.len()));
        for id in self.ranking.equal_jobs_behind(head).take(max_jobs) {
            self.order.runtimes.pending_ms.insert(id, ms);
            self.order.trailing.push(ProposedBundle::start(id));
        }
    }

    fn propose_blocked(&mut self, head: &GroupHead<'v>) {
        let start = ProposedBundle::start(head.job.id);
        if matches!(
            head.tier,
            RankTier::Overdue | RankTier::Starving | RankTier::Replica
        ) || head.job.past.is_empty() && head.waited_s >= RESERVE_AFTER_S
        {
            self.order.leading.push(start);
        } else if self.is_starts_only || !self.ranking.predictor.resizable.contains(&head.job.id) {
            self.order.trailing.push(start);
        }
    }

    /// Finds running jobs whose eviction lets `head` start.
    fn plan_preemption(
        &mut self,
        head: &GroupHead<'v>,
        shape: ShapeId,
    ) -> Option<PreemptionPlan<'v>> {
        let job = head.job;
        let needed = duration::requested_milligpu(head.job);
        let may_shrink = self.surplus_milligpu >= needed.max(1) && head.waited_s < SHRINK_WAIT_S;
        if job.spec.start_now || may_shrink || !may_preempt(job) {
            return None;
        }
        self.rank_victims();
        let is_replica = head.tier == RankTier::Replica;
        // All later jobs queue behind an overdue one, so it may preempt any job that can afford to wait.
        let is_overdue = self.view.state.is_overdue(job, self.view.now_ms);
        let max_urgency = if is_replica || is_overdue {
            f64::INFINITY
        } else {
            head.urgency.total() - LOG_URGENCY_MARGIN
        };
        let is_raised = job
            .spec
            .pods
            .as_ref()
            .is_some_and(|pods| pods.completes_gang);
        let priority = job.spec.priority.saturating_sub(is_raised.into());
        let ranked = std::mem::take(&mut self.victims);
        let found = self.preempt_among(
            ranked.ranked_below(self.view, job, (priority, max_urgency)),
            job,
            shape,
            (priority, max_urgency),
        );
        self.victims = ranked;
        found
    }

    /// Takes candidates in growing batches, since the first few are usually enough.
    fn preempt_among(
        &mut self,
        mut candidates: impl Iterator<Item = (i32, JobId)>,
        job: &'v Job,
        shape: ShapeId,
        threshold: (i32, f64),
    ) -> Option<PreemptionPlan<'v>> {
        let max_checks = (self.speed_checks + MAX_SPEED_CHECKS_PER_START).min(MAX_SPEED_CHECKS);
        let mut victims = Vec::new();
        for batch in [8, 128, MAX_VICTIMS] {
            let tried = victims.len();
            while victims.len() < batch
                && let Some((priority, id)) = candidates.next()
            {
                if priority == threshold.0 && job.replica.is_none() {
                    if self.speed_checks >= max_checks {
                        break;
                    }
                    self.speed_checks += 1;
                }
                victims.extend(self.eligible_victim(id, job, shape, threshold));
            }
            if victims.len() == tried {
                break;
            }
            if let Some(found) = self.scratch.plan_preemption(shape, &victims) {
                return Some(found);
            }
        }
        None
    }

    /// Returns the running job `id` if it may be preempted for `job` and holds a node that `job` could use.
    fn eligible_victim(
        &mut self,
        id: JobId,
        job: &'v Job,
        shape: ShapeId,
        (priority, max_urgency): (i32, f64),
    ) -> Option<&'v Job> {
        let view = self.view;
        let victim = self
            .checked_victims
            .entry(id)
            .or_insert_with(|| {
                let job = view.state.job(id)?;
                (berth_planner::is_evictable(&view.state, job) && (self.may_change)(job)).then(
                    || CheckedVictim {
                        job,
                        urgency: None,
                        yields: victims::yields_to_urgency(view, job),
                    },
                )
            })
            .as_mut()?;
        let other = victim.job;
        let is_outranked = victim.job.spec.priority < priority;
        let may_evict = if is_outranked {
            victim.yields || victims::yields_to_priority(view, other)
        } else if job.replica.is_some() {
            victim.yields || other.replica.is_none() && !would_lose_work(other, view)
        } else {
            victim.yields && can_afford_wait(view, other)
        };
        (may_evict
            && !self.order.touched.contains(&id)
            && self.scratch.holds_usable_node(shape, other)
            && self.preemptions.cause(other, job).is_some()
            && (is_outranked
                || max_urgency.is_infinite()
                || *victim
                    .urgency
                    .get_or_insert_with(|| self.ranking.urgency(other).total())
                    < max_urgency))
            .then_some(other)
    }
}
