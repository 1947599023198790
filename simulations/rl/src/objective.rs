//! What training minimises.

use crate::{DAY_S, HOUR_S};

/// Shorter jobs count as this long in the slowdown, or jobs of a few seconds would decide it.
const SLOWDOWN_FLOOR_S: f64 = 600.0;
/// Time beyond these bounds costs `TAIL_WEIGHT` more, so that the mean is not bought with the tail.
const LONG_COMPLETION_S: f64 = 2.0 * DAY_S;
const LONG_WAIT_S: f64 = 12.0 * HOUR_S;
const TAIL_WEIGHT: f64 = 1.0;
/// A long wait weighs more the longer it is, up to this.
const MAX_WAIT_WEIGHT: f64 = 4.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Objective {
    /// The mean time from submission to completion.
    #[default]
    CompletionTime,
    /// The mean of each job's completion time over its recorded runtime, which favours short jobs.
    Slowdown,
}

impl Objective {
    /// Returns the weight of a job's completion time. It is 1 for a job of an hour under either objective.
    pub fn weight(self, runtime_s: f64) -> f64 {
        match self {
            Self::CompletionTime => 1.0,
            Self::Slowdown => HOUR_S / runtime_s.max(SLOWDOWN_FLOOR_S),
        }
    }

    /// Returns a job's part of the cost, in seconds.
    pub fn job_cost(self, runtime_s: f64, wait_s: f64, completion_s: f64) -> f64 {
        let long_wait_s = (wait_s - LONG_WAIT_S).max(0.0);
        let tail_s = (completion_s - LONG_COMPLETION_S).max(0.0)
            + long_wait_s * (1.0 + long_wait_s / LONG_WAIT_S).min(MAX_WAIT_WEIGHT);
        let weight = self.weight(runtime_s);
        weight * completion_s + weight.sqrt() * TAIL_WEIGHT * tail_s
    }
}
