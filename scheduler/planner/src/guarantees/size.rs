//! Decides which jobs Berth may resize on its own initiative. Most programs set their batch size per worker, so
//! resizing changes what they compute.

use berth_state::{Job, State};
use berth_types::AttemptEnd;

use crate::policy::ClusterSnapshot;

/// True if a job's global batch and data position are known to survive another size, or its owner has opted in.
pub fn may_resize(view: &ClusterSnapshot, job: &Job) -> bool {
    let is_resize_safe = || {
        uses_regrouping(job)
            || view
                .estimates
                .get(&job.id)
                .is_some_and(|estimate| estimate.is_resize_safe)
    };
    // A job that regroups in place does not have to resume from a checkpoint.
    let survives_resize = !job.resumes_badly() || job.generation().is_some();
    !view.state.has_guarantees()
        || (survives_resize && job.spec.borrow.unwrap_or_else(is_resize_safe))
}

/// True if the job's workers can regroup without a restart. A past attempt records `workers` only in that case.
fn uses_regrouping(job: &Job) -> bool {
    job.generation().is_some()
        || (job.attempt.is_none() && job.past.last().is_some_and(|past| past.workers > 0))
}

/// Returns the number of workers with which an elastic job must resume from its checkpoint, or `None` if any size will
/// do.
pub fn required_size(view: &ClusterSnapshot, job: &Job) -> Option<u32> {
    let size = checkpoint_size(&view.state, job)?;
    (!may_resize(view, job)).then_some(size)
}

/// Like [`required_size`], but from the state alone. After a hardware failure, the job's range counts as its owner's
/// consent to any size.
pub(crate) fn checkpoint_size(state: &State, job: &Job) -> Option<u32> {
    if !state.has_guarantees() {
        return None;
    }
    let checkpoint = job.checkpoints.first()?;
    let group = job
        .sole_gang()
        .filter(|group| group.min_workers < group.max_workers)?;
    let is_opted_in = job.spec.borrow == Some(true) && !job.resumes_badly();
    let is_being_scaled = || state.next_specs.contains_key(&job.id);
    if is_opted_in || uses_regrouping(job) || is_being_scaled() {
        return None;
    }

    let size = if let Some(attempt) = &job.attempt {
        attempt.size()
    } else if let Some(last) = job.past.last() {
        if let AttemptEnd::NodeLost { .. } | AttemptEnd::GpuFault { .. } = last.end {
            return None;
        }
        let writer = job.past.iter().find(|past| past.epoch == checkpoint.epoch);
        writer.unwrap_or(last).size()
    } else {
        // The job has never run, so its checkpoint comes from another job.
        job.spec.inherited_checkpoints().first()?.workers as usize
    };
    u32::try_from(size)
        .ok()
        .filter(|size| group.supports_size(*size))
}
