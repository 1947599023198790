//! Estimates the cost of evictions, for choosing the cheapest victims.

use berth_state::{Job, JobKind};
use berth_types::MILLI;

use crate::policy::ClusterSnapshot;

/// Assumed pause for a job's first in-place resize.
const DEFAULT_PAUSE_MS: u64 = 1_000;
/// The largest amount of work since the last checkpoint that is acceptable to lose.
const MAX_LOST_WORK_MS: u64 = 600_000;

/// Returns the GPU-milliseconds that evicting a job wastes: its work since the last checkpoint plus its restart. Both
/// come from the [ledger](berth_state::ledger). Without a ledger account, the whole attempt counts as lost.
pub fn lost_gpu_ms(victim: &Job, view: &ClusterSnapshot) -> u64 {
    let Some(attempt) = &victim.attempt else {
        return 0;
    };
    let milligpu = attempt.allocated_milligpu();
    let runtime_ms = view.now_ms.saturating_sub(attempt.started_ms);
    let unsaved = match view.state.accounts.get(&victim.id) {
        Some(account) => account.unsaved(view.now_ms),
        None => runtime_ms.saturating_mul(milligpu),
    };
    let restart = restart_cost_ms(victim, view).saturating_mul(milligpu);
    unsaved.saturating_add(restart) / u64::from(MILLI)
}

/// Returns the start-up time of a job's next attempt, or 0 if unknown.
pub fn restart_cost_ms(job: &Job, view: &ClusterSnapshot) -> u64 {
    let account = view.state.accounts.get(&job.id);
    let measured_ms = account.map_or(0, |account| account.startup_ms());
    let estimate = view.estimates.get(&job.id);
    measured_ms.max(estimate.map_or(0, |estimate| estimate.restart_ms))
}

/// Returns how long a resize interrupts a job.
pub fn resize_cost_ms(job: &Job, view: &ClusterSnapshot) -> u64 {
    let last_resize = view
        .estimates
        .get(&job.id)
        .and_then(|estimate| estimate.last_resize);
    match (job.generation(), last_resize) {
        // A job with a generation regroups in place, so it only pauses.
        (Some(generation), _) => generation.pause_ms.unwrap_or(DEFAULT_PAUSE_MS),
        (None, Some(change)) => change.cost_ms,
        (None, None) => restart_cost_ms(job, view),
    }
}

pub(crate) fn has_much_unsaved_work(job: &Job, view: &ClusterSnapshot) -> bool {
    let (Some(account), Some(attempt)) = (view.state.accounts.get(&job.id), &job.attempt) else {
        return false;
    };
    // The ledger counts milli-GPU-milliseconds, so dividing by the allocation gives elapsed time.
    account.unsaved(view.now_ms) / attempt.allocated_milligpu().max(1) > MAX_LOST_WORK_MS
}

/// True if stopping a job now would lose too much work. A job that has checkpointed before is assumed to do so on
/// request, until it misses one.
pub fn would_lose_work(job: &Job, view: &ClusterSnapshot) -> bool {
    if job.attempt.is_none() || !view.state.accounts.contains_key(&job.id) {
        return false;
    }
    let known_to_checkpoint = view
        .estimates
        .get(&job.id)
        .is_some_and(|estimate| estimate.checkpoints_on_stop);
    let saves_its_work = if job.ignores_checkpoint_requests() {
        job.has_fresh_checkpoint(view.now_ms)
    } else {
        known_to_checkpoint
            || job.generation().is_some()
            || (!job.checkpoints.is_empty() && job.spec.grace_ms > 0)
    };
    let has_much_to_lose = || match job.kind() {
        JobKind::Command | JobKind::CommandArray | JobKind::Pods => {
            has_much_unsaved_work(job, view)
        }
        // Slurm never stops a job of its own accord, so scripts are not written to run twice.
        JobKind::Script | JobKind::ScriptArray | JobKind::Allocation => true,
        JobKind::Service | JobKind::Replica => false,
    };
    job.spec.runs_once() || job.resumes_badly() || (!saves_its_work && has_much_to_lose())
}
