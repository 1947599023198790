//! How training gets on and where its time goes, as tasks and their nodes tell it.

use serde::{Deserialize, Serialize};

use crate::{BatchReport, Epoch, JobId};

/// How far a task is, in its own words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskProgress {
    /// Steps done.
    pub step: u64,
    /// Samples seen.
    pub samples: u64,
    /// Loss in millionths, if it said one.
    pub loss_micros: Option<i64>,
    /// Duration of the last step in microseconds, if it said one.
    pub step_us: Option<u64>,
    /// What its steps took, if it said so.
    pub times: Option<StepTimes>,
    /// It does something else than steps now (it saves, evaluates, compiles), for at most so long.
    pub pause_ms: Option<u64>,
    /// It works on the part of each batch that [`Shares`] give it.
    pub balances: bool,
    /// How its job makes up its batches, if it said so.
    pub batch: Option<BatchReport>,
}

/// Which part of each batch every rank works on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// The first step that they are for: far enough ahead that every rank has heard of them by then.
    pub from_step: u64,
    /// By rank, in thousandths of an equal part.
    pub parts: Vec<u32>,
}

/// What a task's steps took so far, in microseconds: totals since it began, so that a report that is lost or merged with
/// the next loses nothing. What is left of `total_us` is time spent waiting for other ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepTimes {
    /// All of it.
    pub total_us: u64,
    /// Computing.
    pub compute_us: u64,
    /// Waiting for its own input.
    pub input_us: u64,
    /// Moving data to other ranks. It may include waiting for them, where a program cannot tell the two apart.
    pub network_us: u64,
    /// Samples that this task itself has worked on.
    pub samples: u64,
}

/// What a node's host takes from its tasks, in thousandths of the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLoad {
    /// CPU time that the hypervisor gave to others.
    pub steal: u16,
    /// Time in which some task waited for a CPU.
    pub cpu: u16,
    /// Time in which some task waited for memory: reclaim, swap.
    pub memory: u16,
    /// Time in which some task waited for a disk.
    pub io: u16,
}
