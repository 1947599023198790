//! Events that the I/O shell (the daemon or the simulator) feeds into the core.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_agent_protocol::{Directive, PythonImports, UploadFailure};
use berth_types::metric_series::MetricReport;
use berth_types::outputs::OutputProgress;
use berth_types::{
    CheckpointCopyStore, CheckpointFile, CheckpointKey, CheckpointRecord, Epoch, HealthCheck,
    HostLoad, HostUsage, JobId, MembershipReport, TaskExit, TaskIsolation, TaskKey, TaskProgress,
};

use crate::gpus::GpuObservation;
use crate::hooks::HookRun;
use crate::prepare::{PrepareError, PreparedTask};
use crate::ranks::{ProcessCounters, RankUpdate};
use crate::readiness::ProbeResult;
use crate::task::TaskMetadata;

/// An event for [`AgentCore::step`](crate::AgentCore::step).
#[derive(Clone, Debug, PartialEq)]
pub enum AgentInput {
    /// The keeper's tasks, sent at startup and after each reconnect to the keeper. The agent does not register before
    /// this input.
    KeeperState {
        /// Chosen at random whenever the keeper starts. A new value means that no older task is alive.
        incarnation: u64,
        /// Every task and record that the keeper has.
        tasks: Vec<AdoptedTask>,
    },
    /// A stream to a master was opened; the answer is [`AgentEffect::Register`](crate::AgentEffect::Register).
    Connected {
        /// Chosen by the shell, never reused.
        session: u64,
    },
    /// The stream to a master closed.
    Disconnected {
        session: u64,
    },
    /// A directive from the leader. Ignored unless `session` is the current one.
    Directive {
        session: u64,
        directive: Box<Directive>,
    },
    /// Answer to [`AgentEffect::Prepare`](crate::AgentEffect::Prepare).
    Prepared {
        key: TaskKey,
        result: Result<PreparedTask, PrepareError>,
    },
    /// The keeper started the task's process, in a process group of its own.
    Spawned {
        key: TaskKey,
        pid: u32,
        at_ms: u64,
    },
    /// The keeper has durably recorded how the task ended: it exited, could not be started, or the core had the
    /// record made with [`AgentEffect::PersistExit`](crate::AgentEffect::PersistExit).
    TaskExited {
        key: TaskKey,
        exit: TaskExit,
    },
    /// A task connected or reconnected to its socket, and can now receive messages.
    TaskConnected {
        key: TaskKey,
    },
    /// A task reported that its program has not read the checkpoint that it was given.
    NotResumed {
        key: TaskKey,
    },
    /// A task's process reported metrics.
    Metrics(TaskKey, MetricReport),
    /// A task reported progress.
    Progress {
        key: TaskKey,
        progress: TaskProgress,
    },
    /// A task's process reported as a rank of a training.
    Rank(TaskKey, Box<RankUpdate>),
    /// A task's process has left a Python hook off. The text says which, and why.
    HookDisabled(TaskKey, String),
    /// Answer to [`AgentEffect::SampleProcesses`](crate::AgentEffect::SampleProcesses).
    ProcessesSampled(TaskKey, Vec<ProcessCounters>),
    /// A task reported that it has saved a checkpoint, or its shard of one.
    CheckpointReported {
        key: TaskKey,
        checkpoint: ReportedCheckpoint,
    },
    /// Answer to [`AgentEffect::VerifyCheckpoint`](crate::AgentEffect::VerifyCheckpoint).
    CheckpointVerified {
        job: JobId,
        epoch: Epoch,
        step: u64,
        /// The record for the log, or what is wrong.
        result: Result<CheckpointRecord, String>,
    },
    /// Answer to [`AgentEffect::VerifyShard`](crate::AgentEffect::VerifyShard).
    ShardVerified(ShardVerdict),
    /// Answer to [`AgentEffect::StartUpload`](crate::AgentEffect::StartUpload).
    UploadEnded {
        id: u64,
        failure: Option<UploadFailure>,
    },
    /// Answer to [`AgentEffect::RunHook`](crate::AgentEffect::RunHook).
    HookEnded {
        run: HookRun,
        /// An error includes the end of the hook's output.
        result: Result<(), String>,
    },
    /// A prolog was not run, since its account cannot be looked up now.
    PrologLacksAccount {
        run: HookRun,
        error: PrepareError,
    },
    /// How this node isolates tasks, as reported by the keeper.
    Isolation(TaskIsolation),
    /// The host's recent CPU steal and resource pressure.
    HostLoad(HostLoad),
    /// The latest result of the operator's node health check.
    NodeHealth(Result<(), String>),
    /// Whether the disks that tasks need have enough free space. An error names those that do not.
    DiskSpace(Result<(), String>),
    /// Whether the NVLink fabric between the node's GPUs is up, if they have one.
    Fabric(Result<(), String>),
    /// A new reading of the InfiniBand ports, and a list of those that have gone down since the agent started.
    Ports(berth_types::hardware::HardwareReport, String),
    /// Whether the machine is shutting down.
    Shutdown(bool),
    /// The time until the cloud reclaims the machine, if it has given notice. Repeated every few seconds.
    Interruption {
        left_ms: Option<u64>,
    },
    /// The agent answers address probes here.
    Beacon(berth_types::host::AddressBeacon),
    /// Answers [`AgentEffect::ProbeAddress`](crate::AgentEffect::ProbeAddress).
    AddressProbed(berth_types::host::AddressProbeResult),
    /// The program of [`AgentEffect::Reboot`](crate::AgentEffect::Reboot) has failed, for this reason.
    RebootFailed(String),
    /// A new process has tried the GPUs' driver.
    DriverChecked {
        /// Sequence number of the last [`AgentEffect::CheckDriver`](crate::AgentEffect::CheckDriver) before the check
        /// began; 0 if unknown.
        check: u64,
        /// The driver's error, if it rejected the process.
        fault: Option<crate::GpuFault>,
    },
    /// The size of the GPU roster read from the driver. Without this input, GPUs are assumed to be as advertised.
    GpuCount {
        count: u16,
    },
    /// A new probe has loaded the driver.
    DriverLoaded,
    /// Another device has taken this roster index.
    GpuReplaced {
        gpu: u16,
    },
    /// A GPU was polled.
    GpuObserved {
        /// Index in the node's roster.
        gpu: u16,
        observation: GpuObservation,
    },
    /// The driver reported an XID error.
    Xid {
        /// Index in the node's roster.
        gpu: u16,
        xid: u32,
        /// When the agent received the error.
        at_ms: u64,
    },
    /// Answer to [`AgentEffect::RunCheck`](crate::AgentEffect::RunCheck).
    Checked {
        check: HealthCheck,
        passed: bool,
        /// Human-readable findings.
        text: String,
    },
    /// All checkpoint copies on this node, sent at startup and on every change.
    CopyStore(CheckpointCopyStore),
    /// Answer to [`AgentEffect::CopyCheckpoint`](crate::AgentEffect::CopyCheckpoint) on failure. Success arrives as
    /// [`AgentInput::CopyStore`].
    CopyFailed {
        checkpoint: CheckpointKey,
        reason: String,
    },
    /// Answer to [`AgentEffect::SaveOutputs`](crate::AgentEffect::SaveOutputs).
    OutputProgress(OutputProgress),
    /// Offset of the wall clock, which stamps task exits, from the core's time. Non-zero if the clock was set after the
    /// agent started.
    WallClock {
        /// Negative if the wall clock is behind.
        ahead_ms: i64,
    },
    /// The cumulative CPU time and current memory of each task.
    HostUsage(Vec<(TaskKey, HostUsage)>),
    /// The processes of each of the [possibly idle tasks](crate::AgentCore::possibly_idle_tasks).
    IdleSamples(Vec<(TaskKey, Vec<ProcessCounters>)>),
    /// The tasks to whose steps or ports a caller was connected since the previous such input.
    Connections(TaskCallers),
    /// Answer to [`AgentEffect::SendLimitSignal`](crate::AgentEffect::SendLimitSignal) if no process has a handler yet.
    SignalUnhandled(TaskKey),
    /// Answer to [`AgentEffect::Probe`](crate::AgentEffect::Probe).
    Probed {
        key: TaskKey,
        /// Result of the readiness check.
        ready: ProbeResult,
        /// Result of the liveness check, if that is a separate check.
        live: Option<ProbeResult>,
    },
    /// Time passed; due at least every 100 ms for timely kills.
    Tick,
    /// An elastic task reported which generation it has reached.
    Membership(TaskKey, MembershipReport),
    /// A task reported the libraries that it has imported.
    Imports(TaskKey, Arc<PythonImports>),
    Build(crate::BuildInput),
    Disk(crate::DiskInput),
    /// A standby became ready or ended.
    Standby {
        /// As in [`AgentEffect::StartStandby`](crate::AgentEffect::StartStandby).
        key: TaskKey,
        /// The standby process's memory in bytes, or why there is no process.
        result: Result<u64, String>,
    },
}

/// A checkpoint, or one shard of it, as a task reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedCheckpoint {
    /// Training step that it restores.
    pub step: u64,
    /// Absolute path of the checkpoint's directory.
    pub path: String,
    /// Paths are relative to `path`.
    pub files: Vec<CheckpointFile>,
    /// How long saving took.
    pub save_ms: u64,
    /// The program supports checkpoint requests, but saved this checkpoint unprompted and continues training. It
    /// therefore does not count as the answer to a request.
    pub trains_on: bool,
    /// Number of this shard, from 0.
    pub shard: u32,
    /// Total number of shards, at least 1.
    pub shards: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardVerdict {
    pub checkpoint: CheckpointKey,
    pub shard: u32,
    /// The record of this shard alone, or what is wrong.
    pub result: Result<CheckpointRecord, String>,
}

/// A task as the keeper reports it, for the core to adopt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptedTask {
    pub key: TaskKey,
    /// The metadata passed to the keeper with [`AgentEffect::Spawn`](crate::AgentEffect::Spawn).
    pub meta: TaskMetadata,
    pub phase: AdoptedPhase,
}

/// State of a task in the keeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdoptedPhase {
    Running {
        pid: u32,
        since_ms: u64,
    },
    /// The process is gone, and its exit record is durable.
    Ended(TaskExit),
}

/// Who is connected to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerKind {
    /// A process of a job, such as a batch script that waits for its step.
    Job,
    Person,
}

pub type TaskCallers = BTreeSet<(TaskKey, CallerKind)>;
