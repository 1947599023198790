//! Estimates that go beyond a job's record: its runtime, and its speed in each configuration.
//!
//! The leader derives them from progress reports, and the simulator from its own jobs. Policies read them through a
//! [`ClusterSnapshot`](crate::policy::ClusterSnapshot).

mod estimator;
mod gpu_speeds;

use std::fmt::Debug;
use std::sync::Arc;

use berth_types::JobId;
use imbl::OrdMap;

use crate::goodput::{GpuSpeedModel, GradientNoise, StepObservation};

pub use estimator::JobEstimator;

/// Estimates by job. The map is persistent, so snapshots share it cheaply.
pub type JobEstimates = OrdMap<JobId, Arc<JobEstimate>>;

/// Observed and predicted properties of one job.
#[derive(Clone, Debug, Default)]
pub struct JobEstimate {
    /// Total runtime at the requested size.
    pub duration: Option<RuntimeEstimate>,
    /// Speed as a function of GPU model and size.
    pub speed: Option<Arc<dyn JobSpeed>>,
    /// Allocated time that a start, restart, move or resize takes before work resumes.
    pub restart_ms: u64,
    /// True if the job checkpoints all its progress whenever it is asked to stop.
    pub checkpoints_on_stop: bool,
    /// True if the job trains the same at every size although its record does not show it. Only simulations set this.
    pub is_resize_safe: bool,
    /// The largest worker count worth trying next, or 0 if unknown.
    pub max_workers: u32,
    /// Number of starts after the first that cost `restart_ms`.
    pub restarts: u32,
    /// True while the latest attempt is starting or loading a checkpoint, and makes no progress yet.
    pub is_starting: bool,
    /// The job's measurements, for models that learn across jobs.
    pub history: Option<Arc<TrainingHistory>>,
    /// The cost of the latest resize or move.
    pub last_resize: Option<ResizeCost>,
}

/// Compares by identity, so that diffing two [`JobEstimates`] yields the replaced entries.
impl PartialEq for JobEstimate {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

/// The measured cost of resizing or moving a running job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResizeCost {
    /// The new worker count compared with the old one.
    pub direction: std::cmp::Ordering,
    /// Time lost on the new allocation.
    pub cost_ms: u64,
    /// When the change happened, which also identifies it.
    pub at_ms: u64,
}

/// A job's measurements so far.
#[derive(Clone, Debug, Default)]
pub struct TrainingHistory {
    /// Samples processed, weighted by statistical efficiency relative to the initial batch size.
    pub progress: f64,
    /// The progress at which the job completes. Set only where ground truth is requested and known.
    pub total: Option<f64>,
    /// State time of the latest measurement.
    pub at_ms: u64,
    /// The latest gradient statistics.
    pub noise: Option<GradientNoise>,
    /// The job's own fitted model and observations for each GPU model.
    pub models: Vec<(GpuSpeedModel, Arc<Vec<StepObservation>>)>,
    /// The largest global batch size observed.
    pub max_batch: u32,
}

/// A predicted runtime with its uncertainty.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RuntimeEstimate {
    pub median_ms: u64,
    /// Standard deviation of the natural logarithm; 0 if it is known exactly.
    pub log_sd: f64,
}

/// A way to run a job: a number of workers on one GPU model, spread over a number of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerConfiguration<'a> {
    /// The GPU model as nodes report it, or empty for any model.
    pub gpu_model: &'a str,
    pub nodes: u32,
    /// Total workers over all nodes.
    pub workers: u32,
}

/// A job's speed by configuration. Values are comparable only within one job.
pub trait JobSpeed: Debug + Send + Sync {
    /// Returns useful progress per second at the best allowed batch size, or `None` if the job cannot run this way.
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64>;

    /// Returns steps per second at the requested batch size, or `None` if the job cannot run this way.
    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64>;
}
