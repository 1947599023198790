//! Infers from a job's past attempts on which GPU models and nodes it can run.

use berth_planner::{GpuSupply, Job, State};
use berth_types::{AttemptEnd, PastAttempt};

use crate::learned::gpu_info;

const GIB: u64 = 1 << 30;
/// An attempt that fails so soon may not have found a kernel for its GPU.
const EARLY_EXIT_MS: u64 = 60_000;

/// Evidence about a job on one GPU model, given as an index into the supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModelCompatibility {
    /// The job wrote its newest checkpoint on this model, and has just failed on another.
    WorksOn(usize),
    /// The job's last two attempts failed immediately on this model.
    FailsOn(usize),
}

impl ModelCompatibility {
    /// Returns `None` unless the job is pending after a failure that points to a model.
    pub(super) fn infer(state: &State, job: &Job, supply: &[GpuSupply]) -> Option<Self> {
        let has_failed = |past: &PastAttempt| {
            matches!(
                past.end,
                AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. }
            )
        };
        let last = job.past.last()?;
        if !job.is_pending() || !has_failed(last) {
            return None;
        }

        let model_of = |past: &PastAttempt| {
            let &(node, index) = past.gpus.first()?;
            let gpu = gpu_info(state, node, index)?;
            supply.iter().position(|entry| {
                entry.gpus > 0
                    && entry.model.name.eq_ignore_ascii_case(&gpu.model)
                    && entry.model.mem_bytes / GIB == gpu.mem_bytes / GIB
            })
        };
        let failed_on = model_of(last)?;
        if let Some(newest) = job.checkpoints.first() {
            let saved_on = model_of(job.past.iter().find(|past| past.epoch == newest.epoch)?)?;
            return (saved_on != failed_on).then_some(Self::WorksOn(saved_on));
        }

        let failed_early = |past: &PastAttempt| {
            has_failed(past)
                && past.ended_ms < past.started_ms + EARLY_EXIT_MS
                && model_of(past) == Some(failed_on)
        };
        let [previous, _] = job.past.last_chunk::<2>()?;
        (failed_early(previous) && failed_early(last)).then_some(Self::FailsOn(failed_on))
    }
}

/// True if an attempt has ended other than by eviction. The job may then not work on a faster model.
pub(super) fn has_failed(job: &Job) -> bool {
    job.past
        .iter()
        .any(|past| !matches!(past.end, AttemptEnd::Evicted { .. }))
}

/// True if another node can be relied on to find a running job's checkpoints. A directory that the user names may turn
/// out to be local, so it must have served another node before.
pub(super) fn can_change_nodes(job: &Job) -> bool {
    let checkpoint = &job.spec.checkpoint;
    if !checkpoint.has_shared_dir() || checkpoint.copies.is_some_and(|copies| copies > 0) {
        return true;
    }

    let current = job
        .attempt
        .as_ref()
        .and_then(|attempt| Some((attempt.tasks.first()?.placement.node, attempt.resumed_step)));
    // An attempt that ended immediately may not have read its checkpoint.
    let past = job
        .past
        .iter()
        .filter(|past| past.ended_ms >= past.started_ms + EARLY_EXIT_MS)
        .filter_map(|past| Some((*past.nodes.first()?, past.resumed_step)));
    let attempts: Vec<_> = past.chain(current).collect();
    // Resuming from a later step on another node shows that this node could read what the previous one wrote.
    attempts.windows(2).any(|pair| {
        let (old_node, old_step) = pair[0];
        let (new_node, new_step) = pair[1];
        let has_advanced = new_step.is_some_and(|new| old_step.is_none_or(|old| new > old));
        new_node != old_node && has_advanced
    })
}
