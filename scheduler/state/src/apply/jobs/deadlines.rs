//! Deadlines: a job either ends by its deadline or does not start.

use std::sync::Arc;

use berth_types::{FinalOutcome, JobId, JobUpdate};

use crate::apply::{Rejection, transition::Transition};

impl Transition<'_> {
    /// Ends a waiting job that can no longer meet its deadline.
    pub(in crate::apply) fn miss_deadline(&mut self, id: JobId) -> Result<(), Rejection> {
        if !self.require_job(id)?.misses_deadline(self.now()) {
            return Err(Rejection::NotExpired(id));
        }
        self.finish_job(
            id,
            FinalOutcome::Rejected,
            "it cannot end by its deadline".to_owned(),
        );
        Ok(())
    }

    /// Lowers the time limit of a job that has just been placed to what is left until its deadline.
    pub(in crate::apply) fn fit_to_deadline(&mut self, id: JobId) {
        let now_ms = self.now();
        let left_ms = self.state.job(id).and_then(|job| {
            let batch = job
                .spec
                .batch
                .as_ref()
                .filter(|batch| batch.deadline_ms > 0)?;
            let left_ms = (batch.deadline_ms.saturating_sub(now_ms) / 1_000).max(1) * 1_000;
            (!(1..=left_ms).contains(&job.spec.time_limit_ms)).then_some(left_ms)
        });
        if left_ms.is_some()
            && let Some(job) = self.state.job_mut(id)
        {
            let update = JobUpdate {
                time_limit_ms: left_ms,
                ..JobUpdate::default()
            };
            update.apply(Arc::make_mut(&mut job.spec));
        }
    }
}
