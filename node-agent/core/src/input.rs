//! Facts that a shell feeds into the core.

use berth_agent_protocol::Directive;
use berth_types::{
    CheckpointFile, CheckpointKey, CheckpointRecord, CopyStore, Epoch, HealthCheck, HostLoad,
    Isolation, JobId, TaskExit, TaskKey, TaskProgress,
};

use crate::gpus::GpuFact;
use crate::hooks::HookRun;
use crate::prepare::{PrepareFault, Prepared};
use crate::task::TaskMemo;

/// A fact for [`AgentCore::step`](crate::AgentCore::step).
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// The keeper said what it has: at start, and again whenever the agent had to connect to it anew. Nothing is
    /// registered before the first of these.
    KeeperState {
        /// Drawn at each start of the keeper: a new one says that no older task can be alive.
        incarnation: u64,
        /// Every task and record that the keeper has.
        tasks: Vec<KeptTask>,
    },
    /// A stream to a master stands; the answer is [`Effect::Register`](crate::Effect::Register).
    Connected {
        /// Chosen by the shell, never reused.
        session: u64,
    },
    /// That stream is gone.
    Disconnected {
        /// Which.
        session: u64,
    },
    /// A leader spoke. Ignored unless `session` is the current one.
    Directive {
        /// On which stream.
        session: u64,
        /// What.
        directive: Box<Directive>,
    },
    /// Answer to [`Effect::Prepare`](crate::Effect::Prepare).
    Prepared {
        /// Which task.
        key: TaskKey,
        /// What was made ready, or why it cannot start.
        result: Result<Prepared, PrepareFault>,
    },
    /// The keeper started the task's process (it also is the leader of its process group).
    Spawned {
        /// Which task.
        key: TaskKey,
        /// Its process id.
        pid: u32,
        /// When.
        at_ms: u64,
    },
    /// The keeper has durably recorded how the task ended: it exited, could not be started, or the core had the
    /// record made with [`Effect::PersistExit`](crate::Effect::PersistExit).
    TaskExited {
        /// Which task.
        key: TaskKey,
        /// How.
        exit: TaskExit,
    },
    /// A task can be told something from now on: it has connected, or has done so anew.
    Greeted {
        /// Which task.
        key: TaskKey,
    },
    /// A task said that its program has not read the checkpoint that it was given.
    NotResumed {
        /// Which task.
        key: TaskKey,
    },
    /// A process of a task reported figures.
    Figures(TaskKey, berth_types::metric_series::FigureReport),
    /// A task reported progress.
    Progress {
        /// Which task.
        key: TaskKey,
        /// How far it is.
        progress: TaskProgress,
    },
    /// A task says that it has saved a checkpoint, or its shard of one.
    CheckpointReported {
        /// Which task.
        key: TaskKey,
        /// What it saved.
        checkpoint: ReportedCheckpoint,
    },
    /// Answer to [`Effect::VerifyCheckpoint`](crate::Effect::VerifyCheckpoint).
    CheckpointVerified {
        /// The job.
        job: JobId,
        /// The attempt that wrote it.
        epoch: Epoch,
        /// Its step.
        step: u64,
        /// The record for the log, or what is wrong.
        result: Result<CheckpointRecord, String>,
    },
    /// Answer to [`Effect::RunHook`](crate::Effect::RunHook).
    HookEnded {
        /// Which.
        run: HookRun,
        /// Why it failed, with its last words.
        result: Result<(), String>,
    },
    /// A prolog was not run, since its account cannot be looked up now.
    PrologLacksAccount {
        /// Which.
        run: HookRun,
        /// What the name service said.
        why: String,
    },
    /// How this node isolates tasks, as its keeper says.
    Isolation(Isolation),
    /// What the host took from its tasks lately.
    HostLoad(HostLoad),
    /// What the node's health check says now, if there is one.
    Fitness(Result<(), String>),
    /// Whether there is room on the disks that tasks need, and if not, where it is missing.
    Room(Result<(), String>),
    /// Whether the NVLink fabric between the node's GPUs is up, if they have one.
    Fabric(Result<(), String>),
    /// InfiniBand ports that were active and are down, for people; empty if none.
    PortsDown(String),
    /// Whether the machine is shutting down.
    Shutdown(bool),
    /// The program of [`Effect::Reboot`](crate::Effect::Reboot) has failed, for this reason.
    RebootFailed(String),
    /// A new process has tried the GPUs' driver.
    Driver {
        /// It began after this [`Effect::CheckDriver`](crate::Effect::CheckDriver); 0 if it is not known to.
        check: u64,
        /// The driver's words, if it refused.
        fault: Option<String>,
    },
    /// The node's GPUs are read from a driver: so many. Until then, and on nodes without, GPUs are as the offer says.
    Gpus {
        /// Length of the node's offer.
        count: u16,
    },
    /// Something was seen of one of them.
    Gpu {
        /// Index in the node's offer.
        gpu: u16,
        /// What.
        fact: GpuFact,
    },
    /// The driver announced an error on one of them.
    Xid {
        /// Index in the node's offer.
        gpu: u16,
        /// NVIDIA's number of the error.
        xid: u32,
        /// When it was heard.
        at_ms: u64,
    },
    /// Answer to [`Effect::RunCheck`](crate::Effect::RunCheck).
    Checked {
        /// Which test.
        check: HealthCheck,
        /// Fit for work.
        passed: bool,
        /// What was found, for people.
        text: String,
    },
    /// What this node keeps of other nodes' checkpoints: all of it, at start and whenever it changes.
    CopyStore(CopyStore),
    /// Answer to [`Effect::CopyCheckpoint`](crate::Effect::CopyCheckpoint) if there is no copy; else the store has changed.
    CopyFailed {
        /// Which.
        checkpoint: CheckpointKey,
        /// Why.
        reason: String,
    },
    /// How far the clock that ends of tasks are stamped with is ahead of the time that the core is told: somebody has set it since the
    /// agent started.
    WallClock {
        /// Negative if it is behind.
        ahead_ms: i64,
    },
    /// What the processes of tasks have used so far, with the memory that they have now.
    HostUsage(Vec<(TaskKey, berth_types::HostUsage)>),
    /// Answer to [`Effect::Warn`](crate::Effect::Warn) if no process has a handler yet.
    SignalUnhandled(TaskKey),
    /// Answer to [`Effect::Probe`](crate::Effect::Probe).
    Probed {
        /// Which task.
        key: TaskKey,
        /// Of the check for readiness.
        ready: crate::Answer,
        /// Of the one for life, if that was another.
        live: Option<crate::Answer>,
    },
    /// Time passed; due at least every 100 ms for timely kills.
    Tick,
    /// A task can regroup, and is so far.
    Membership(TaskKey, berth_types::Membership),
    /// A task has told what it has imported.
    Imports(TaskKey, std::sync::Arc<berth_agent_protocol::Imports>),
    /// A standby is ready, or it is over.
    Standby {
        /// As in [`Effect::StartStandby`](crate::Effect::StartStandby).
        key: TaskKey,
        /// The memory of its process, or why there is none.
        result: Result<u64, String>,
    },
}

/// A checkpoint, or one shard of it, as a task reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedCheckpoint {
    /// Training step that it restores.
    pub step: u64,
    /// Absolute directory that holds it.
    pub path: String,
    /// Its files, relative to `path`.
    pub files: Vec<CheckpointFile>,
    /// How long saving took.
    pub save_ms: u64,
    /// The program saves on request, but made this checkpoint unasked and trains on. It answers no request.
    pub trains_on: bool,
    /// Number of this shard, from 0.
    pub shard: u32,
    /// Number of shards that make the checkpoint, at least 1; all are written on this node.
    pub shards: u32,
}

/// One task as the keeper has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptTask {
    /// Which task.
    pub key: TaskKey,
    /// What was handed to the keeper with [`Effect::Spawn`](crate::Effect::Spawn).
    pub memo: TaskMemo,
    /// Its state.
    pub phase: KeptPhase,
}

/// State of a task in the keeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeptPhase {
    /// Its process runs.
    Running {
        /// Process id.
        pid: u32,
        /// When it started.
        since_ms: u64,
    },
    /// It is gone; the record is durable.
    Ended(TaskExit),
}
