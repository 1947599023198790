//! Preemption by rank: runs the most important unfinished jobs for which the cluster has enough GPUs.
//!
//! Jobs are admitted in order against the cluster's total GPU count, skipping any that needs more than is left. An
//! admitted pending job may evict running jobs that were not admitted: the least important first, and only as many as
//! needed. Each bundle is verified on scratch capacity, and again by the planner, so no job is evicted for a start that
//! does not fit. The published policies' simulators instead evict by count and then try to place.
//!
//! The remaining capacity goes to any job that fits, in order. The policy is thus work-conserving, even for GPU models
//! that the admitted jobs cannot use.

use std::collections::BTreeMap;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, PolicyAction, PriorityPreemption, Proposal, ProposedBundle,
};
use berth_planner::{Job, PreemptionRules};
use berth_types::{JobId, MILLI};

use crate::duration;
use crate::scratch_capacity::{PreemptionPlan, PreemptorKey, ScratchCapacity};

/// Limit on starts with explicit placements per round, equal to the starts in one plan.
pub(crate) const MAX_PLACED: usize = 512;

/// Proposes running the first jobs of `ranked`, which lists all pending and placed jobs, the most important first. Each
/// eviction carries `reason`.
pub fn by_rank(view: &ClusterSnapshot, ranked: &[JobId], reason: &str) -> Proposal {
    let jobs = ranked.iter().filter_map(|id| view.state.jobs.get(id));
    let jobs: Vec<&Job> = jobs.map(|job| &**job).collect();
    let admitted = admit(view, &jobs);
    let mut round = RankPreemptionRound {
        view,
        scratch: ScratchCapacity::from_view(view),
        preemptions: PreemptionRules::new(view),
        failed: BTreeMap::new(),
        victims: jobs
            .iter()
            .zip(&admitted)
            .rev()
            .filter(|(job, admitted)| !**admitted && berth_planner::is_evictable(&view.state, job))
            .filter(|(job, _)| job.kind().yields_for_speed())
            .map(|(job, _)| *job)
            .collect(),
    };

    let is_waiting = |job: &Job| job.is_pending() && !view.state.nominations.contains_key(&job.id);
    let mut bundles = Vec::new();
    let mut rest = Vec::new();
    for (job, &is_admitted) in jobs.iter().zip(&admitted) {
        if !is_waiting(job) {
            continue;
        }
        let may_start =
            is_admitted && job.not_before_ms <= view.now_ms && bundles.len() < MAX_PLACED;
        if may_start && let Some(bundle) = round.try_start(job, reason) {
            bundles.push(bundle);
        } else {
            rest.push(ProposedBundle::start(job.id));
        }
    }
    bundles.extend(rest);
    Proposal {
        bundles,
        backfill: BackfillMode::Greedy,
        priority_preemption: PriorityPreemption::Always,
        ..Proposal::default()
    }
}

/// Returns, for each job in order, whether the schedulable nodes still have enough GPUs for it.
fn admit(view: &ClusterSnapshot, jobs: &[&Job]) -> Vec<bool> {
    let nodes = view.state.nodes.values();
    let nodes = nodes.filter(|node| node.is_schedulable());
    let mut free: u64 = nodes
        .map(|node| node.spec.gpus.len() as u64 * u64::from(MILLI))
        .sum();
    let mut admitted = Vec::with_capacity(jobs.len());
    for job in jobs {
        let needed = match job.attempt {
            Some(_) => duration::allocated_milligpu(job),
            None => duration::requested_milligpu(job),
        };
        let fits = needed <= free;
        if fits {
            free -= needed;
        }
        admitted.push(fits);
    }
    admitted
}

struct RankPreemptionRound<'v> {
    view: &'v ClusterSnapshot,
    scratch: ScratchCapacity<'v>,
    preemptions: PreemptionRules<'v>,
    /// Requests that did not fit, with the number of victims available at the time.
    failed: BTreeMap<PreemptorKey<'v>, usize>,
    /// The evictable jobs, the least important first.
    victims: Vec<&'v Job>,
}

impl<'v> RankPreemptionRound<'v> {
    /// Returns a start with the evictions that it needs, or `None` if the job cannot fit.
    fn try_start(&mut self, job: &'v Job, reason: &str) -> Option<ProposedBundle> {
        let shape = self.scratch.intern_shape(job);
        let key = self.scratch.prepare_search(self.view, job, shape);
        // An equal request has failed, and no eviction has freed anything since.
        if self.failed.get(&key) == Some(&self.victims.len()) {
            return None;
        }
        let found = self.scratch.fit_largest(shape).or_else(|| {
            let mut allowed = self.victims.clone();
            allowed.retain(|victim| self.preemptions.cause(victim, job).is_some());
            self.scratch.plan_preemption(shape, &allowed)
        });
        let found = found.filter(|plan| !self.preemptions.is_futile(job, &plan.evicted));
        let Some(plan) = found else {
            self.failed.insert(key, self.victims.len());
            return None;
        };
        self.scratch.apply(shape, &plan);
        self.victims.retain(|victim| !plan.evicts(victim));
        Some(preemption_bundle(job.id, plan, reason))
    }
}

/// Turns `plan` into stops for its victims, followed by the start of `job`.
pub(crate) fn preemption_bundle(
    job: JobId,
    plan: PreemptionPlan<'_>,
    reason: &str,
) -> ProposedBundle {
    let PreemptionPlan { evicted, placed } = plan;
    let stops = evicted.iter().map(|victim| PolicyAction::Stop(victim.id));
    let start = PolicyAction::Start {
        job,
        workers: Some(placed.sizes),
        slots: Some(placed.tasks),
    };
    ProposedBundle {
        actions: stops.chain([start]).collect(),
        score: 0.0,
        reason: if evicted.is_empty() {
            String::new()
        } else {
            reason.to_owned()
        },
    }
}

/// Proposes starting `job` with its minimum worker counts, and leaves the placement to the planner.
pub(crate) fn start_at_min_size(job: &Job) -> ProposedBundle {
    let groups = job.spec.groups.iter();
    ProposedBundle {
        actions: vec![PolicyAction::Start {
            job: job.id,
            workers: Some(groups.map(|group| group.min_workers).collect()),
            slots: None,
        }],
        score: 0.0,
        reason: String::new(),
    }
}
