//! A workload: which jobs arrive when, what they ask for, and how they really behave.

use std::sync::Arc;

use berth_types::JobSpec;

use super::behaviour::{JobBehaviour, JobModel};
use super::rigid::RigidJob;
use super::settings::SimSettings;

/// Jobs in the order of their arrival.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkloadTrace {
    /// The name shown in reports.
    pub name: String,
    /// Sorted by `submit_ms`, with ties in the source's order.
    pub jobs: Vec<TraceJob>,
}

/// One job of a workload.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceJob {
    /// The job's name in the source trace.
    pub key: String,
    /// Submission time, counted from the trace's start.
    pub submit_ms: u64,
    /// The submitted spec, with the source's user, queue and name. `expected_ms` is the user's estimate (0 if the
    /// source has none), never the true duration. `finish_by_ms` counts from the submission, so that arrivals can be moved.
    pub spec: Arc<JobSpec>,
    pub truth: JobTruth,
}

/// How a job behaves, which the scheduler does not know.
#[derive(Clone, Debug)]
pub enum JobTruth {
    /// Runs for a recorded time at the size it asks for.
    Rigid(RecordedRun),
    /// Behaves as a custom model dictates.
    Model(Arc<dyn JobModel>),
}

impl PartialEq for JobTruth {
    /// Compares models by identity.
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (JobTruth::Rigid(a), JobTruth::Rigid(b)) => a == b,
            (JobTruth::Model(a), JobTruth::Model(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}

impl TraceJob {
    /// The deadline, counted from the trace's start.
    pub fn deadline_ms(&self) -> Option<u64> {
        (self.spec.finish_by_ms > 0).then(|| self.submit_ms.saturating_add(self.spec.finish_by_ms))
    }

    /// Creates the job's behaviour for one run, at submission.
    pub(super) fn instantiate(&self, settings: &SimSettings) -> Box<dyn JobBehaviour> {
        match &self.truth {
            JobTruth::Rigid(rigid) => Box::new(RigidJob::new(*rigid, self, settings)),
            JobTruth::Model(model) => model.instantiate(self),
        }
    }
}

/// A job's recorded duration and outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedRun {
    /// The duration on GPUs of speed 1, or `u64::MAX` if the job never ends.
    pub run_ms: u64,
    pub end: RecordedEnd,
}

/// How a recorded job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordedEnd {
    Completed,
    /// The recorded duration covers all tries, so submit such a job with `spec.restart.max_restarts` set to 0.
    /// Otherwise it fails again as soon as it restarts.
    Failed,
    Cancelled,
}
