//! The GPUs that a job's attempts have held.

use berth_api::views::{Holding, JobName};
use berth_state::{Job, MAX_PAST};

pub(super) fn name_of(job: &Job) -> JobName {
    let label = job.element.map(|element| format!("[{}]", element.index));
    JobName {
        name: job.spec.name.clone() + &label.unwrap_or_default(),
        user: job.spec.user.clone(),
        queue: job.spec.queue.clone(),
    }
}

/// Oldest first; at most [`MAX_PAST`] and the current one.
pub(super) fn holdings(job: &Job) -> impl Iterator<Item = Holding> {
    let past = (job.past.iter().take(MAX_PAST)).map(|past| {
        (
            past.epoch,
            past.started_ms,
            Some(past.ended_ms),
            past.gpus.clone(),
        )
    });
    let current = (job.attempt.iter()).map(|own| (own.epoch, own.started_ms, None, own.gpus()));
    past.chain(current)
        .map(|(epoch, started_ms, ended_ms, gpus)| Holding {
            job: job.id,
            epoch,
            name: name_of(job),
            started_ms,
            ended_ms,
            waited_ms: (job.first_started_ms == Some(started_ms))
                .then(|| started_ms.saturating_sub(job.submitted_ms)),
            gpus,
        })
}
