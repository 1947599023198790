//! Steps that several baselines share in building a proposal: listing, ranking and sizing jobs.

use std::cmp::Reverse;

use berth_planner::Job;
use berth_planner::estimate::WorkerConfiguration;
use berth_planner::policy::{BackfillMode, ClusterSnapshot, Proposal, ProposedBundle};
use berth_policy::fleet::{DecisionTimer, GpuKind, ManagedJob};
use berth_types::JobId;

/// Returns the pending jobs in queue order.
pub(crate) fn pending_jobs(view: &ClusterSnapshot) -> impl Iterator<Item = &Job> {
    let keys = view.state.pending.iter();
    keys.filter_map(|key| view.state.job(key.job))
        .map(|job| &**job)
}

/// Returns the pending jobs, then the running ones.
pub(crate) fn unfinished_jobs(view: &ClusterSnapshot) -> impl Iterator<Item = &Job> {
    pending_jobs(view).chain(view.state.active_jobs().map(|job| &**job))
}

/// Sorts jobs by descending priority, then by `key`, then by arrival. Calls `key` once per job, in the given order.
pub(crate) fn rank_jobs<'a, K: Ord>(
    jobs: impl Iterator<Item = &'a Job>,
    mut key: impl FnMut(&Job) -> K,
) -> Vec<JobId> {
    let mut ranks: Vec<_> = jobs
        .map(|job| (Reverse(job.spec.priority), key(job), job.id))
        .collect();
    ranks.sort_unstable();
    ranks.into_iter().map(|(.., job)| job).collect()
}

/// Proposes to start the jobs in this order.
pub(crate) fn start_in_order(jobs: Vec<JobId>, backfill: BackfillMode) -> Proposal {
    Proposal {
        bundles: jobs.into_iter().map(ProposedBundle::start).collect(),
        backfill,
        ..Proposal::default()
    }
}

/// Returns the empty proposal of a policy that sizes jobs at the intervals of `timer`.
pub(crate) fn sizing_proposal(timer: &DecisionTimer) -> Proposal {
    Proposal {
        backfill: BackfillMode::Greedy,
        sizes_jobs: true,
        wake_ms: timer.wake_ms(),
        ..Proposal::default()
    }
}

pub(crate) fn min_gpus(job: &ManagedJob<'_>) -> u32 {
    let (min, _) = job.gpu_range;
    min
}

/// Describes `gpus` one-GPU workers on as few nodes of `kind` as possible.
pub(crate) fn configuration(kind: &GpuKind, gpus: u32) -> WorkerConfiguration<'_> {
    WorkerConfiguration {
        gpu_model: &kind.gpu_model,
        nodes: kind.nodes_spanned(gpus),
        workers: gpus,
    }
}
