//! The configuration of an adaptive job: how it tunes its batch size, and what the scheduler knows of its speed.

use std::sync::Arc;

use super::application::TrainingApplication;
use super::estimate::best_solo_run;
use super::job::AdaptiveJob;
use crate::workload_sim::behaviour::{JobBehaviour, JobModel, SimAllocation};
use crate::workload_sim::isolated::SoloRun;
use crate::workload_sim::trace::TraceJob;

/// A training job that may adapt its batch size to its allocation.
#[derive(Clone, Debug)]
pub struct AdaptiveModel {
    pub application: Arc<TrainingApplication>,
    pub tuning: BatchTuning,
    pub knowledge: SpeedKnowledge,
    /// The global batch size that the user asked for.
    pub requested_batch: u32,
    pub max_workers: u32,
    /// True if moving to other nodes in the same shape on the same GPU model costs nothing, as in published simulators.
    pub free_moves: bool,
}

/// How a job tunes its batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BatchTuning {
    /// Uses a separate throughput model for each GPU model.
    #[default]
    PerModel,
    /// Uses one throughput model for all GPU models.
    Pooled,
    /// Keeps the requested batch size.
    Fixed,
}

/// What the scheduler knows of a job's speed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpeedKnowledge {
    /// Only what was observed. The job may grow to at most twice its largest observed size.
    #[default]
    Learned,
    /// A throughput model fitted to the whole profile in advance. Gradient noise must still be observed.
    Seeded,
    /// The true speed in every configuration, from submission.
    Oracle,
}

impl JobModel for AdaptiveModel {
    fn instantiate(&self, _job: &TraceJob) -> Box<dyn JobBehaviour> {
        Box::new(AdaptiveJob::new(self.clone()))
    }

    fn solo_run(&self, _job: &TraceJob, choices: &[SimAllocation]) -> Option<SoloRun> {
        best_solo_run(self, choices)
    }
}
