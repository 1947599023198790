//! A job's measured throughput on one GPU model.

use std::sync::Arc;

use super::fit::StepObservation;
use super::throughput::ThroughputModel;

/// One observation per measured configuration, and the model fitted to them.
#[derive(Clone, Debug, Default)]
pub struct ObservedThroughput {
    /// Observations, oldest first.
    pub observations: Arc<Vec<StepObservation>>,
    /// The model fitted to all observations, or `None` before the first.
    pub fitted: Option<ThroughputModel>,
}

impl ObservedThroughput {
    /// True if this configuration was measured.
    pub fn contains(&self, nodes: u32, workers: u32, samples: u32) -> bool {
        let matches =
            |o: &StepObservation| (o.nodes, o.workers, o.samples) == (nodes, workers, samples);
        self.observations.iter().any(matches)
    }

    /// Adds an observation and refits the model if the configuration is new. Returns whether it was.
    pub fn record(
        &mut self,
        observation: StepObservation,
        fit: impl FnOnce(&[StepObservation]) -> Option<ThroughputModel>,
    ) -> bool {
        let is_new = !self.contains(observation.nodes, observation.workers, observation.samples);
        if is_new {
            Arc::make_mut(&mut self.observations).push(observation);
            self.fitted = fit(&self.observations);
        }
        is_new
    }

    /// Returns the largest worker count observed, or 0.
    pub fn max_workers(&self) -> u32 {
        let workers = self.observations.iter().map(|o| o.workers);
        workers.max().unwrap_or(0)
    }
}
