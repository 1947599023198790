//! Why a script is stopped, as its output says it.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::{AttemptEnd, Epoch, JobId};

/// How the reason of an eviction begins that somebody has asked for.
pub const REQUEUED: &str = "queued again";

/// What stops an attempt from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopCause {
    /// Somebody has cancelled the job.
    Cancelled,
    /// Its time is over.
    TimeLimit,
    /// Somebody has put it back into the queue.
    Requeued,
    /// It makes room.
    Preempted,
    /// One of its nodes or GPUs has failed.
    NodeFailure,
}

/// Comes with the tombstone of a script's attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopNote {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// Why.
    pub cause: StopCause,
}

impl StopCause {
    /// `None` if the attempt has ended by itself.
    pub fn of(end: &AttemptEnd) -> Option<Self> {
        match end {
            AttemptEnd::Cancelled => Some(Self::Cancelled),
            AttemptEnd::TimedOut => Some(Self::TimeLimit),
            AttemptEnd::Evicted { reason } if reason.starts_with(REQUEUED) => Some(Self::Requeued),
            AttemptEnd::Evicted { .. } => Some(Self::Preempted),
            AttemptEnd::NodeLost { .. } | AttemptEnd::GpuFault { .. } => Some(Self::NodeFailure),
            AttemptEnd::Completed
            | AttemptEnd::Failed { .. }
            | AttemptEnd::Hung { .. }
            | AttemptEnd::NotStarted { .. } => None,
        }
    }

    /// Slurm's line, for which people and their tools search. `what` is such as `JOB 7` or `STEP 7.0`.
    pub fn line(self, what: &str, node: &str, local_time: impl Display) -> String {
        let why = match self {
            Self::Cancelled => "",
            Self::TimeLimit => " DUE TO TIME LIMIT",
            Self::Requeued => " DUE TO JOB REQUEUE",
            Self::Preempted => " DUE TO PREEMPTION",
            Self::NodeFailure => " DUE TO NODE FAILURE",
        };
        format!("slurmstepd: error: *** {what} ON {node} CANCELLED AT {local_time:.0}{why} ***\n")
    }
}
