//! The GPUs allocated to each attempt of a job.

use berth_api::views::{AttemptAllocation, JobName};
use berth_state::{Job, MAX_PAST_ATTEMPTS};

pub(super) fn name_of(job: &Job) -> JobName {
    let label = job.element.map(|element| format!("[{}]", element.index));
    JobName {
        name: job.spec.name.clone() + &label.unwrap_or_default(),
        user: job.spec.user.clone(),
        queue: job.spec.queue.clone(),
    }
}

/// The allocations of up to [`MAX_PAST_ATTEMPTS`] past attempts and of the current one, oldest first.
pub(super) fn allocations(job: &Job) -> impl Iterator<Item = AttemptAllocation> {
    let allocation = move |epoch, started_ms: u64, ended_ms, gpus| AttemptAllocation {
        job: job.id,
        epoch,
        name: name_of(job),
        started_ms,
        ended_ms,
        // Only the first attempt has a queueing time.
        waited_ms: (job.first_started_ms == Some(started_ms))
            .then(|| started_ms.saturating_sub(job.submitted_ms)),
        gpus,
    };
    let past = job.past.iter().take(MAX_PAST_ATTEMPTS).map(move |past| {
        allocation(
            past.epoch,
            past.started_ms,
            Some(past.ended_ms),
            past.gpus.clone(),
        )
    });
    let current = job
        .attempt
        .iter()
        .map(move |attempt| allocation(attempt.epoch, attempt.started_ms, None, attempt.gpus()));
    past.chain(current)
}
