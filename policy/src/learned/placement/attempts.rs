//! What a job's own attempts say about where it works.

use berth_planner::{Job, State, Supply};
use berth_types::{AttemptEnd, PastAttempt};

/// An attempt that fails so soon may not have found a kernel for its GPU.
const AT_ONCE_MS: u64 = 60_000;

/// With an index into the supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lesson {
    /// It wrote its newest checkpoint on this model, and has just failed on another.
    WorksOn(usize),
    /// Its last two attempts failed at once on this model.
    FailsOn(usize),
}

impl Lesson {
    pub(super) fn of(state: &State, job: &Job, supply: &[Supply]) -> Option<Self> {
        let has_failed = |past: &PastAttempt| {
            matches!(
                past.end,
                AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. }
            )
        };
        let last = job
            .past
            .last()
            .filter(|last| job.is_pending() && has_failed(last))?;
        let model = |past: &PastAttempt| {
            let (node, gpu) = past.gpus.first()?;
            let gpu = state.nodes.get(node)?.spec.gpus.get(usize::from(*gpu))?;
            supply.iter().position(|own| {
                own.gpus > 0
                    && own.model.name.eq_ignore_ascii_case(&gpu.model)
                    && own.model.mem_bytes >> 30 == gpu.mem_bytes >> 30
            })
        };
        let failed_on = model(last)?;
        if let Some(newest) = job.checkpoints.first() {
            let saved_on = model(job.past.iter().find(|past| past.epoch == newest.epoch)?)?;
            return (saved_on != failed_on).then_some(Self::WorksOn(saved_on));
        }
        let is_alike = |past: &PastAttempt| {
            has_failed(past)
                && past.ended_ms < past.started_ms + AT_ONCE_MS
                && model(past) == Some(failed_on)
        };
        (job.past.last_chunk::<2>()?.iter().all(is_alike)).then_some(Self::FailsOn(failed_on))
    }
}

/// True if another node can be relied on to find a running job's checkpoints. A directory that the user names may turn out to be
/// local, so it must have served another node before.
pub(super) fn can_change_nodes(job: &Job) -> bool {
    let checkpoint = &job.spec.checkpoint;
    let first = job
        .attempt
        .as_ref()
        .and_then(|attempt| Some((attempt.tasks.first()?.placement.node, attempt.resumed_step)));
    // One that ended at once may not have read the checkpoint that it was given.
    let past = job
        .past
        .iter()
        .filter(|past| past.ended_ms >= past.started_ms + AT_ONCE_MS)
        .filter_map(|past| Some((*past.nodes.first()?, past.resumed_step)));
    let attempts = Vec::from_iter(past.chain(first));
    checkpoint.dir.is_empty()
        || checkpoint.copies.is_some_and(|copies| copies > 0)
        || attempts
            .windows(2)
            .any(|pair| pair[0].0 != pair[1].0 && pair[1].1 > pair[0].1)
}
