//! Adaptive-batch training jobs: goodput with the gradient noise scale, from measured profiles.
//!
//! A [`TrainingApplication`] is data: epochs, gradient noise by batch, and a [`ThroughputProfile`] for each GPU model.
//! [`AdaptiveModel`] is the [`JobModel`](super::JobModel) of a job that trains it. Start reading at `job.rs`.

mod application;
mod estimate;
mod fit_cache;
mod job;
mod model;
mod profile;

#[cfg(test)]
mod tests;

pub use application::TrainingApplication;
pub use fit_cache::FitCache;
pub use model::{AdaptiveModel, BatchTuning, SpeedKnowledge};
pub use profile::{MeasuredStepTime, StepTimeCurve, ThroughputProfile, smallest_rotation};
