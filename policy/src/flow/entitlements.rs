//! Priorities, queue quotas and queue limits, which take precedence over utility.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::Job;
use berth_planner::policy::ClusterSnapshot;
use berth_types::{Epoch, MILLI, QueueQuota};

use super::choice::unpinned_capacity;
use crate::duration::STARVATION_AGE_MS;
use crate::fleet::{GpuFleet, ManagedJob, SharedGpuLimit};

/// True once a job has waited for `STARVATION_AGE_MS`, and until it has run for as long. Otherwise the shorter jobs
/// that starved it would stop it again in the next round.
fn is_starving(job: &Job, now_ms: u64) -> bool {
    let past = job.past.iter().map(|past| (past.started_ms, past.ended_ms));
    let current = job
        .attempt
        .iter()
        .map(|attempt| (attempt.started_ms, now_ms));
    // Only recent attempts are recorded, so the time before them does not count as waiting.
    let has_dropped_attempts = job.past.first().is_some_and(|past| past.epoch > Epoch(1));
    let mut waiting_since_ms = if has_dropped_attempts {
        job.past[0].started_ms
    } else {
        job.submitted_ms
    };
    let mut owed_runtime_ms = 0;
    for (started_ms, ended_ms) in past.chain(current) {
        if started_ms.saturating_sub(waiting_since_ms) >= STARVATION_AGE_MS {
            owed_runtime_ms = STARVATION_AGE_MS;
        }
        owed_runtime_ms = owed_runtime_ms.saturating_sub(ended_ms.saturating_sub(started_ms));
        waiting_since_ms = ended_ms;
    }
    owed_runtime_ms > 0 || now_ms.saturating_sub(waiting_since_ms) >= STARVATION_AGE_MS
}

/// A queue's quota and its unpinned jobs.
struct QueueJobs {
    quota: QueueQuota,
    /// GPUs allocated to the queue's jobs that are not in `jobs`.
    fixed_milligpu: u64,
    /// Job indices: by descending priority, then running before pending, then by arrival.
    jobs: Vec<usize>,
}

fn milligpu(gpus: u32) -> u64 {
    u64::from(gpus) * u64::from(MILLI)
}

fn whole_gpus(milligpu: u64) -> u32 {
    u32::try_from(milligpu / u64::from(MILLI)).unwrap_or(u32::MAX)
}

fn jobs_by_queue(fleet: &GpuFleet<'_>, view: &ClusterSnapshot) -> Vec<QueueJobs> {
    if view.state.queues.is_empty() {
        return Vec::new();
    }
    let mut queues: BTreeMap<&Arc<str>, QueueJobs> = BTreeMap::new();
    for (index, job) in fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned) {
        let Some(name) = view.state.queue_of(&job.job.spec) else {
            continue;
        };
        let Some(record) = view.state.queues.get(name) else {
            continue;
        };
        let queue = queues.entry(name).or_insert_with(|| QueueJobs {
            quota: record.quota,
            fixed_milligpu: record.allocated_milligpu(),
            jobs: Vec::new(),
        });
        let allocated = milligpu(job.held_gpus().len() as u32);
        queue.fixed_milligpu = queue.fixed_milligpu.saturating_sub(allocated);
        queue.jobs.push(index);
    }
    let order = |index: &usize| {
        let job = &fleet.jobs[*index];
        let priority = Reverse(job.job.spec.priority);
        (priority, job.allocation.is_none(), *index)
    };
    let mut queues: Vec<QueueJobs> = queues.into_values().collect();
    for queue in &mut queues {
        queue.jobs.sort_by_key(order);
    }
    queues
}

/// The GPUs to which a job is entitled, whatever its utility.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct JobEntitlement {
    /// True if the job's minimum size fits in its queue's remaining quota.
    pub(super) is_within_quota: bool,
    /// GPUs that the job holds beyond its minimum size and within the quota.
    pub(super) extra_quota_gpus: u32,
    /// [Effective GPUs](ManagedJob::effective_gpus) of the job's minimum size if it is served first, otherwise 0.
    pub(super) guaranteed_gpus: u32,
}

/// Returns each job's entitlement. Jobs rank by being within quota, then by priority, then by starvation. In that
/// order, each is guaranteed its minimum size while capacity lasts.
pub(super) fn entitlements(fleet: &GpuFleet<'_>, view: &ClusterSnapshot) -> Vec<JobEntitlement> {
    let mut entitlements = vec![JobEntitlement::default(); fleet.jobs.len()];
    for queue in jobs_by_queue(fleet, view) {
        distribute_quota(fleet, &queue, &mut entitlements);
    }

    let unpinned = || fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned);
    let lowest_priority = unpinned().map(|(_, job)| job.job.spec.priority).min();
    let mut ranked = Vec::new();
    for (index, job) in unpinned() {
        let is_within_quota = entitlements[index].is_within_quota;
        let priority = job.job.spec.priority;
        let starving = is_starving(job.job, view.now_ms);
        let outranks_others = lowest_priority.is_some_and(|lowest| priority > lowest);
        // A job with none of these claims competes on utility alone.
        if is_within_quota || outranks_others || starving {
            let rank = (is_within_quota, priority, starving);
            ranked.push((Reverse(rank), job.allocation.is_none(), index));
        }
    }
    ranked.sort_unstable();

    let mut free_gpus = unpinned_capacity(fleet);
    let mut headroom: Vec<u32> = fleet.limits.iter().map(|limit| limit.gpus).collect();
    let mut limit_of = vec![None; fleet.jobs.len()];
    for (limit_index, limit) in fleet.limits.iter().enumerate() {
        for &job in &limit.jobs {
            limit_of[job] = Some(limit_index);
        }
    }
    for (.., index) in ranked {
        let job = &fleet.jobs[index];
        if let Some(limit) = limit_of[index]
            && headroom[limit] < job.min_gpus()
        {
            continue;
        }
        if let Some((kind, taken)) = best_kind(fleet, job, &free_gpus) {
            free_gpus[kind] -= taken;
            // A job on avoided GPUs may take no capacity, but 0 would mean no guarantee.
            entitlements[index].guaranteed_gpus = taken.max(1);
            if let Some(limit) = limit_of[index] {
                headroom[limit] -= job.min_gpus();
            }
        }
    }
    entitlements
}

/// Returns a kind on which a job's minimum size fits, and the GPUs that it takes there. Prefers the job's current
/// kind, then the kind with the most free GPUs.
fn best_kind(
    fleet: &GpuFleet<'_>,
    job: &ManagedJob<'_>,
    free_gpus: &[u32],
) -> Option<(usize, u32)> {
    let current_kind = job.kind_and_gpus().map(|(kind, _)| kind);
    let fitting = fleet.kinds.iter().enumerate().filter_map(|(index, kind)| {
        let is_usable =
            fleet.suits(job, index) && (job.worker_fits(kind) || job.allocation.is_some());
        if !is_usable {
            return None;
        }
        let mut taken = job.effective_gpus(kind, job.min_gpus());
        if current_kind == Some(index) {
            // Avoided GPUs are not available to other jobs anyway.
            taken = taken.saturating_sub(job.avoided_gpus);
        }
        (taken <= free_gpus[index]).then_some((index, taken))
    });
    fitting.max_by_key(|&(kind, _)| (current_kind == Some(kind), free_gpus[kind], Reverse(kind)))
}

/// Distributes a quota to the minimum sizes first, then to the GPUs that jobs hold beyond them.
fn distribute_quota(fleet: &GpuFleet<'_>, queue: &QueueJobs, entitlements: &mut [JobEntitlement]) {
    let quota_milligpu = queue.quota.quota_milligpu;
    let mut remaining = whole_gpus(quota_milligpu.saturating_sub(queue.fixed_milligpu));
    for &index in &queue.jobs {
        let job = &fleet.jobs[index];
        let min_gpus = job.min_gpus();
        let mut kinds = fleet.kinds.iter().enumerate();
        let is_possible =
            kinds.any(|(kind_index, kind)| fleet.suits(job, kind_index) && kind.gpus() >= min_gpus);
        if is_possible && min_gpus <= remaining {
            remaining -= min_gpus;
            entitlements[index].is_within_quota = true;
        }
    }
    for &index in &queue.jobs {
        if entitlements[index].is_within_quota {
            let job = &fleet.jobs[index];
            let allocated = job.held_gpus().len() as u32;
            let extra = allocated.saturating_sub(job.min_gpus()).min(remaining);
            entitlements[index].extra_quota_gpus = extra;
            remaining -= extra;
        }
    }
}

/// Returns the GPU limit for each queue's unpinned jobs. It is never below their current allocation.
pub(super) fn queue_limits(fleet: &GpuFleet<'_>, view: &ClusterSnapshot) -> Vec<SharedGpuLimit> {
    let limit = |queue: QueueJobs| {
        let held_milligpu = |&job: &usize| milligpu(fleet.jobs[job].held_gpus().len() as u32);
        let allocated: u64 = queue.jobs.iter().map(held_milligpu).sum();
        let limit_milligpu = queue.quota.limit_milligpu;
        let remaining = limit_milligpu.saturating_sub(queue.fixed_milligpu);
        SharedGpuLimit {
            gpus: whole_gpus(remaining.max(allocated)),
            jobs: queue.jobs,
        }
    };
    jobs_by_queue(fleet, view).into_iter().map(limit).collect()
}
