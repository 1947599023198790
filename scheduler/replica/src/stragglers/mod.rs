//! Detects stragglers, job-wide slowdowns and hangs in training jobs, attributes their cause, and chooses a mitigation.
//!
//! In synchronous training a step takes equally long on all ranks, so its duration does not identify a straggler. Ranks
//! therefore report their own compute, input and network time ([`StepTimes`](berth_types::StepTimes)), which a
//! [`StragglerDetector`] compares across ranks and over time. Independent tasks get speculative copies instead
//! (`late_tasks`).
//!
//! The leader feeds the detectors from agents' reports, and the simulator from simulated gangs.

mod baseline;
mod cause;
mod cusum;
mod detector;
mod evidence;
mod hang;
mod late_tasks;
mod mitigation;
mod step_cost;

pub use cause::SlowdownCause;
pub use cusum::SlowdownThresholds;
pub use detector::StragglerDetector;
pub use evidence::{DetectedSlowdown, SlowdownChange};
pub use hang::HangDetector;
pub use late_tasks::LateTasks;
pub use mitigation::{Mitigation, MitigationOption, choose_mitigation};
pub use step_cost::StepCost;
