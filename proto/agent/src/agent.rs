//! What a master tells an agent, and what it hears back.
//!
//! Everything is level-triggered: repeating a message changes nothing. A task runs because it was named in a
//! [`LaunchTask`]; it is stopped by a [`Tombstone`], never by absence; and an ended task's record is forgotten by the
//! agent only after a master said that the record is committed ([`Directive::forget`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{
    CheckpointHolder, CheckpointKey, CheckpointRecord, CopyOrder, CopyStore, Element, Epoch,
    GpuEvent, GpuShare, HealthCheck, Hook, HostLoad, HostReport, Identity, JobId, LostNodeRule,
    Origin, Setup, Shares, TaskInventory, TaskKey, TaskProgress, TaskRules, TaskSecret,
    UsageReport, Watch,
};
use serde::{Deserialize, Serialize};

/// Most tasks that a node holds at a time, those that have ended and are not yet recorded included: two jobs of the largest
/// size.
pub const MAX_TASKS: u32 = 2 * berth_types::job::MAX_WORKERS;
/// The same of agents that do not say how many they hold.
pub const MAX_TASKS_BEFORE: u32 = 4_096;

/// Everything an agent needs to run one task; it adds its own directories and the socket.
///
/// What is large is the same for thousands of tasks, so they share it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchTask {
    /// Which task.
    pub key: TaskKey,
    /// The job's name.
    pub job_name: String,
    /// Who submitted it.
    pub user: String,
    /// Program and arguments.
    pub command: Arc<[String]>,
    /// Environment that the job file asked for.
    pub env: Arc<BTreeMap<String, String>>,
    /// Working directory; the task's own scratch directory if empty.
    pub work_dir: String,
    /// GPU shares on this node.
    pub gpus: Vec<GpuShare>,
    /// CPU share in thousandths.
    pub millicpu: u32,
    /// Memory share.
    pub mem_bytes: u64,
    /// Number of tasks in the attempt.
    pub world_size: u32,
    /// This task's number on this node, from 0.
    pub local_rank: u32,
    /// Tasks of the attempt on this node.
    pub local_world_size: u32,
    /// This node's number within the attempt, from 0.
    pub node_rank: u32,
    /// Names of the attempt's nodes, by node rank.
    pub node_names: Arc<[String]>,
    /// Address of rank 0.
    pub master_addr: String,
    /// Port on rank 0's node, leased for the gang. Test-bound by the agent that starts rank 0.
    pub master_port: u16,
    /// Where checkpoints of this epoch go: an absolute directory, or empty for the agent's own.
    pub checkpoint_dir: String,
    /// How many checkpoints to keep.
    pub checkpoint_keep: u32,
    /// Newest first: checkpoints to resume from. The agent takes the first that verifies.
    pub resume_from: Arc<[CheckpointRecord]>,
    /// Nodes that have one of these on their own disks, nearest first: where it is fetched from if it is not here.
    pub holders: Arc<[CheckpointHolder]>,
    /// How many attempts came before.
    pub restart_count: u32,
    /// What to do without contact.
    pub lost_node: LostNodeRule,
    /// Time between asking a task to stop and killing it.
    pub grace_ms: u64,
    /// Addresses of the attempt's nodes, by node rank; empty from masters that do not tell.
    #[serde(default)]
    pub addresses: Arc<[String]>,
    /// Where the tasks sit, in the order of their ranks.
    #[serde(default)]
    pub seats: Arc<[Seats]>,
    /// Its group.
    #[serde(default)]
    pub group: GroupOfTask,
    /// GPUs of all tasks of the attempt on this node, by local rank.
    #[serde(default)]
    pub node_gpus: Arc<[u16]>,
    /// What it is told and sent.
    #[serde(default)]
    pub rules: TaskRules,
    /// Longest time that the attempt may run; none if 0.
    #[serde(default)]
    pub time_limit_ms: u64,
    /// Ports of its own on this node.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// Which element of which array its job is, and what the array's indices are.
    #[serde(default)]
    pub element: Option<ElementOfTask>,
    /// By group, in the order of ranks; none unless tasks have ports of their own.
    #[serde(default)]
    pub peers: Arc<[PeersOfGroup]>,
    /// What is set up around it.
    #[serde(default)]
    pub setup: Option<Arc<Setup>>,
    /// The secrets that `setup` names.
    #[serde(default)]
    pub secrets: Arc<[TaskSecret]>,
    /// When its job was submitted: tells it from a job of another cluster that has the same id.
    #[serde(default)]
    pub submitted_ms: u64,
    /// Where and how its job was submitted.
    #[serde(default)]
    pub origin: Option<Arc<Origin>>,
    /// Checkpoints that its program writes by itself.
    #[serde(default)]
    pub watch: Option<Arc<Watch>>,
    /// Thousandths of CPUs that it may use, if that is more than `millicpu`.
    #[serde(default)]
    pub usable_millicpu: u32,
    /// Its job's queue; empty from masters that do not tell.
    #[serde(default)]
    pub queue: String,
    /// The others train already, and it gets its state from them.
    #[serde(default)]
    pub joins: bool,
    /// What its gradients are compressed with.
    #[serde(default)]
    pub gradient_compression: Option<berth_types::Compression>,
    /// What a task of a batch job is told besides.
    #[serde(default)]
    pub batch: Option<Arc<berth_types::BatchLaunch>>,
}

impl LaunchTask {
    /// The task's number among those that it works with.
    pub fn rank(&self) -> u32 {
        self.key.rank.0.saturating_sub(self.group.outsiders)
    }
}

/// Where the tasks of a group listen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeersOfGroup {
    /// The group's name.
    pub group: String,
    /// The first port of each; 0 if it has none.
    pub ports: Vec<u16>,
}

/// Tasks with consecutive ranks on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seats {
    /// The node's number within the attempt.
    pub node_rank: u32,
    /// How many.
    pub tasks: u32,
}

/// The group that a task belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOfTask {
    /// Its name.
    pub name: String,
    /// Rank of its first task.
    pub first_rank: u32,
    /// Number of its tasks.
    pub size: u32,
    /// Its tasks do not work together.
    pub independent: bool,
    /// Tasks of lower ranks that do not work with it: it is told a rank without them.
    #[serde(default)]
    pub outsiders: u32,
    /// Its tasks are independent, but others are not, and it is told where those meet.
    #[serde(default)]
    pub serves: bool,
    /// Tasks of the whole attempt; 0 from masters that do not say it.
    #[serde(default)]
    pub all: u32,
}

/// The element of an array that a task's job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElementOfTask {
    /// Which.
    pub element: Element,
    /// How many elements the array has.
    pub count: u32,
    /// Its smallest index.
    pub least: u32,
    /// Its largest index.
    pub most: u32,
}

/// An order to stop every task of the job on this node whose epoch is at most `through`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tombstone {
    /// The job.
    pub job: JobId,
    /// Newest epoch that must stop.
    pub through: Epoch,
}

/// Word to every task of an attempt on this node that it will be stopped: it is to save a checkpoint first. A [`Tombstone`]
/// follows once that is recorded, or when the time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// How long it has for that, from now.
    pub save_ms: u64,
}

/// How long an attempt is to work between two checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointInterval {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// So long, at least 1.
    pub interval_ms: u64,
}

/// When the tasks of an attempt get their signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalTime {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// So long after their start.
    pub after_ms: u64,
}

/// What a leader tells one agent. The agent refuses a directive whose (`term`, `applied`) is older than the newest seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directive {
    /// The cluster that speaks. An agent that has served another cluster refuses.
    pub cluster_id: u64,
    /// The leader's term.
    pub term: u64,
    /// Index of the newest entry that the leader had applied.
    pub applied: u64,
    /// Tasks that must run.
    pub launch: Vec<LaunchTask>,
    /// Tasks that must not.
    pub stop: Vec<Tombstone>,
    /// Ended tasks whose record is committed.
    pub forget: Vec<TaskKey>,
    /// Checkpoints that the log has recorded, by job, epoch and step: the agent tells the task.
    pub checkpoints_recorded: Vec<(JobId, Epoch, u64)>,
    /// How long the agent may go without hearing from a leader before `fence` tasks are stopped.
    pub lease_ms: u64,
    /// Where all masters listen, `host:port`: in the first directive of a connection, and whenever they change. Empty says
    /// nothing.
    pub masters: Vec<String>,
    /// Tests wanted of GPUs that were out of service, and of the node. Repeating one asks for its answer again.
    pub checks: Vec<HealthCheck>,
    /// Tasks that seem to hang: where they are belongs into their logs.
    pub show_stacks: Vec<TaskKey>,
    /// New parts of batches, for the tasks of these attempts.
    pub shares: Vec<Shares>,
    /// Attempts that will be stopped.
    pub notices: Vec<Notice>,
    /// For attempts whose interval is new or has changed.
    pub intervals: Vec<CheckpointInterval>,
    /// Checkpoints of other nodes that this one is to copy.
    pub copy: Vec<CopyOrder>,
    /// Copies that nobody needs any more.
    pub drop_copies: Vec<CheckpointKey>,
    /// Tasks that must not run any more, though others of their attempts may: the copy of a task or its original, whichever
    /// is not needed.
    pub stop_tasks: Vec<TaskKey>,
    /// Nodes whose certificates are void up to these numbers: in the first directive of a connection, and whenever there
    /// are new ones.
    pub revoked: BTreeMap<String, u64>,
    /// The same for people, who may read the node's metrics.
    #[serde(default)]
    pub revoked_people: BTreeMap<Identity, u64>,
    /// For attempts that get a signal before their time limit, which may have changed since they were launched.
    #[serde(default)]
    pub signals: Vec<SignalTime>,
    /// The leader knows [`TaskEvent::Usage`]. An older one would refuse the whole report.
    #[serde(default)]
    pub wants_usage: bool,
    /// Replicas to check.
    #[serde(default)]
    pub check_orders: Vec<berth_types::CheckOrder>,
    /// The leader knows [`TaskEvent::Membership`], [`TaskEvent::Imports`] and [`TaskEvent::Standbys`].
    #[serde(default)]
    pub knows_resizing: bool,
    /// Of attempts that regroup.
    #[serde(default)]
    pub generations: Vec<berth_types::GenerationOrder>,
    /// Jobs to get ready for.
    #[serde(default)]
    pub standbys: Vec<crate::StandbyOrder>,
    /// Jobs that need no standby any more.
    #[serde(default)]
    pub drop_standbys: Vec<JobId>,
    /// Tasks of which a restored leader has no record. Each is answered by [`TaskEvent::Described`].
    #[serde(default)]
    pub describe: Vec<TaskKey>,
    /// Signals that people have sent.
    #[serde(default)]
    pub deliveries: Vec<berth_types::Delivery>,
    /// Why the scripts among `stop` are stopped.
    #[serde(default)]
    pub stop_notes: Vec<berth_types::StopNote>,
    /// The machine is to reboot if its keeper still has this incarnation. In every directive while that holds; 0 otherwise.
    #[serde(default)]
    pub reboot: u64,
    /// The leader knows [`TaskEvent::Completing`].
    #[serde(default)]
    pub knows_epilogs: bool,
    /// One answer to each such event.
    #[serde(default)]
    pub completions: Vec<Completion>,
}

/// The leader has noted an attempt's epilog, so that the epilog sees its job as completing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completion {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// How the attempt has ended, if the leader knows.
    pub exit: Option<berth_types::StepExit>,
    /// The worst exit of its steps.
    pub worst_step: Option<berth_types::StepExit>,
}

/// A fact that an agent reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskEvent {
    /// The task is in this state. `Ended` is repeated in each inventory until it is forgotten.
    State(TaskKey, TaskInventory),
    /// The task reported progress.
    Progress {
        /// Which task.
        key: TaskKey,
        /// How far it is.
        progress: TaskProgress,
    },
    /// A checkpoint was verified on the node.
    CheckpointVerified {
        /// The job.
        job: JobId,
        /// What was saved.
        record: CheckpointRecord,
        /// The program saves on request, but made this checkpoint unasked and trains on. It answers no request.
        #[serde(default)]
        trains_on: bool,
    },
    /// A checkpoint that should have been resumed from is damaged.
    CheckpointDamaged {
        /// The job.
        job: JobId,
        /// The attempt that wrote it.
        epoch: Epoch,
        /// Its step.
        step: u64,
        /// What is wrong.
        reason: String,
    },
    /// What the node says of itself: in each inventory of an agent that knows, and whenever it changes.
    Host(HostReport),
    /// A hook failed for the attempt of this task, so that the node should get no new work. Repeated in each inventory
    /// until the task is forgotten; the leader records it before the task's end.
    HookFailed {
        /// A task of the attempt.
        key: TaskKey,
        /// Which hook.
        hook: Hook,
        /// How, with its last words.
        reason: String,
    },
    /// Something was seen of the node's GPUs, or a test was answered.
    Gpu(GpuEvent),
    /// What the node's host takes from its tasks: when that changes, and in each inventory.
    HostLoad(HostLoad),
    /// What the node keeps of others' checkpoints: all of it, when that changes, and in each inventory.
    CopyStore(CopyStore),
    /// A checkpoint that was to be copied could not be.
    CopyFailed {
        /// Which.
        checkpoint: CheckpointKey,
        /// Why.
        reason: String,
    },
    /// The program of this task has begun its work without reading the checkpoint that it was given.
    NotResumed(TaskKey),
    /// What a task was measured to use since it was told last. Told once: what is lost on the way is not counted.
    Usage(TaskKey, Box<UsageReport>),
    /// What the checks of a replica say: when that changes, and after each order to check it.
    Readiness(TaskKey, berth_types::Readiness),
    /// Figures that a process of a task has reported.
    Figures(TaskKey, berth_types::metric_series::FigureReport),
    /// A task can regroup: when it says so, and in each inventory.
    Membership(TaskKey, berth_types::Membership),
    /// What a task has imported: the same.
    Imports(TaskKey, Arc<crate::Imports>),
    /// The jobs for which the node is as ready as it will get: all of them, when that changes, and in each inventory.
    Standbys(Vec<JobId>),
    /// Answers [`Directive::describe`].
    Described(Box<berth_types::orphan::TaskDescription>),
    /// The tasks of this task's attempt have ended on the node, and its epilog is due or runs. Repeated in each session.
    Completing(TaskKey),
}

/// What an agent tells the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReport {
    /// True right after connecting and when asked: `events` holds the state of every task that the agent has.
    pub full_inventory: bool,
    /// Facts, in order.
    pub events: Vec<TaskEvent>,
}

/// Begins the reason with which a leader refuses an agent while another machine has its node's name.
pub const NAME_TAKEN: &str = "the name is taken";
