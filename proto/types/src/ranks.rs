//! What the processes of a training job report about themselves: the times of their steps, and signs of life.
//!
//! A task may run several processes, each with its own rank in the training.

use serde::{Deserialize, Serialize};

/// With the value `auto`, a task's Python programs report their steps.
pub const PROGRESS_VARIABLE: &str = "BERTH_PROGRESS";
/// The most samples in one [`RankReport`]. Ranks with faster steps send a selection.
pub const MAX_STEP_SAMPLES: usize = 32;
/// The most processes of one task whose reports are kept.
pub const MAX_RANKS_PER_TASK: usize = 1024;
/// The most [`RankReport::disabled_hooks`] that are kept of a task, and of an attempt.
pub const MAX_DISABLED_HOOKS: usize = 16;

/// One process's identity, and what it has done since its previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankReport {
    pub rank: u32,
    /// 0 from a process without hooks, which only announces a pause.
    pub world_size: u32,
    /// The GPU that the process computes on; empty if unknown.
    pub gpu_uuid: String,
    /// Ranks of the same stage hold replicas of the same layers. The number itself means nothing.
    pub stage: u32,
    /// Steps since the process began.
    pub step: u64,
    pub samples: Vec<StepSample>,
    /// The process has made a step, loaded a batch, run a forward pass or written a checkpoint.
    pub is_active: bool,
    /// Why the process no longer times its steps; empty if it does.
    pub failure: String,
    /// The Python hooks that are off in the task, each with its reason. Only a report without a `world_size` has them.
    #[serde(default)]
    pub disabled_hooks: Vec<String>,
}

/// The parts of one step on one rank. The first four add up to its duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepSample {
    /// Counted since the process began.
    pub step: u64,
    /// Time in forward and backward passes.
    pub model_us: u64,
    /// Time in the rest of the script, such as the optimizer and logging.
    pub script_us: u64,
    /// Time spent waiting for a data loader.
    pub input_us: u64,
    /// Time spent in collectives, which includes waiting for other ranks.
    pub wait_us: u64,
    /// The part of the first three in which the process waited for a CPU.
    pub cpu_wait_us: u64,
    /// The time in which a loader's workers produce the step's batches; 0 without workers.
    pub loader_us: u64,
    /// The elements of the model's input tensors; 0 if unknown.
    pub work: u64,
}

/// What a process's training thread is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RankPhase {
    /// Running the script or the model.
    #[default]
    Running,
    /// Waiting for a batch.
    Input,
    /// Waiting for other ranks.
    Collective,
    /// Waiting for a GPU whose stream does not advance, outside any known collective.
    Device,
    /// The script has ended.
    Exiting,
}

impl RankPhase {
    /// True if the process may use a whole CPU without doing any work, since drivers wait by spinning.
    pub fn may_spin(self) -> bool {
        matches!(self, Self::Collective | Self::Device)
    }
}

/// Where a live process is while its job makes no step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankStatus {
    pub rank: u32,
    pub phase: RankPhase,
    /// The name of the collective, in [`RankPhase::Collective`].
    pub collective: String,
    /// The number of collectives that the process has begun in its default group.
    pub collectives: u64,
    /// The process has stopped reporting, so the other fields are its last word.
    pub is_silent: bool,
}

/// An agent's look at a task whose job makes no step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskActivity {
    /// Since the previous look, a process that is not waiting has used the CPU or the disk.
    pub has_worked: bool,
    /// The live processes that report as ranks.
    pub ranks: Vec<RankStatus>,
}
