//! The source of runtimes for baselines that order jobs by time.
//!
//! The option `durations` selects it:
//! - `known` (default): the job estimate (the true runtime in a simulation with `--durations true`), else the declared
//!   runtime; see [`duration::total_ms`].
//! - `predicted`: similar earlier jobs ([`history`](berth_policy::history)), else the declared runtime. Job estimates
//!   are ignored, so a simulation leaks nothing. Each job is predicted once, when first seen, to keep the order stable.
//!   The prediction doubles whenever the job outlives it.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::ClusterSnapshot;
use berth_policy::duration;
use berth_policy::history::RuntimeHistory;
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;

#[derive(Clone, Debug, Default)]
pub struct RuntimeEstimator {
    /// `None` with `durations=known`.
    history: Option<RuntimeHistory>,
    /// Each job's initial prediction, in milliseconds.
    predictions: BTreeMap<JobId, Option<u64>>,
}

impl RuntimeEstimator {
    /// Reads the option `durations`.
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let predicts = options.choice("durations", &[("known", false), ("predicted", true)])?;
        Ok(Self {
            history: predicts.then(RuntimeHistory::default),
            predictions: BTreeMap::new(),
        })
    }

    /// Learns from the jobs that have ended. Call once at the start of each round.
    pub fn observe(&mut self, view: &ClusterSnapshot) {
        let Some(history) = &mut self.history else {
            return;
        };
        for job in history.observe(view) {
            self.predictions.remove(&job);
        }
    }

    /// Returns the job's estimated total runtime, if there is an estimate.
    pub fn total_ms(&mut self, job: &Job, view: &ClusterSnapshot) -> Option<u64> {
        let Some(history) = &self.history else {
            return duration::total_ms(job, view);
        };
        let predict = || {
            history
                .predict_ms(job)
                .or_else(|| duration::declared_ms(job))
        };
        let predicted = *self.predictions.entry(job.id).or_insert_with(predict);
        predicted.map(|total_ms| extend_prediction(total_ms, duration::worked_ms(job, view.now_ms)))
    }
}

/// Doubles a prediction until it covers `worked_ms`.
fn extend_prediction(predicted_ms: u64, worked_ms: u64) -> u64 {
    let mut total_ms = predicted_ms.max(1);
    while total_ms < worked_ms {
        total_ms = total_ms.saturating_mul(2);
    }
    total_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outlived_prediction_is_doubled() {
        assert_eq!(extend_prediction(100, 0), 100);
        assert_eq!(extend_prediction(100, 100), 100);
        assert_eq!(extend_prediction(100, 101), 200);
        assert_eq!(extend_prediction(100, 900), 1_600);
        assert_eq!(extend_prediction(0, u64::MAX), u64::MAX);
    }
}
