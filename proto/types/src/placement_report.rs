//! Reports for operators on the learned policy's placement measurements.
//!
//! They are stored in the learned state: the entries that policies keep in the replicated state, by subject and key.

use serde::{Deserialize, Serialize};

/// Measurements that the leader's policy writes into the learned state, under [`PlacementReport::SUBJECT`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PlacementReport {
    /// Speeds of the job families that ran most recently.
    pub speeds: Vec<FamilySpeed>,
    /// Sorted worst first.
    pub degraded: Vec<DegradedHardware>,
    /// By day, oldest first.
    pub runtime_errors: Vec<RuntimePredictionError>,
}

impl PlacementReport {
    /// The subject of the report's entry in the learned state.
    pub const SUBJECT: &str = "report";
    /// The key of the report's entry in the learned state.
    pub const KEY: &str = "placement";
}

/// How fast a job family runs on a GPU model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FamilySpeed {
    /// The label `family`, or else the user and the job name without digits.
    pub family: String,
    /// The user who last ran a job of the family.
    pub user: String,
    /// In lower case.
    pub gpu_model: String,
    /// Relative to the family's fastest model.
    pub speed: f64,
    /// Standard deviation of the logarithm of `speed`.
    pub log_sd: f64,
    /// Measured runs on this model. With none, `speed` is an estimate from other families and the data sheet.
    pub runs: u32,
}

/// A GPU or node that placement avoids, although it is in service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DegradedHardware {
    /// The node's name.
    pub node: String,
    /// The GPU's index; `None` for the node as a whole.
    pub gpu: Option<u16>,
    /// Clock under load, relative to its peers.
    pub speed: f64,
    /// Predicted faults in 30 days at the present risk, beyond those of healthy hardware.
    pub faults_per_month: f64,
    /// Human-readable readings behind `speed` and `faults_per_month`.
    pub evidence: String,
}

/// How far runtime predictions were off for the jobs that ended on one day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RuntimePredictionError {
    /// Midnight, UTC.
    pub day_ms: u64,
    /// Jobs that ended.
    pub jobs: u32,
    /// Geometric mean of the factor by which the predicted median missed the runtime; 1 means no error.
    pub factor: f64,
}

/// Mean job completion times over a cluster's last week: as recorded, and as the trainer's replays simulated them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeekReplay {
    /// When the leader received the result.
    pub at_ms: u64,
    /// Finished jobs that were submitted within a week of the newest one.
    pub jobs: u64,
    /// The actual mean completion time.
    pub recorded_ms: u64,
    /// Simulated under the policy in effect at `at_ms`. Its distance from `recorded_ms` is the simulation's error.
    pub replayed_ms: u64,
    /// Simulated under `fifo`.
    pub fifo_ms: u64,
}

impl WeekReplay {
    /// The key of the replay's entry in the learned state, under [`PlacementReport::SUBJECT`].
    pub const KEY: &str = "replay";

    /// The simulation's relative error: positive if it is slower than the recorded week.
    pub fn error(&self) -> f64 {
        self.replayed_ms as f64 / self.recorded_ms.max(1) as f64 - 1.0
    }
}
