//! Runtime predictions for the planner's backfill.

use std::collections::BTreeMap;

use berth_planner::{Job, RuntimePredictions};
use berth_types::{AttemptPhase, JobId};
use imbl::OrdSet;

use super::backlog::JobPredictor;
use super::durations::ForecastBasis;
use crate::duration;

/// The share of similar jobs that end within a prediction.
pub const QUANTILE: f64 = 0.7;
/// A job with a time limit may overshoot a gap by this factor, since the limit bounds the harm.
pub const OVERSHOOT: f64 = 1.5;
/// No running job is predicted to end sooner, so that predictions are not renewed in every round.
const MIN_REMAINING_MS: u64 = 1_000;

/// The predicted end of each running job.
#[derive(Clone, Debug, Default)]
pub(super) struct PredictedEnds {
    by_job: BTreeMap<JobId, u64>,
    pub(super) by_time: OrdSet<(u64, JobId)>,
}

impl PredictedEnds {
    /// Replaces the job's predicted end. `None` removes it.
    pub(super) fn set(&mut self, job: JobId, at_ms: Option<u64>) {
        if let Some(previous) = self.by_job.remove(&job) {
            self.by_time.remove(&(previous, job));
        }
        if let Some(at_ms) = at_ms {
            self.by_job.insert(job, at_ms);
            self.by_time.insert((at_ms, job));
        }
    }

    /// The jobs that have outlasted their prediction.
    pub(super) fn overrun(&self, now_ms: u64) -> impl Iterator<Item = JobId> {
        self.by_time
            .range(..(now_ms, JobId(0)))
            .map(|(_, job)| *job)
    }
}

impl JobPredictor<'_> {
    /// Returns `None` if no finished jobs provide evidence for this one, or it runs until it is stopped.
    fn predicted_remaining_ms(&mut self, job: &Job, now_ms: u64) -> Option<f64> {
        let worked_ms = duration::worked_ms(job, now_ms);
        let remaining_s = match self.families.remaining_s(job) {
            Some(by_steps) => by_steps,
            None => self
                .informed_forecast(job, worked_ms, ForecastBasis::Comparable)?
                .quantile_s(worked_ms, QUANTILE),
        };
        job.kind()
            .runs_to_completion()
            .then_some(1000.0 * remaining_s)
    }

    /// The gap that a waiting job needs to backfill.
    pub(super) fn backfill_ms(&mut self, job: &Job, now_ms: u64) -> Option<u64> {
        let remaining_ms = self.predicted_remaining_ms(job, now_ms)?;
        let gap_ms = match job.spec.time_limit_ms {
            0 => remaining_ms,
            limit_ms => remaining_ms.min(limit_ms as f64) / OVERSHOOT,
        };
        Some(gap_ms as u64)
    }

    /// Predicts when a job ends. Returns `None` if it is not running.
    pub(super) fn end_ms(&mut self, job: &Job, now_ms: u64) -> Option<u64> {
        let spec = &job.spec;
        let attempt = job.attempt.as_ref()?;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Some(now_ms.saturating_add(spec.grace_ms));
        }

        let worked_ms = duration::worked_ms(job, now_ms);
        let end_after = |ms: u64| now_ms.saturating_add(ms.max(MIN_REMAINING_MS));
        let mut end_ms = match self.predicted_remaining_ms(job, now_ms) {
            Some(remaining_ms) => end_after(remaining_ms as u64),
            None if spec.expected_ms == 0 => RuntimePredictions::UNKNOWN,
            // A job that has outlasted its estimate is taken to need as long again.
            None => end_after(spec.expected_ms.checked_sub(worked_ms).unwrap_or(worked_ms)),
        };
        if let Some(deadline_ms) = job.deadline_ms() {
            end_ms = end_ms.min(deadline_ms.saturating_add(spec.grace_ms));
        }
        Some(end_ms)
    }
}
