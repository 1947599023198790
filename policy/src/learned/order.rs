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
    ShapeId, can_afford_wait, is_evictable, may_preempt, would_lose_work,
};
use berth_types::{GpuSharing, JobId, NodeId, TaskPlacement};

use super::backlog::{JobBacklog, MoveSearch};
use super::placement::LearnedPlacer;
use super::ranking::{GroupHead, PendingRanking, RESERVE_AFTER_S, RankTier, is_short};
use super::urgency::{JobUrgency, UrgencyParams};
use super::victims::{self, PreemptionThreshold, VictimIndex};
use crate::duration;
use crate::preempt::{MAX_PLACED, preemption_bundle, start_at_min_size};
use crate::scratch_capacity::{PreemptionPlan, PreemptorKey, ScratchCapacity};

/// Limit on group heads per round that are found not to fit. The planner takes the remaining groups in queue order.
const MAX_BLOCKED: usize = 256;
/// Limit, in each queue, on further groups that are tried because they may preempt by priority.
const MAX_OUTRANKING_PER_PRIORITY: usize = 64;
const MAX_OUTRANKING_PER_ROUND: usize = 512;
/// Numbers of victims with which a start is tried, in turn. The first few are usually enough.
const VICTIM_BATCHES: [usize; 3] = [8, 128, 4_096];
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

impl OrderDecision {
    fn take_gpus(&mut self, tasks: &[TaskPlacement]) {
        for task in tasks {
            let gpus = task.gpus.iter().map(|share| (task.node, share.gpu));
            self.taken_gpus.extend(gpus);
        }
    }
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
    cache: &mut CapacityCache,
    index: &JobIndex,
    view: &ClusterSnapshot,
    params: UrgencyParams,
    placer: Option<LearnedPlacer>,
    may_change: &dyn Fn(&Job) -> bool,
) -> OrderDecision {
    let move_search = match &placer {
        Some(placer) if placer.moves_jobs() => backlog.poll_move_search(view),
        _ => MoveSearch::Disabled,
    };
    let mut order = OrderDecision::default();
    if let MoveSearch::Deferred { until_ms } = move_search {
        order.wake_ms = Some(until_ms);
    }
    let searches_moves = move_search == MoveSearch::Due;
    let is_quiet = view.state.pending.is_empty() && backlog.sharing.is_empty() && !searches_moves;
    if is_quiet || backlog.has_only_resizable() {
        return order;
    }

    order.placer = placer;
    order.runtimes.ends = backlog.predict_ends(view);
    let job_of = |id: &JobId| view.state.jobs.get(id);
    let sharing: Vec<_> = backlog.sharing.iter().filter_map(job_of).collect();
    let mut scratch = ScratchCapacity::new(cache.take(&view.state));
    // Count the resources of stopping jobs as free, or further jobs would be evicted for the same start.
    for job in backlog.stopping().iter().filter_map(job_of) {
        scratch.release(job);
    }

    let mut round = OrderingRound::new(backlog, scratch, index, view, params, may_change, order);
    round.schedule_heads();
    round.scratch.exclude_reserved(view, 0);
    for job in sharing {
        round.check_pair(job);
    }
    if searches_moves {
        round.move_jobs();
    }

    // The braces move the whole round, which ends its borrow of `backlog`.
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

impl<'v, 'r> OrderingRound<'v, 'r> {
    /// Takes the victim index and the release rates out of `backlog`. The caller puts them back.
    fn new(
        backlog: &'r mut JobBacklog,
        scratch: ScratchCapacity<'v>,
        index: &'v JobIndex,
        view: &'v ClusterSnapshot,
        params: UrgencyParams,
        may_change: &'r dyn Fn(&Job) -> bool,
        order: OrderDecision,
    ) -> Self {
        let searches_speed = poll_speed_search(backlog, view.now_ms);
        let mut running_rates = std::mem::take(&mut backlog.release_rates);
        let model_count = order.placer.as_ref().map(LearnedPlacer::model_count);
        if searches_speed || model_count != Some(running_rates.len()) {
            running_rates.clear();
        }
        Self {
            view,
            is_starts_only: backlog.is_starts_only(),
            surplus_milligpu: backlog.surplus_milligpu,
            has_movable_jobs: backlog.has_movable_jobs(view),
            victims: std::mem::take(&mut backlog.victims),
            ranking: PendingRanking::new(backlog, view, params, may_change),
            hosts: None,
            may_change,
            scratch,
            has_ranked_victims: false,
            checked_victims: BTreeMap::new(),
            speed_checks: if searches_speed { 0 } else { MAX_SPEED_CHECKS },
            used_milligpu: BTreeMap::new(),
            failed_requests: BTreeSet::new(),
            preemptions: PreemptionRules::with_index(view, index),
            declined: DeclinedJobs::default(),
            avoiding_gpus: 0.0,
            running_rates,
            started_rates: Vec::new(),
            order,
        }
    }

    fn is_resizable(&self, job: &Job) -> bool {
        self.ranking.predictor.resizable.contains(&job.id)
    }

    fn schedule_heads(&mut self) {
        let mut blocked = 0;
        while let Some(head) = self.ranking.pop() {
            let job = head.job;
            self.order.ranked.push(RankedJob {
                job: job.id,
                remaining_s: head.remaining_s,
                urgency: head.urgency,
                rank: (job.spec.priority, head.tier),
            });
            self.record_prediction(&head);
            let backfill_ms = self.ranking.predictor.backfill_ms(job, self.view.now_ms);
            if let Some(ms) = backfill_ms {
                self.order.runtimes.pending_ms.insert(job.id, ms);
            }

            if self.try_start(&head) || self.try_start_shared(&head) {
                if backfill_ms.is_some_and(|ms| is_short(job, ms as f64 / 1000.0)) {
                    self.order.expedited.insert(job.id, self.order.ranked.len());
                }
                self.ranking.advance(&head);
            } else {
                blocked += 1;
                self.mark_blocked(&head);
                if self.order.avoided_models.contains_key(&job.id) {
                    // The group's next job would wait longer, so it may accept the slow GPUs.
                    self.ranking.advance(&head);
                } else if let Some(ms) = backfill_ms
                    && !self.is_resizable(job)
                {
                    self.offer_for_backfill(&head, ms);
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
                head.tier == RankTier::Replica || victims.has_lower_priority(view, head.job)
            });

        let mut failures_by_rank = BTreeMap::new();
        let mut total_tries = 0;
        while total_tries < MAX_OUTRANKING_PER_ROUND
            && self.order.started.len() < MAX_PLACED
            && let Some(head) = self.ranking.pop()
        {
            let key = (self.queue_name(head.job), head.job.spec.priority, head.tier);
            let failures = failures_by_rank.entry(key).or_insert(0);
            if *failures >= MAX_OUTRANKING_PER_PRIORITY {
                continue;
            }
            // A request that has failed already, or is over its queue's limit, costs nothing.
            let failed_before = self.failed_requests.len();
            if self.try_start(&head) {
                self.ranking.advance(&head);
                total_tries += 1;
            } else if self.failed_requests.len() > failed_before {
                *failures += 1;
                total_tries += 1;
            }
        }
    }

    fn rank_victims(&mut self) {
        if !self.has_ranked_victims {
            self.has_ranked_victims = true;
            self.victims.refresh(self.view, &mut self.ranking);
        }
    }

    fn wake_after(&mut self, delay_ms: u64) {
        let at_ms = self.view.now_ms + delay_ms;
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
        let mut shape = self.scratch.intern_shape(job);
        if let Some(models) = self.order.avoided_models.get(&job.id) {
            shape = self.scratch.avoiding(shape, models);
        }
        let key = self.scratch.prepare_search(self.view, job, shape);
        if self.failed_requests.contains(&key) || !self.is_within_limit(job) {
            return false;
        }
        let Some(mut plan) = self.find_plan(head, shape) else {
            self.scratch.mark_unplaceable(shape);
            self.failed_requests.insert(key);
            return false;
        };

        let is_resizable = self.is_resizable(job);
        if plan.evicted.is_empty() {
            if is_resizable && !self.is_starts_only {
                // The sizing phase decides how much of the free capacity the job gets.
                self.allocate(job, shape, &plan);
                return true;
            }
            let Some(chosen) = self.choose_placement(job, shape, plan) else {
                // The job keeps its position in the order, where the planner finds the same candidate placements.
                self.order.leading.push(if is_resizable {
                    start_at_min_size(job)
                } else {
                    ProposedBundle::start(job.id)
                });
                return true;
            };
            plan = chosen;
        }

        self.allocate(job, shape, &plan);
        self.order.take_gpus(&plan.placed.tasks);
        self.order.started.insert(job.id);
        let evicted = plan.evicted.iter().map(|victim| victim.id);
        self.order.touched.extend(evicted);
        let bundle = if !plan.evicted.is_empty() {
            let reason = self.preemption_reason(head, &plan.evicted);
            preemption_bundle(job.id, plan, reason)
        } else if is_resizable && self.view.state.pending.len() > 1 {
            // The minimum size leaves capacity for other jobs. A background pass may grow the job later.
            start_at_min_size(job)
        } else {
            ProposedBundle::start(job.id)
        };
        self.order.leading.push(bundle);
        true
    }

    /// Fits a job into the free capacity, or else by preemption.
    fn find_plan(&mut self, head: &GroupHead<'v>, shape: ShapeId) -> Option<PreemptionPlan<'v>> {
        let free = if self.scratch.is_unplaceable(shape) {
            None
        } else if self.is_resizable(head.job) {
            self.scratch.fit_smallest(shape)
        } else {
            self.scratch.fit_largest(shape)
        };
        free.or_else(|| self.plan_preemption(head, shape))
            .filter(|plan| !self.preemptions.is_futile(head.job, &plan.evicted))
    }

    /// Charges a start to the scratch capacity and to the job's queue.
    fn allocate(&mut self, job: &Job, shape: ShapeId, plan: &PreemptionPlan<'_>) {
        self.scratch.apply(shape, plan);
        let queue = self.queue_name(job);
        *self.used_milligpu.entry(queue).or_default() += duration::requested_milligpu(job);
    }

    /// The reason is empty for a preemption by priority alone.
    fn preemption_reason(&self, head: &GroupHead<'v>, evicted: &[&Job]) -> &'static str {
        let priority = head.job.spec.priority;
        if head.tier == RankTier::Replica {
            "a service needs the GPUs"
        } else if evicted.iter().all(|job| job.spec.priority != priority) {
            ""
        } else if self.view.state.is_overdue(head.job, self.view.now_ms) {
            "preempted for an overdue job"
        } else {
            "preempted for a job that is predicted to finish sooner"
        }
    }

    fn mark_blocked(&mut self, head: &GroupHead<'v>) {
        let job = head.job;
        let may_gain = self.has_movable_jobs
            || (self.order.avoided_models.contains_key(&job.id) && head.waited_s < RESERVE_AFTER_S)
            || job.kind().goes_before_equals()
            || self.view.state.sharing_mode(job) != GpuSharing::Off
            || self.victims.has_lower_priority(self.view, job);
        if may_gain {
            self.wake_after(RECHECK_MS);
        } else {
            self.wake_after(RIGID_RECHECK_MS);
        }
        self.order.blocked.insert(job.id);
        self.propose_blocked(head);
    }

    /// The planner may hold back the starts that took this job's capacity. The job and its group can then backfill.
    fn offer_for_backfill(&mut self, head: &GroupHead<'v>, backfill_ms: u64) {
        let taken_milligpu: u64 = self.used_milligpu.values().sum();
        let job_milligpu = duration::requested_milligpu(head.job);
        let fitting = taken_milligpu.checked_div(job_milligpu).unwrap_or(0) as usize;
        let room = MAX_PLACED.saturating_sub(self.order.trailing.len());
        let max_jobs = fitting.saturating_sub(1).min(room);
        for id in self.ranking.equal_jobs_behind(head).take(max_jobs) {
            self.order.runtimes.pending_ms.insert(id, backfill_ms);
            self.order.trailing.push(ProposedBundle::start(id));
        }
    }

    fn propose_blocked(&mut self, head: &GroupHead<'v>) {
        let start = ProposedBundle::start(head.job.id);
        let needs_reservation = match head.tier {
            RankTier::Overdue | RankTier::Starving | RankTier::Replica => true,
            _ => head.job.past.is_empty() && head.waited_s >= RESERVE_AFTER_S,
        };
        if needs_reservation {
            self.order.leading.push(start);
        } else if self.is_starts_only || !self.is_resizable(head.job) {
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
        let needed = duration::requested_milligpu(job);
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
        // The leader raises the priority of pods that complete a gang by one, which must not cause evictions.
        let priority = match &job.spec.pods {
            Some(pods) if pods.completes_gang => job.spec.priority.saturating_sub(1),
            _ => job.spec.priority,
        };
        let threshold = PreemptionThreshold {
            priority,
            max_urgency,
        };

        let ranked = std::mem::take(&mut self.victims);
        let candidates = ranked.ranked_below(self.view, job, threshold);
        let found = self.preempt_among(candidates, job, shape, threshold);
        self.victims = ranked;
        found
    }

    /// Tries the `candidates`, each a priority and a job, in growing batches.
    fn preempt_among(
        &mut self,
        mut candidates: impl Iterator<Item = (i32, JobId)>,
        job: &'v Job,
        shape: ShapeId,
        threshold: PreemptionThreshold,
    ) -> Option<PreemptionPlan<'v>> {
        let max_checks = (self.speed_checks + MAX_SPEED_CHECKS_PER_START).min(MAX_SPEED_CHECKS);
        let mut victims = Vec::new();
        for batch in VICTIM_BATCHES {
            let tried = victims.len();
            while victims.len() < batch
                && let Some((priority, id)) = candidates.next()
            {
                if priority == threshold.priority && !job.kind().goes_before_equals() {
                    if self.speed_checks >= max_checks {
                        break;
                    }
                    self.speed_checks += 1;
                }
                if let Some(victim) = self.eligible_victim(id, job, shape, threshold) {
                    victims.push(victim);
                }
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
        threshold: PreemptionThreshold,
    ) -> Option<&'v Job> {
        let view = self.view;
        let checked = self.checked_victims.entry(id).or_insert_with(|| {
            let other = view.state.job(id)?;
            let is_candidate = is_evictable(&view.state, other) && (self.may_change)(other);
            is_candidate.then(|| CheckedVictim {
                job: other,
                urgency: None,
                yields: victims::yields_to_urgency(view, other),
            })
        });
        let victim = checked.as_mut()?;
        let other = victim.job;

        let is_outranked = other.spec.priority < threshold.priority;
        let may_evict = if is_outranked {
            victim.yields || victims::yields_to_priority(view, other)
        } else if job.kind().goes_before_equals() {
            victim.yields || (!other.kind().goes_before_equals() && !would_lose_work(other, view))
        } else {
            victim.yields && can_afford_wait(view, other)
        };
        let is_eligible = may_evict
            && !self.order.touched.contains(&id)
            && self.scratch.holds_usable_node(shape, other)
            && self.preemptions.cause(other, job).is_some();
        if !is_eligible {
            return None;
        }
        if is_outranked || threshold.max_urgency.is_infinite() {
            return Some(other);
        }
        let urgency = victim
            .urgency
            .get_or_insert_with(|| self.ranking.urgency(other).total());
        (*urgency < threshold.max_urgency).then_some(other)
    }
}
