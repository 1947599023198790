//! Which jobs Berth may resize unasked. Most programs set their batch for each worker, so another size changes what they compute.

use berth_state::{Job, State};
use berth_types::AttemptEnd;

use crate::policy::View;

/// True if a job's global batch and data position are known to survive another size, or its owner has opted in.
pub fn may_resize(view: &View, job: &Job) -> bool {
    let is_known = || {
        regroups(job)
            || view
                .insights
                .get(&job.id)
                .is_some_and(|insight| insight.resizes)
    };
    let is_trusted = !job.resumes_badly() || job.generation().is_some();
    !view.state.has_guarantees() || is_trusted && job.spec.borrow.unwrap_or_else(is_known)
}

fn regroups(job: &Job) -> bool {
    job.generation().is_some()
        || job.attempt.is_none() && job.past.last().is_some_and(|past| past.workers > 0)
}

/// The number of workers with which a job with a range goes on from its checkpoint, if it must not get another.
pub fn kept_size(view: &View, job: &Job) -> Option<u32> {
    trained_size(&view.state, job).filter(|_| !may_resize(view, job))
}

/// [`kept_size`] as far as the state tells. After the loss of hardware, the range is the owner's word that any size will do.
pub(crate) fn trained_size(state: &State, job: &Job) -> Option<u32> {
    let saved = job.checkpoints.first().filter(|_| state.has_guarantees())?;
    let group = job
        .only_gang()
        .filter(|group| group.min_workers < group.max_workers)?;
    let is_opted_in = job.spec.borrow == Some(true) && !job.resumes_badly();
    if is_opted_in || regroups(job) || state.next_specs.contains_key(&job.id) {
        return None;
    }
    let size = match (&job.attempt, job.past.last()) {
        (Some(attempt), _) => attempt.size(),
        (None, Some(last))
            if !matches!(
                last.end,
                AttemptEnd::NodeLost { .. } | AttemptEnd::GpuFault { .. }
            ) =>
        {
            job.past
                .iter()
                .find(|past| past.epoch == saved.epoch)
                .unwrap_or(last)
                .size()
        }
        (None, None) => job.spec.inherited().first()?.workers as usize,
        (None, _) => return None,
    };
    u32::try_from(size)
        .ok()
        .filter(|size| group.supports(*size))
}
