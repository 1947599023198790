//! What the log says. Commands are imperatives; only [`apply`](crate::apply) carries them out.
//!
//! The list is append-only: a variant keeps its position for ever and its fields never change (a new field is a new
//! variant), because old logs must read the same. Golden bytes in the codec's tests hold this.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{
    CheckpointKey, CheckpointRecord, Drain, Epoch, Evidence, Finding, Grant, HealthOrder, Identity,
    JobChange, JobId, JobSpec, MasterId, MasterInfo, NodeId, NodeSpec, PolicyChange, Progress,
    QueueChange, Rank, SecretChange, Sign, SupplyNote, TaskInventory, TaskKey, TaskPlacement,
    UsageReport, Workflow,
};
use serde::{Deserialize, Serialize};

/// Identifies who proposed an entry, so that the proposer finds the callers that wait for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProposalTag {
    /// A number drawn at each start of a master, so that a restarted one never mistakes an old entry for its own.
    pub proposer: u64,
    /// Counts up per proposer.
    pub seq: u64,
}

/// One log entry: commands that share a stamp and a durable flush.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Who proposed it.
    pub tag: ProposalTag,
    /// State time by the leader's count when it proposed. State time is the larger of this and the time before.
    pub stamp_ms: u64,
    /// Carried out in order.
    pub commands: Vec<Command>,
}

/// The newest cluster version that this binary can apply.
///
/// 1 knows everything up to [`Command::RevokeCertificates`], 2 health as well, 3 all commands up to [`Command::Speculate`], 4 and 5
/// what else has changed in what they do, and 5 [`Command::SetTime`]. 6 knows arrays, dependencies and [`Command::ChangeJob`]. 7 knows
/// setups, secrets and which jobs a node admits. 8 to 14 were [never released](berth_types::unreleased).
/// 15 knows what [`RELEASE_0_3`] lists, 16 what [`GUARANTEES_SINCE`] does, and 17 what [`REQUESTS_SINCE`] does.
/// 18 is [`RELEASE_0_5`]. Release `1d2f392` is 4, `539a154` is 7, `9fb97b12` is 15, and `499c9899` is 17.
pub const CLUSTER_VERSION: u32 = 18;
pub use berth_types::job_environment::SETUP_SINCE;
pub use berth_types::job_rules::{GUARANTEES_SINCE, RELEASE_0_3, RELEASE_0_5, REQUESTS_SINCE};

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster: its id and masters. Later ones are ignored.
    Bootstrap {
        /// Drawn once.
        cluster_id: u64,
        /// The first masters.
        masters: Vec<(MasterId, MasterInfo)>,
    },
    /// Accept a job.
    SubmitJob {
        /// Idempotency key (UUIDv7 as a number).
        key: u128,
        /// First 16 bytes of the SHA-256 of the encoded spec.
        hash: u128,
        /// The job.
        spec: Arc<JobSpec>,
    },
    /// Cancel a job.
    CancelJob {
        /// The job.
        job: JobId,
        /// Who asked.
        user: String,
    },
    /// Carry out part of a plan. Each bundle is accepted or rejected whole.
    ApplyPlan {
        /// Counts up per leader.
        plan: u64,
        /// In order.
        bundles: Vec<Bundle>,
    },
    /// A node came (back) into contact and has nothing running that should not.
    RegisterNode {
        /// What it offers.
        spec: Arc<NodeSpec>,
        /// Drawn at each start of the node's keeper: tells that tasks cannot have survived.
        incarnation: u64,
    },
    /// A node has been out of contact for too long.
    MarkNodeLost {
        /// Which.
        node: NodeId,
        /// For people.
        reason: String,
    },
    /// Nothing of what a lost node held can still run: its `fence` and `wait` jobs may start elsewhere.
    FenceNode {
        /// Which.
        node: NodeId,
        /// True if an operator said so: then `wait` jobs are released too.
        by_operator: bool,
    },
    /// Take a node out of service or put it back.
    SetDrain {
        /// Which.
        node: NodeId,
        /// What for; `None` puts it back.
        drain: Option<Drain>,
    },
    /// What an agent said of its tasks. States of superseded attempts change nothing.
    RecordTasks {
        /// The node that said so.
        node: NodeId,
        /// In order.
        tasks: Vec<(TaskKey, TaskInventory)>,
    },
    /// A checkpoint was verified.
    RecordCheckpoint {
        /// The job.
        job: JobId,
        /// The checkpoint; only the current epoch's count.
        record: CheckpointRecord,
        /// The program saves on request, but made this checkpoint unasked and trains on. It answers no request.
        /// Only from cluster version 16 on.
        #[serde(default)]
        trains_on: bool,
    },
    /// A registered checkpoint turned out damaged.
    RejectCheckpoint {
        /// The job.
        job: JobId,
        /// The attempt that wrote it.
        epoch: Epoch,
        /// Its step.
        step: u64,
        /// What is wrong.
        reason: String,
    },
    /// Newest progress of many jobs, coalesced.
    RecordProgress {
        /// Of the current attempts only.
        progress: Vec<(JobId, Epoch, Progress)>,
    },
    /// An attempt ran longer than its time limit.
    ExpireAttempt {
        /// The job.
        job: JobId,
        /// The attempt.
        epoch: Epoch,
    },
    /// A `start_now` job could not start.
    RejectJob {
        /// The job.
        job: JobId,
        /// Why not.
        reason: String,
    },
    /// Where a master listens; `None` once it is gone.
    SetMaster {
        /// Which.
        id: MasterId,
        /// Where.
        info: Option<MasterInfo>,
    },
    /// All masters can apply this format: opens what is gated behind it.
    SetClusterVersion {
        /// The version.
        version: u32,
    },
    /// Number a certificate, which a master then signs.
    IssueCertificate {
        /// For whom.
        identity: Identity,
        /// How long it is to be good.
        lifetime_ms: u64,
        /// By what right.
        grant: Grant,
    },
    /// Every certificate that an identity holds is no longer good.
    RevokeCertificates {
        /// Whose.
        identity: Identity,
    },
    /// What was seen of a node's health.
    RecordHealth {
        /// Which.
        node: NodeId,
        /// In order.
        findings: Vec<Finding>,
    },
    /// An operator takes a GPU or a node out of service, or wants it back.
    OrderHealth {
        /// The node.
        node: NodeId,
        /// One of its GPUs, by index in its offer; the whole node if `None`.
        gpu: Option<u16>,
        /// What to do.
        order: HealthOrder,
    },
    /// The time of a health record may have come: it is tested, or forgiven.
    ReviewHealth {
        /// The node.
        node: NodeId,
        /// One of its GPUs; the node's own record if `None`.
        gpu: Option<u16>,
    },
    /// Set rules of a queue.
    SetQueue {
        /// Its name.
        name: String,
        /// What is to be different.
        change: QueueChange,
    },
    /// A queue has no rules of its own any more.
    DeleteQueue {
        /// Its name.
        name: String,
    },
    /// What a leader saw of an attempt's pace, or did about it.
    RecordPace {
        /// The job.
        job: JobId,
        /// The attempt.
        epoch: Epoch,
        /// What.
        note: PaceNote,
        /// The same for people, with the figures.
        text: String,
    },
    /// Give a job another number of workers.
    ScaleJob {
        /// The job.
        job: JobId,
        /// Index into its groups.
        group: u16,
        /// Fewest workers that make sense.
        min_workers: u32,
        /// Most workers that help.
        max_workers: u32,
        /// Who asked.
        user: String,
    },
    /// Slow ranks have held up an attempt.
    RecordStraggling {
        /// The job.
        job: JobId,
        /// For how long.
        waited: Straggling,
    },
    /// What a node has of jobs' checkpoints on its own disk.
    RecordCopy {
        /// The node.
        node: NodeId,
        /// What is new.
        note: CopyNote,
    },
    /// Change how much say the learned policy has, or by which artifact.
    ChangePolicy(PolicyOrder),
    /// The learned policy decides no more, but is still asked.
    DemotePolicy {
        /// The [`Rollout::serial`](crate::Rollout::serial) of what it did worse under.
        serial: u64,
        /// Why, for people.
        reason: String,
    },
    /// Run a second copy of a task that takes long, or stop one.
    Speculate(SpeculationOrder),
    /// State time does not agree with the masters' clocks: it is this from now on, and what is measured in it moves along, so
    /// that nothing lasts longer or ends earlier for it.
    SetTime {
        /// What the clocks say.
        now_ms: u64,
    },
    /// Somebody wants something of a job.
    ChangeJob(JobOrder),
    /// Sets or deletes a secret.
    ChangeSecret(SecretChange),
    /// An image was imported, or a node has other datasets.
    RecordSupply(SupplyNote),
    /// Accept several jobs, all or none.
    SubmitWorkflow(WorkflowOrder),
    /// An attempt's program has begun its work without reading the checkpoint that it was given.
    RecordFreshStart {
        /// The job.
        job: JobId,
        /// The attempt.
        epoch: Epoch,
    },
    /// What current attempts were measured to use since it was recorded last.
    RecordUsage(Vec<(JobId, Epoch, UsageReport)>),
    /// What the leader's policy has learned, by key. Only policies can read it.
    RecordNotes(Vec<(String, Vec<u8>)>),
    /// The candidate that is being tried has done well, and takes its next step.
    AdvanceTrial {
        /// The [`Rollout::serial`](crate::Rollout::serial) that it has done so under.
        serial: u64,
        /// What was seen, for people.
        reason: String,
    },
    /// Something about services.
    Serve(ServiceOrder),
    /// Figures that the newest attempts of jobs have reported.
    RecordFigures(Vec<(JobId, Epoch, berth_types::metric_series::Points)>),
    /// Something about messages.
    OrderMessages(berth_types::notifications::MessageOrder),
    /// The next step of an attempt that regroups.
    Regroup(RegroupOrder),
    /// Set nodes aside, or change the reservation of that name.
    SetWindow(Arc<berth_types::Window>),
    /// End the reservation of this name.
    DeleteWindow(String),
    /// What a bridge has seen in Kubernetes.
    RecordPods(Box<berth_types::pods::PodReport>),
    /// These waiting jobs would run now but for later submissions.
    RecordTurns(Vec<JobId>),
    /// An attempt has not saved in time on request, so the eviction that waits for that is called off.
    WithdrawEviction {
        /// The job.
        job: JobId,
        /// The attempt.
        epoch: Epoch,
    },
    /// The same script under another key.
    ResealScript(berth_types::secret::SealedScript),
    /// A node has these tasks, which were started after the backup from which the cluster was restored.
    RecordOrphans(NodeId, Vec<berth_types::orphan::TaskDescription>),
    /// Each of these pending jobs goes to another of the queues that it names.
    MoveJobs(Vec<(JobId, String)>),
    /// A step in a node's life.
    OrderNode(NodeId, NodeOrder),
    /// Replace all queues, teams and QOS, if they still have this revision.
    ApplyConfig(Arc<berth_types::SiteConfig>, Option<u64>),
    /// Repeating reservations that are over move on to their next time.
    RenewWindows,
    /// A step of an operation that any leader must be able to finish.
    RecordOperation(crate::operations::OperationStep),
    /// Others backfill ahead of these waiting jobs by predicted runtimes. Each comes with its predicted wait, in milliseconds.
    OpenBackfillWindows(Vec<(JobId, u64)>),
}

/// About a node. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeOrder {
    /// What an operator wants.
    Change(berth_types::NodeChange),
    /// It takes no new work, so that it can reboot.
    DrainForReboot,
    /// It is idle, and its agent is told to reboot.
    BeginReboot,
    /// It has rebooted, and passed its health check.
    EndReboot,
    /// It shuts down: its jobs are evicted, whether or not they fit elsewhere.
    Vacate,
}

/// A leader's order about an attempt that regroups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegroupOrder {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// The generation that the leader has seen; 0 before the first.
    pub generation: u32,
    /// What to do.
    pub step: RegroupStep,
}

/// Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegroupStep {
    /// All tasks have said that they can regroup.
    Open {
        /// See [`Generation::survives`](berth_types::Generation::survives).
        survives: bool,
    },
    /// These tasks are ready, and become members of the next generation.
    Admit(Vec<Rank>),
    /// All members have entered it.
    Settle {
        /// For how long that has kept them from training.
        pause_ms: u64,
    },
    /// What was under way will not come to an end, for this reason.
    GiveUp(String),
}

/// About services. Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceOrder {
    /// The load of a service needs so many replicas.
    SetReplicas {
        /// The service.
        job: JobId,
        /// Held within what its spec allows.
        wanted: u32,
        /// Why, for people.
        because: String,
    },
    /// What the checks of a replica say.
    RecordReadiness {
        /// The replica.
        job: JobId,
        /// Its attempt.
        epoch: Epoch,
        /// What they say.
        readiness: berth_types::Readiness,
    },
    /// A service has reached its time limit.
    Expire(JobId),
    /// Adds or deletes a key.
    ChangeKey(berth_types::AccessKey),
    /// A replica gets a successor, and is cancelled once that is ready.
    Replace(JobId),
    /// What the checks of a role's task say, or that its time to start is over.
    RecordRoleReadiness(TaskKey, berth_types::Readiness),
    /// Requests and tokens that gateways have counted by API key.
    RecordKeyUsage(Vec<berth_types::gateway::KeyUsage>),
    /// An idle replica is cancelled, and its service has one fewer, unless that is below its minimum.
    Release {
        /// The replica.
        replica: JobId,
        /// Why, for people.
        because: String,
    },
    /// The first replica of a new version is, or is no longer, a canary: the old version stays whole meanwhile.
    SetCanary(JobId, bool),
    /// A new version fails its requests, for this reason, so the one before goes on.
    RollBack(JobId, String),
    /// Changes an API key's scope or expiry.
    UpdateKey(berth_types::gateway::KeyUpdate),
    /// A replica has failed its liveness probe, and runs on only for its requests in flight. It gets a successor meanwhile.
    RecordUnresponsive(JobId, Epoch),
}

/// Jobs that are accepted together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowOrder {
    /// Idempotency key (UUIDv7 as a number).
    pub key: u128,
    /// Of the workflow as it was sent.
    pub hash: u128,
    /// The jobs.
    pub workflow: Arc<Workflow>,
    /// The jobs that are meant by names that mean none of the workflow.
    pub earlier: BTreeMap<String, JobId>,
}

/// What somebody wants of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOrder {
    /// The job.
    pub job: JobId,
    /// What is to be different.
    pub change: JobChange,
    /// Who asks.
    pub user: String,
}

/// A leader's order about the copy of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpeculationOrder {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// What to do.
    pub change: SpeculationChange,
    /// Why, for people: the evidence and the price.
    pub because: String,
}

/// About the copy of a task. Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpeculationChange {
    /// Run the task of this rank here, too.
    Start(TaskPlacement),
    /// Stop the copy of this rank.
    Stop(Rank),
}

/// What slow ranks cost an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Straggling {
    /// The attempt.
    pub epoch: Epoch,
    /// Since when it is counted.
    pub since_ms: u64,
    /// How much of that time was waiting for them.
    pub lost_ms: u64,
}

/// What is new of checkpoints on a node's disk. Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyNote {
    /// Other nodes fetch them there, `host:port`; nowhere if empty.
    Served(String),
    /// A task wrote one.
    Written(CheckpointKey),
    /// One was copied from another node.
    Copied(CheckpointKey),
    /// One is not there any more.
    Lost(CheckpointKey),
}

/// An operator's order about the learned policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PolicyOrder {
    /// What is to be different.
    pub change: PolicyChange,
    /// Why, for people.
    pub reason: String,
    /// Who asked.
    pub user: String,
}

/// What there is to tell of an attempt's pace. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaceNote {
    /// A rank holds the others up, or all are slower than before.
    Slow,
    /// That is over.
    Recovered,
    /// Something is done about it.
    Cured,
    /// No rank makes steps.
    Hangs,
    /// It has hung for too long: the attempt ends.
    Hung,
}

fn config_since(config: &berth_types::SiteConfig) -> u32 {
    match config.queues.values().any(|queue| queue.terms.need_0_5()) {
        true => RELEASE_0_5,
        false => REQUESTS_SINCE,
    }
}

impl Command {
    /// The cluster version from which on it may be proposed: older binaries cannot apply it.
    pub fn since(&self) -> u32 {
        match self {
            Command::Bootstrap { .. } => 0,
            Command::RecordOperation(_) | Command::OpenBackfillWindows(_) => RELEASE_0_5,
            Command::ApplyConfig(config, _) => config_since(config),
            Command::RenewWindows => REQUESTS_SINCE,
            Command::RecordPods(report) if report.since() > RELEASE_0_3 => report.since(),
            Command::SetWindow(window) if window.repeat_ms > 0 => REQUESTS_SINCE,
            Command::MoveJobs(_) | Command::OrderNode(..) => REQUESTS_SINCE,
            Command::RecordHealth { findings, .. } if findings.iter().any(is_of_17) => {
                REQUESTS_SINCE
            }
            Command::Serve(order) => order.since(),
            Command::ResealScript(_) | Command::RecordOrphans(..) => GUARANTEES_SINCE,
            Command::RecordTurns(_) | Command::WithdrawEviction { .. } => GUARANTEES_SINCE,
            Command::Regroup(_)
            | Command::RecordPods(_)
            | Command::SetWindow(_)
            | Command::DeleteWindow(_)
            | Command::RecordFigures(_)
            | Command::OrderMessages(_)
            | Command::RecordFreshStart { .. }
            | Command::RecordUsage(_)
            | Command::RecordNotes(_)
            | Command::AdvanceTrial { .. } => RELEASE_0_3,
            Command::IssueCertificate { identity, .. }
            | Command::RevokeCertificates { identity } => identity.role.since(),
            Command::SubmitJob { spec, .. } if spec.since() > 1 => spec.since(),
            Command::ChangeSecret(_) | Command::RecordSupply(_) => SETUP_SINCE,
            Command::ChangeJob(order) => order.change.since(),
            Command::SubmitWorkflow(order) => order.workflow.since(),
            Command::SetQueue { change, .. } => change.since(),
            Command::ChangePolicy(order) => order.change.since(),
            Command::SubmitJob { .. }
            | Command::CancelJob { .. }
            | Command::ApplyPlan { .. }
            | Command::RegisterNode { .. }
            | Command::MarkNodeLost { .. }
            | Command::FenceNode { .. }
            | Command::SetDrain { .. }
            | Command::RecordTasks { .. }
            | Command::RecordCheckpoint { .. }
            | Command::RejectCheckpoint { .. }
            | Command::RecordProgress { .. }
            | Command::ExpireAttempt { .. }
            | Command::RejectJob { .. }
            | Command::SetMaster { .. }
            | Command::SetClusterVersion { .. } => 1,
            // A GPU that will fail rests longer since then.
            Command::RecordHealth { findings, .. }
                if findings.iter().any(|finding| finding.evidence.is_trend()) =>
            {
                3
            }
            Command::RecordHealth { findings, .. } if findings.iter().any(is_newer) => 3,
            Command::RecordHealth { .. }
            | Command::OrderHealth { .. }
            | Command::ReviewHealth { .. } => 2,
            Command::DeleteQueue { .. } | Command::ScaleJob { .. } => 3,
            Command::Speculate { .. } => 3,
            Command::RecordPace { .. } | Command::RecordStraggling { .. } => 3,
            Command::RecordCopy { .. } | Command::DemotePolicy { .. } => 3,
            Command::SetTime { .. } => 5,
        }
    }
}

impl ServiceOrder {
    fn since(&self) -> u32 {
        match self {
            Self::ChangeKey(key) if key.is_restricted() => REQUESTS_SINCE,
            Self::RecordRoleReadiness(..)
            | Self::RecordKeyUsage(_)
            | Self::Release { .. }
            | Self::SetCanary(..)
            | Self::RollBack(..) => REQUESTS_SINCE,
            Self::Replace(_) => GUARANTEES_SINCE,
            Self::UpdateKey(_) | Self::RecordUnresponsive(..) => RELEASE_0_5,
            _ => RELEASE_0_3,
        }
    }
}

fn is_of_17(finding: &Finding) -> bool {
    matches!(
        finding.evidence,
        Evidence::Warning { .. } | Evidence::DriverError { .. }
    )
}

/// Evidence that came later than the rest.
fn is_newer(finding: &Finding) -> bool {
    match &finding.evidence {
        Evidence::Sign { sign, .. } => *sign == Sign::SlowsJobs,
        Evidence::Occupied { .. } => true,
        _ => false,
    }
}

/// The atomic unit of a plan: evictions and the starts that they serve.
///
/// If there are evictions, the starts' GPUs are kept in a [`Reservation`](crate::Reservation) until they are
/// vacated; the planner starts the jobs then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// Attempts to stop.
    pub evictions: Vec<Eviction>,
    /// Jobs to start.
    pub starts: Vec<Start>,
}

/// An attempt to stop in favour of something else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    /// The job.
    pub job: JobId,
    /// Its current attempt.
    pub epoch: Epoch,
    /// Why.
    pub reason: String,
    /// Tasks that go on, so that the attempt regroups instead. They are the first places of the job's start in the same bundle.
    #[serde(default)]
    pub keeps: Vec<Rank>,
    /// The attempt stops only at a checkpoint that it has just completed. From cluster version 16 on.
    #[serde(default)]
    pub at_checkpoint: bool,
}

/// A job to start in these places.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// The job.
    pub job: JobId,
    /// The new attempt's epoch: [`State::next_epoch`](crate::State::next_epoch).
    pub epoch: Epoch,
    /// Where each task goes, by rank from 0 without gaps, groups in the spec's order.
    pub placements: Vec<TaskPlacement>,
    /// Port on rank 0's node.
    pub master_port: u16,
    /// Why there, in the policy's words.
    pub because: String,
    /// The job whose GPUs these are, and stay.
    #[serde(default)]
    pub beside: Option<JobId>,
}
