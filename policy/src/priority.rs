//! Preemption by priority: a job that does not fit evicts the lower-priority jobs that lose the least work.
//!
//! Jobs are taken in queue order, and start on free capacity if they can. Otherwise, several victim sets are tried on
//! scratch capacity, and the one with the [lowest cost](crate::price) is proposed together with the start. The planner
//! verifies it again. If no set frees enough, nothing is evicted and the job waits. Jobs of equal priority never evict
//! each other.
//!
//! Eviction is deferred until the job's own wait, in GPU time and multiplied by the priority difference, equals the
//! victims' loss. Meanwhile, the victims may finish or checkpoint. This is the ski-rental rule (Karlin et al.,
//! "Competitive snoopy caching", Algorithmica 3, 1988). After `patience`, the job evicts regardless.
//!
//! `victims=lowest` chooses by priority alone, as Slurm's `preempt/partition_prio` and Kubernetes do: the lowest first,
//! and the youngest among equals.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, PriorityPreemption, Proposal, ProposedBundle, RemainingJobs,
};
use berth_planner::{Job, PreemptionCause, PreemptionRules};
use berth_types::{MILLI, NodeId};

use crate::duration;
use crate::preempt::{MAX_PLACED, preemption_bundle};
use crate::price;
use crate::scratch_capacity::{PreemptionPlan, PreemptorKey, ScratchCapacity};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VictimSelection {
    /// The jobs that lose the least GPU time.
    #[default]
    Cheapest,
    /// The jobs with the lowest priority, youngest first.
    LowestPriority,
}

/// A running job that may be evicted.
#[derive(Clone, Copy)]
struct PricedVictim<'v> {
    job: &'v Job,
    lost_gpu_ms: u64,
    /// The total loss of all victims on a node, maximised over this job's nodes.
    node_gpu_ms: u64,
}

/// Victims with smaller keys are evicted first.
type VictimSortKey = fn(&PricedVictim<'_>) -> (u64, u64);

/// Loss and loss per GPU are both tried, since many small victims may cost more or less than one large one. `by_node`
/// serves jobs that need whole nodes. `by_priority_alone` ensures that the result never costs more than with
/// `victims=lowest`.
const CHEAPEST_ORDERS: [VictimSortKey; 4] = [by_loss, by_loss_per_gpu, by_node, by_priority_alone];
const LOWEST_ORDERS: [VictimSortKey; 1] = [by_priority_alone];

fn by_loss(victim: &PricedVictim<'_>) -> (u64, u64) {
    (victim.lost_gpu_ms, victim.job.id.0)
}

fn by_loss_per_gpu(victim: &PricedVictim<'_>) -> (u64, u64) {
    let attempt = victim.job.attempt.as_ref();
    let milligpu = attempt.map_or(0, |attempt| attempt.allocated_milligpu());
    let loss_per_gpu = victim.lost_gpu_ms.saturating_mul(u64::from(MILLI)) / milligpu.max(1);
    (loss_per_gpu, victim.job.id.0)
}

fn by_node(victim: &PricedVictim<'_>) -> (u64, u64) {
    (victim.node_gpu_ms, victim.lost_gpu_ms)
}

fn by_priority_alone(victim: &PricedVictim<'_>) -> (u64, u64) {
    // Shift the priority into the unsigned range, keeping its order.
    let priority = victim.job.spec.priority.abs_diff(i32::MIN);
    let started_ms = victim.job.attempt.as_ref().map_or(0, |a| a.started_ms);
    (u64::from(priority), u64::MAX - started_ms)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PreemptionOptions {
    pub victims: VictimSelection,
    /// Longest time that a job waits for its victims to become cheaper to evict.
    pub patience_ms: u64,
}

/// Interval at which a deferred eviction is reconsidered.
const RECHECK_MS: u64 = 30_000;

/// Proposes jobs in queue order, with evictions where a higher-priority job does not fit.
pub fn propose(
    view: &ClusterSnapshot,
    preemption: PreemptionOptions,
    backfill: BackfillMode,
) -> Proposal {
    let state = &view.state;
    let running = state.active.iter().filter_map(|id| state.jobs.get(id));
    let running = running.filter(|job| berth_planner::is_evictable(state, job));
    let mut round = PriorityRound {
        view,
        scratch: ScratchCapacity::from_view(view),
        preemptions: PreemptionRules::new(view),
        victims: running
            .map(|job| PricedVictim {
                job,
                lost_gpu_ms: price::lost_gpu_ms(job, view),
                node_gpu_ms: 0,
            })
            .collect(),
        patience_ms: preemption.patience_ms,
        has_deferred: false,
        orders: match preemption.victims {
            VictimSelection::Cheapest => &CHEAPEST_ORDERS,
            VictimSelection::LowestPriority => &LOWEST_ORDERS,
        },
        failed: BTreeMap::new(),
    };

    let lowest = round
        .victims
        .iter()
        .map(|victim| victim.job.spec.priority)
        .min();
    let outranks = |priority: i32| lowest.is_some_and(|lowest| priority > lowest);
    let preemptors = state
        .pending
        .iter()
        .take_while(|key| outranks(key.priority.0))
        .filter_map(|key| state.jobs.get(&key.job))
        .filter(|job| job.not_before_ms <= view.now_ms && !state.nominations.contains_key(&job.id));
    let mut bundles = Vec::new();
    let mut through_last_eviction = 0;
    for job in preemptors.take(MAX_PLACED) {
        let (bundle, evicts) = round.propose_start(job);
        bundles.push(bundle);
        if evicts {
            through_last_eviction = bundles.len();
        }
    }
    // Jobs after the last eviction need no bundle, since the planner takes them in queue order.
    bundles.truncate(through_last_eviction);
    Proposal {
        bundles,
        remaining: RemainingJobs::InQueueOrder,
        priority_preemption: PriorityPreemption::Always,
        backfill,
        wake_ms: round.has_deferred.then_some(view.now_ms + RECHECK_MS),
        ..Proposal::default()
    }
}

struct PriorityRound<'v> {
    view: &'v ClusterSnapshot,
    scratch: ScratchCapacity<'v>,
    preemptions: PreemptionRules<'v>,
    victims: Vec<PricedVictim<'v>>,
    patience_ms: u64,
    /// True if an eviction was deferred because it does not pay off yet.
    has_deferred: bool,
    orders: &'static [VictimSortKey],
    /// Requests that did not fit, with their priority and the number of victims available at the time.
    failed: BTreeMap<PreemptorKey<'v>, (i32, usize)>,
}

impl<'v> PriorityRound<'v> {
    /// Returns the job's bundle, and whether it evicts.
    fn propose_start(&mut self, job: &'v Job) -> (ProposedBundle, bool) {
        let shape = self.scratch.intern_shape(job);
        let key = self.scratch.prepare_search(self.view, job, shape);
        // An equal request with at least this priority has failed, and no eviction has freed anything since.
        if let Some(&(priority, victim_count)) = self.failed.get(&key)
            && job.spec.priority <= priority
            && self.victims.len() == victim_count
        {
            return (ProposedBundle::start(job.id), false);
        }
        let found = self
            .scratch
            .fit_largest(shape)
            .or_else(|| self.cheapest_plan(job));
        let found = found.filter(|plan| !self.preemptions.is_futile(job, &plan.evicted));
        let Some(plan) = found else {
            self.failed
                .insert(key, (job.spec.priority, self.victims.len()));
            return (ProposedBundle::start(job.id), false);
        };
        if !self.is_worth_evicting(job, &plan) {
            self.has_deferred = true;
            return (ProposedBundle::start(job.id), false);
        }
        self.scratch.apply(shape, &plan);
        self.victims.retain(|victim| !plan.evicts(victim.job));
        let evicts = !plan.evicted.is_empty();
        (preemption_bundle(job.id, plan, ""), evicts)
    }

    /// True if `job` has waited long enough to justify the evictions in `plan`.
    fn is_worth_evicting(&self, job: &Job, plan: &PreemptionPlan<'_>) -> bool {
        let since_ms = job
            .past
            .last()
            .map_or(job.submitted_ms, |past| past.ended_ms);
        let waited_ms = self.view.now_ms.saturating_sub(since_ms);
        if plan.evicted.is_empty() || waited_ms >= self.patience_ms {
            return true;
        }
        let mut lost_gpu_ms = 0_u64;
        let mut highest = i32::MIN;
        for victim in self.victims.iter().filter(|victim| plan.evicts(victim.job)) {
            lost_gpu_ms = lost_gpu_ms.saturating_add(victim.lost_gpu_ms);
            highest = highest.max(victim.job.spec.priority);
        }
        let priority_gap = u64::from(job.spec.priority.abs_diff(highest));
        let waited_gpu_ms =
            waited_ms.saturating_mul(duration::requested_milligpu(job)) / u64::from(MILLI);
        waited_gpu_ms.saturating_mul(priority_gap) >= lost_gpu_ms
    }

    /// Finds the cheapest evictions for `job`, using the lowest priority levels that suffice: a higher-priority victim
    /// would evict others in turn.
    fn cheapest_plan(&mut self, job: &'v Job) -> Option<PreemptionPlan<'v>> {
        let is_outranked = |victim: &&PricedVictim<'v>| {
            victim.job.spec.priority < job.spec.priority
                && self.preemptions.cause(victim.job, job) == Some(PreemptionCause::Priority)
        };
        let mut victims: Vec<PricedVictim<'v>> =
            self.victims.iter().filter(is_outranked).copied().collect();
        // Within a priority, pods under a Kubernetes disruption budget are evicted last.
        let level = |victim: &PricedVictim<'_>| {
            let spec = &victim.job.spec;
            (spec.priority, spec.has_disruption_budget())
        };
        victims.sort_by_key(level);
        let levels = victims.chunk_by(|a, b| level(a) == level(b));
        let level_sizes: Vec<usize> = levels.map(|level| level.len()).collect();
        let mut end = 0;
        for size in level_sizes {
            end += size;
            if let Some(plan) = self.cheapest_among(job, &mut victims[..end]) {
                return Some(plan);
            }
        }
        None
    }

    /// Tries `victims` in each order, and returns the plan that loses the least work.
    fn cheapest_among(
        &mut self,
        job: &'v Job,
        victims: &mut [PricedVictim<'v>],
    ) -> Option<PreemptionPlan<'v>> {
        let shape = self.scratch.intern_shape(job);
        sum_by_node(victims);
        let mut best: Option<(u64, PreemptionPlan<'v>)> = None;
        for order in self.orders {
            victims.sort_by_key(|victim| (victim.job.spec.has_disruption_budget(), order(victim)));
            let jobs: Vec<&Job> = victims.iter().map(|victim| victim.job).collect();
            let Some(plan) = self.scratch.plan_preemption(shape, &jobs) else {
                // The other orders have the same victims to choose from.
                break;
            };
            let find_victim = |job: &&Job| victims.iter().find(|v| v.job.id == job.id);
            let evicted = plan.evicted.iter().filter_map(find_victim);
            let cost: u64 = evicted.map(|victim| victim.lost_gpu_ms).sum();
            if best.as_ref().is_none_or(|(best_cost, _)| cost < *best_cost) {
                best = Some((cost, plan));
            }
        }
        best.map(|(_, plan)| plan)
    }
}

/// Sets each victim's `node_gpu_ms`.
fn sum_by_node(victims: &mut [PricedVictim<'_>]) {
    let nodes = |job: &Job| -> BTreeSet<NodeId> {
        let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
        tasks.map(|task| task.placement.node).collect()
    };
    let mut sums: BTreeMap<NodeId, u64> = BTreeMap::new();
    for victim in victims.iter() {
        for node in nodes(victim.job) {
            let sum = sums.entry(node).or_default();
            *sum = sum.saturating_add(victim.lost_gpu_ms);
        }
    }
    for victim in victims {
        let sums = nodes(victim.job).into_iter().map(|node| sums[&node]);
        victim.node_gpu_ms = sums.max().unwrap_or(0);
    }
}
