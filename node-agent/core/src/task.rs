//! The life of one task on its node.
//!
//! ```text
//! Waiting --older epochs gone,--> Preparing --Prepared--> Spawning --Spawned--> Running --TaskExited--> Ended
//!    \   its GPUs free, prolog ok     \ --fault, stop--.        \ --------- TaskExited -------------------^
//!     `-- stop, GPU broken, prolog failed ----------> Recording --TaskExited------------------------------'
//! ```
//! With an epilog, the last task of an attempt is `Leaving` between its end and that of the epilog.
//! `Ended` leaves only by `forget`. A stop of a task with a process asks (TERM), then kills (KILL) until it is gone.

use berth_types::orphan::TaskDescription;
use std::sync::Arc;

use berth_agent_protocol::LaunchTask;
use berth_types::{LostNodeRule, TaskExit, TaskInventory, TaskProgress};
use serde::{Deserialize, Serialize};

use crate::notice::SignalState;
use crate::prepare::{DamagedCheckpoint, Prepared};
use crate::usage::Meter;

/// What the agent must know of a running task after its own restart; the keeper holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskMemo {
    /// Time between asking the task to stop and killing it.
    pub grace_ms: u64,
    /// Stop it when the lease is over (`lost_node = fence`).
    pub fence: bool,
    /// The epoch's checkpoint directory.
    pub checkpoint_dir: String,
    /// How many checkpoints to keep.
    pub checkpoint_keep: u32,
    /// Indices of the GPUs that it holds a share of.
    pub gpus: Vec<u16>,
    /// The job's name.
    pub job_name: String,
    /// Who submitted it.
    pub user: String,
    /// A signal that it gets, and so long after its start.
    pub warning: Option<(u8, u64)>,
    /// Nodes of its attempt.
    pub nodes: u32,
    /// Its checkpoints go to a directory that the job named, and not to this node's own.
    pub shares_directory: bool,
    /// Its CPUs in thousandths.
    pub millicpu: u32,
    /// Its memory.
    pub mem_bytes: u64,
    /// Its group is no gang.
    pub independent: bool,
    /// Its job is an allocation.
    pub allocation: bool,
    /// What the prolog and the epilog are told of its job; empty on a node without them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hook_variables: Vec<(String, String)>,
    /// The ports that it leases on this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
}

impl TaskMemo {
    pub(crate) fn of(launch: &LaunchTask, checkpoint_dir: String) -> Self {
        let rendezvous =
            Some(launch.master_port).filter(|port| *port != 0 && launch.key.rank.0 == 0);
        Self {
            grace_ms: launch.grace_ms,
            fence: launch.lost_node == LostNodeRule::Fence,
            checkpoint_dir,
            checkpoint_keep: launch.checkpoint_keep.max(1),
            gpus: launch.gpus.iter().map(|share| share.gpu).collect(),
            job_name: launch.job_name.clone(),
            user: launch.user.clone(),
            warning: launch.rules.signal.map(|signal| {
                let after_ms = launch.time_limit_ms.saturating_sub(signal.before_ms);
                (signal.signal, after_ms)
            }),
            nodes: u32::try_from(launch.node_names.len()).unwrap_or(u32::MAX),
            shares_directory: !launch.checkpoint_dir.is_empty(),
            millicpu: launch.millicpu,
            mem_bytes: launch.mem_bytes,
            independent: launch.group.independent,
            allocation: launch.rules.allocation,
            hook_variables: Vec::new(),
            ports: launch.ports.iter().copied().chain(rendezvous).collect(),
        }
    }
}

/// Where a task is.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Phase {
    /// Accepted; an older epoch of its job is still alive here, or its GPUs are not free yet.
    Waiting(Arc<LaunchTask>),
    /// The shell makes it ready.
    Preparing(Arc<LaunchTask>),
    /// The keeper was told to start it.
    Spawning(Arc<LaunchTask>, Prepared),
    /// It has a process.
    Running { pid: u32, since_ms: u64 },
    /// It has no process and will not get one; the keeper was told to record this.
    Recording(TaskExit),
    /// It is over and the record is durable, but the epilog of its attempt still runs: nobody is told yet, so that what it
    /// holds is not given to others.
    Leaving { exit: TaskExit, since_ms: u64 },
    /// It is over and the record is durable.
    Ended(TaskExit),
}

/// A stop that is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stop {
    /// When KILL is due next.
    pub(crate) kill_at_ms: u64,
    /// Why, for the record.
    pub(crate) reason: String,
    /// The node stops it by itself, for its lease: not charged to the job, and no success whatever its exit code.
    pub(crate) by_node: bool,
    /// When it was given.
    pub(crate) asked_ms: u64,
}

impl Stop {
    /// True if the task had ended by itself before its node gave this order, and only the agent did not know: it was frozen, say. The
    /// keeper sees as well which ends its signals came before; both must say so, since clocks may be set. The one that has stamped the
    /// end is `wall_ahead_ms` ahead of the order's.
    pub(crate) fn came_late(&self, exit: &TaskExit, wall_ahead_ms: i64) -> bool {
        let ended_ms = exit
            .at_ms
            .saturating_add_signed(wall_ahead_ms.saturating_neg());
        self.by_node && !exit.node_fault && ended_ms < self.asked_ms
    }
}

/// Newest progress of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) said: TaskProgress,
    /// Not reported yet.
    pub(crate) fresh: bool,
}

/// One task.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Task {
    pub(crate) memo: TaskMemo,
    pub(crate) phase: Phase,
    pub(crate) stop: Option<Stop>,
    /// It was told that it will be stopped, and has until then to save.
    pub(crate) save_by_ms: Option<u64>,
    /// How long it is to work between two checkpoints, once a leader has said so.
    pub(crate) save_every_ms: Option<u64>,
    pub(crate) progress: Option<Progress>,
    pub(crate) figures: berth_types::metric_series::Gathered,
    pub(crate) damaged: Vec<DamagedCheckpoint>,
    /// The delivery of the signal before its time limit.
    pub(crate) limit_signal: SignalState,
    /// The newest signal of people that it has had.
    pub(crate) delivered: u32,
    /// It could start but for its GPUs, since then.
    pub(crate) gpu_wait_since_ms: Option<u64>,
    pub(crate) meter: Meter,
    /// Of the first task of a replica.
    pub(crate) checking: Option<Box<crate::readiness::Checking>>,
    pub(crate) standing: Option<Box<crate::regroup::Standing>>,
}

impl Task {
    pub(crate) fn new(memo: TaskMemo, phase: Phase) -> Self {
        Self {
            memo,
            phase,
            stop: None,
            save_by_ms: None,
            save_every_ms: None,
            progress: None,
            figures: Default::default(),
            damaged: Vec::new(),
            limit_signal: SignalState::Scheduled,
            delivered: 0,
            gpu_wait_since_ms: None,
            meter: Meter::default(),
            checking: None,
            standing: None,
        }
    }

    /// Its first process, while there is one.
    pub(crate) fn pid(&self) -> Option<u32> {
        match self.phase {
            Phase::Running { pid, .. } => Some(pid),
            Phase::Waiting(_)
            | Phase::Preparing(_)
            | Phase::Spawning(..)
            | Phase::Recording(_)
            | Phase::Leaving { .. }
            | Phase::Ended(_) => None,
        }
    }

    /// True if it may have a process, so that a newer epoch must wait.
    pub(crate) fn may_live(&self) -> bool {
        match self.phase {
            Phase::Spawning(..) | Phase::Running { .. } => true,
            Phase::Waiting(_)
            | Phase::Preparing(_)
            | Phase::Recording(_)
            | Phase::Leaving { .. }
            | Phase::Ended(_) => false,
        }
    }

    /// For a leader that has no record of it.
    pub(crate) fn description(&self, key: berth_types::TaskKey) -> TaskDescription {
        let memo = &self.memo;
        TaskDescription {
            key,
            job_name: memo.job_name.clone(),
            user: memo.user.clone(),
            gpus: memo.gpus.clone(),
            millicpu: memo.millicpu,
            mem_bytes: memo.mem_bytes,
            since_ms: match self.inventory() {
                TaskInventory::Running { since_ms } => since_ms,
                TaskInventory::Preparing | TaskInventory::Ended(_) => 0,
            },
            independent: memo.independent,
            allocation: memo.allocation,
            ports: memo.ports.clone(),
        }
    }

    /// What the leader hears of it.
    pub(crate) fn inventory(&self) -> TaskInventory {
        match &self.phase {
            Phase::Waiting(_) | Phase::Preparing(_) | Phase::Spawning(..) | Phase::Recording(_) => {
                TaskInventory::Preparing
            }
            Phase::Running { since_ms, .. } | Phase::Leaving { since_ms, .. } => {
                TaskInventory::Running {
                    since_ms: *since_ms,
                }
            }
            Phase::Ended(exit) => TaskInventory::Ended(exit.clone()),
        }
    }
}
