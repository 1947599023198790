//! What clients ask a cluster and what it answers, free of any wire format.
//!
//! Any master accepts any [`Request`]; followers pass it to the leader as it is, so these types are also what travels
//! between masters.

mod cluster;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::attempt::PastAttempt;
use crate::identity::{CertificateView, Grant, Identity};
use crate::{
    Attempt, CheckpointPlaces, CheckpointRecord, Dependency, Element, Epoch, Fault, HealthOrder,
    Import, JobChange, JobId, JobLedger, JobSpec, JobState, MasterId, NodeId, Outcome,
    PolicyChange, PolicyExplanation, PolicyView, QueueChange, QueueView, Rank, Report,
    SealedSecret, SecretChange, SupplyNote, Workflow,
};

pub use cluster::{MasterView, NodeCounts, NodeView, StatusView};

/// Most jobs or events in one page of an answer.
pub const MAX_PAGE: u32 = 1_000;

/// A call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Submit a job. The same key with the same payload is the same submission.
    Submit {
        /// UUIDv7 as a number.
        key: u128,
        /// The job.
        spec: Arc<JobSpec>,
    },
    /// Cancel a job; cancelling a finished or cancelled one changes nothing and says so.
    Cancel {
        /// The job.
        job: JobId,
        /// Who asks.
        user: String,
    },
    /// One job, finished ones too.
    GetJob {
        /// The job.
        job: JobId,
    },
    /// Jobs, unfinished first, newest first.
    ListJobs(JobFilter),
    /// Why a job waits, or sits where it sits.
    Why {
        /// The job.
        job: JobId,
    },
    /// All nodes.
    ListNodes,
    /// One node by name.
    GetNode {
        /// Its name.
        name: String,
    },
    /// Take a node out of service, or put it back.
    SetDrain {
        /// Its name.
        name: String,
        /// What for; `None` puts it back.
        drain: Option<Drain>,
    },
    /// Say that a lost node is certainly not running anything.
    FenceNode {
        /// Its name.
        name: String,
    },
    /// The cluster at a glance.
    Status,
    /// Events from `since_seq` on, oldest first.
    Events {
        /// First sequence number wanted.
        since_seq: u64,
        /// At most so many, up to [`MAX_PAGE`].
        limit: u32,
    },
    /// Where the log files of a task are.
    LocateLogs {
        /// The job.
        job: JobId,
        /// Which attempt; the newest if `None`.
        epoch: Option<Epoch>,
        /// Which task.
        rank: Rank,
    },
    /// Let a new master join as a learner and become a voter when it has caught up.
    AddMaster {
        /// A new id, never used before.
        id: MasterId,
        /// Where it listens.
        info: MasterInfo,
        /// The master whose place it takes, if any: removed once the new one votes.
        replaces: Option<MasterId>,
    },
    /// Remove a master.
    RemoveMaster {
        /// Which.
        id: MasterId,
    },
    /// A consistent copy of the replicated state, for `backup` and `what-if`.
    Snapshot,
    /// Record a new certificate, which the master that took the call then signs.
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
    /// Certificates on record that have not expired.
    ListCertificates,
    /// Take a node or one of its GPUs out of service, or return it. Told apart from a drain by what ends it: a test.
    SetHealth {
        /// The node's name.
        name: String,
        /// Index or UUID of one GPU; the whole node if `None`.
        gpu: Option<String>,
        /// What to do.
        order: HealthOrder,
    },
    /// What the GPU time that a job held was for.
    GetLedger {
        /// The job.
        job: JobId,
    },
    /// What the GPU time of the whole cluster was for.
    Report {
        /// In how many milliseconds up to now.
        last_ms: u64,
    },
    /// All queues that have rules, and `default`.
    ListQueues,
    /// Set some of a queue's rules. A queue that had none gets the usual ones for the rest.
    SetQueue {
        /// Its name.
        name: String,
        /// What is to change.
        change: QueueChange,
    },
    /// A queue's rules end; its jobs belong to `default` then.
    DeleteQueue {
        /// Its name.
        name: String,
    },
    /// Give an unfinished job another number of workers. One that runs moves to it once there is room.
    Scale {
        /// The job.
        job: JobId,
        /// One of its groups; may be left out if there is only one.
        group: Option<String>,
        /// Fewest workers that make sense.
        min_workers: u32,
        /// Most workers that help.
        max_workers: u32,
        /// Who asks.
        user: String,
    },
    /// How much say the learned policy has, and what came of it.
    GetPolicy,
    /// Another mode or artifact of the learned policy.
    ChangePolicy {
        /// What is to be different.
        change: PolicyChange,
        /// Why, for people.
        reason: String,
        /// Who asks.
        user: String,
    },
    /// Why the learned policy wants what it wants for a job.
    ExplainPolicy {
        /// The job.
        job: JobId,
    },
    /// Hold, release or requeue a job, or change an array.
    ChangeJob {
        /// The job.
        job: JobId,
        /// What is to be different.
        change: JobChange,
        /// Who asks.
        user: String,
    },
    /// Set or delete a secret.
    ChangeSecret(SecretChange),
    /// Secrets, sealed.
    ListSecrets {
        /// Whose; everybody's if `None`.
        user: Option<String>,
    },
    /// From a master itself: what a node has told it.
    RecordSupply(SupplyNote),
    /// From a master itself: jobs that wait for their images.
    ListImports,
    /// From a master itself: the uploads that unfinished jobs need.
    ListUploads,
    /// Submit several jobs, all or none. The same key with the same workflow is the same submission.
    SubmitWorkflow {
        /// UUIDv7 as a number.
        key: u128,
        /// The jobs.
        workflow: Arc<Workflow>,
        /// What the master that took the call has found for names that mean no job of the workflow. A repeated call may find
        /// others, and is the same submission.
        earlier: BTreeMap<String, JobId>,
    },
    /// Services that are not over.
    ListServices,
    /// From a gateway: what it has counted, for where requests go.
    Route(Box<crate::GatewayReport>),
    /// Add or delete a key to a user's services.
    ChangeKey(crate::AccessKey),
    /// The keys of a user.
    ListKeys {
        /// Whose.
        user: String,
    },
    /// The cluster's GPUs.
    Overview(crate::views::OverviewRequest),
    /// How a job does over time.
    GetCurves {
        /// The job.
        job: JobId,
    },
    /// Who held which GPU.
    ListHoldings(crate::views::HoldingsRequest),
    /// From a master itself: the certificates on record of the people with this name.
    FindPerson {
        /// The name.
        name: String,
    },
    /// Something about messages.
    OrderMessages(crate::messages::MessageOrder),
    /// What a user has asked to be told of.
    GetSubscription {
        /// Who.
        user: String,
    },
    /// From a master itself: messages that wait, oldest first.
    ListMessages {
        /// Only those with a larger id.
        after: u64,
    },
    /// Set nodes aside, or change the reservation of that name.
    SetWindow(Arc<crate::Window>),
    /// End the reservation of this name.
    DeleteWindow(String),
    /// Reservations that are not over.
    ListWindows,
    /// From a bridge: jobs of pods, and nodes.
    ListPods(crate::pods::PodQuery),
    /// From a bridge: what it has seen.
    ReportPods(Box<crate::pods::PodReport>),
    /// From a master itself: a page of the scripts of unfinished jobs, sealed.
    ListScripts {
        /// Only of jobs with a larger id.
        after: JobId,
    },
    /// From a master itself: the same script under another key.
    ResealScript(crate::secret::SealedScript),
}

/// Which jobs to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFilter {
    /// Only these states; all if empty.
    pub states: Vec<JobState>,
    /// Only this user's.
    pub user: Option<String>,
    /// Only this queue's.
    pub queue: Option<String>,
    /// Only names that start so.
    pub name_prefix: Option<String>,
    /// Only ids whose decimal form starts so.
    pub id_prefix: Option<String>,
    /// Finished ones too.
    pub finished: bool,
    /// Continue after this token of the page before.
    pub page_token: Option<u64>,
    /// At most so many, up to [`MAX_PAGE`]; 0 is the default of 100.
    pub limit: u32,
    /// The elements of this array or the replicas of this service, which are left out otherwise.
    #[serde(default)]
    pub array: Option<JobId>,
    /// Only jobs that were submitted together under this name.
    #[serde(default)]
    pub workflow: Option<String>,
    /// Jobs that wait come in the order of their turn, instead of the newest first.
    #[serde(default)]
    pub in_turn: bool,
    /// Elements of arrays too, without naming one.
    #[serde(default)]
    pub elements: bool,
    /// With the records of steps, which lists leave out otherwise.
    #[serde(default)]
    pub steps: bool,
}

/// A node is to be taken out of service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Why, for people.
    pub reason: String,
    /// Move running jobs away instead of letting them finish.
    pub evict: bool,
}

/// Where a master listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterInfo {
    /// `host:port` of its gRPC service, for clients, agents and other masters.
    pub address: String,
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// To `Submit`.
    Submitted {
        /// The job's id.
        job: JobId,
        /// True if this key had been used for it before.
        duplicate: bool,
    },
    /// Done (cancel, drain, members, …), with a sentence for people.
    Done(String),
    /// To `GetJob`.
    Job(Box<JobView>),
    /// To `ListJobs`.
    Jobs {
        /// The page.
        jobs: Vec<JobView>,
        /// Where the next page starts, if there is one.
        next: Option<u64>,
    },
    /// To `Why`.
    Why(WhyView),
    /// To `ListNodes` and `GetNode`.
    Nodes(Vec<NodeView>),
    /// To `Status`.
    Status(Box<StatusView>),
    /// To `Events`.
    Events {
        /// The page.
        events: Vec<Event>,
        /// Sequence number to ask for next.
        next_seq: u64,
    },
    /// To `LocateLogs`.
    Logs {
        /// The node that has them.
        node: NodeId,
        /// Its name.
        node_name: String,
        /// The attempt.
        epoch: Epoch,
        /// True if the task can still write.
        live: bool,
    },
    /// To `Snapshot`: encoded replicated state, and the log index it stands at.
    Snapshot {
        /// Log index.
        index: u64,
        /// Encoded by the core's codec.
        data: Vec<u8>,
    },
    /// The call failed and changed nothing.
    Error(ApiError),
    /// To `IssueCertificate`.
    CertificateIssued {
        /// The certificate's number.
        serial: u64,
        /// State time.
        issued_ms: u64,
        /// When it ends.
        expires_ms: u64,
    },
    /// To `ListCertificates`.
    Certificates(Vec<CertificateView>),
    /// To `GetLedger`.
    Ledger(JobLedger),
    /// To `Report`.
    Report(Report),
    /// To `ListQueues`, by name.
    Queues(Vec<QueueView>),
    /// To `GetPolicy`.
    Policy(Box<PolicyView>),
    /// To `ExplainPolicy`.
    PolicyExplained(Box<PolicyExplanation>),
    /// To [`Request::ListSecrets`].
    Secrets(Vec<SealedSecret>),
    /// To [`Request::ListImports`].
    Imports(Vec<Import>),
    /// To [`Request::ListUploads`]: user and index of each.
    Uploads(Vec<(String, String)>),
    /// To [`Request::SubmitWorkflow`].
    WorkflowSubmitted(Accepted),
    /// To [`Request::Route`].
    Routes(crate::Routes),
    /// To [`Request::ListKeys`].
    Keys(Vec<crate::AccessKey>),
    /// To [`Request::Overview`].
    Overview(Box<crate::views::Overview>),
    /// To [`Request::GetCurves`].
    Curves(Box<crate::views::JobCurves>),
    /// To [`Request::ListHoldings`].
    Holdings(crate::views::Holdings),
    /// To [`Request::GetSubscription`].
    Subscription(crate::messages::Subscription),
    /// To [`Request::ListMessages`].
    Messages(Vec<crate::messages::Message>),
    /// To [`Request::ListWindows`].
    Windows(Vec<crate::Window>),
    /// To [`Request::ListPods`].
    Pods(Box<crate::pods::PodWork>),
    /// To [`Request::ListScripts`]; empty after the last page.
    Scripts(Vec<crate::secret::SealedScript>),
}

/// A workflow that the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// What its jobs have as [`StartRules::workflow`](crate::StartRules::workflow).
    pub workflow: String,
    /// The ids of its jobs, as they were given.
    pub jobs: Vec<JobId>,
    /// True if this key had been used for it before.
    pub duplicate: bool,
}

/// Why a call failed; maps one to one to a gRPC status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    /// Class of the error.
    pub kind: ErrorKind,
    /// Machine-readable reason, upper case, such as `JOB_NOT_FOUND`. Stable.
    pub reason: String,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub hint: String,
    /// The fields at fault: path, what is wrong, what would be right.
    pub fields: Vec<(String, String, String)>,
}

/// Class of an [`ApiError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request itself is wrong.
    InvalidArgument,
    /// What it names does not exist.
    NotFound,
    /// It contradicts what exists (a key used with another payload, a master that exists).
    AlreadyExists,
    /// Not in this state.
    FailedPrecondition,
    /// A limit is reached; try later.
    ResourceExhausted,
    /// No leader, leadership lost on the way; try again with the same key.
    Unavailable,
    /// Berth is at fault.
    Internal,
    /// The caller did not say who it is, or what says so is no longer good.
    Unauthenticated,
    /// The caller may not do this.
    PermissionDenied,
}

impl ApiError {
    /// An error of `kind`.
    pub fn new(
        kind: ErrorKind,
        reason: &str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            reason: reason.to_owned(),
            message: message.into(),
            hint: hint.into(),
            fields: Vec::new(),
        }
    }

    /// An error for every fault of a request.
    pub fn faults(reason: &str, faults: Vec<Fault>) -> Self {
        let message = faults
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("; ");
        let fields = faults
            .into_iter()
            .map(|f| (f.field, f.what, f.hint))
            .collect();
        let hint = "correct the fields named and submit again".to_owned();
        Self {
            kind: ErrorKind::InvalidArgument,
            reason: reason.to_owned(),
            message,
            hint,
            fields,
        }
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.message)
    }
}

impl std::error::Error for ApiError {}

/// The newest progress that a job reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Steps done.
    pub step: u64,
    /// Samples seen.
    pub samples: u64,
    /// Loss in millionths.
    pub loss_micros: Option<i64>,
    /// Duration of the last step in microseconds.
    pub step_us: Option<u64>,
    /// When it was reported.
    pub at_ms: u64,
}

/// A job as shown to people and scripts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    /// Its id.
    pub id: JobId,
    /// What was submitted.
    pub spec: Arc<JobSpec>,
    /// Where it is in its life.
    pub state: JobState,
    /// Machine-readable reason while it waits (`Resources`, `Priority`, …, Slurm's names where the meaning is the
    /// same), or for its end; empty if there is nothing to say.
    pub reason: String,
    /// The same for people.
    pub reason_text: String,
    /// When it was accepted.
    pub submitted_ms: u64,
    /// When its first attempt was placed.
    pub started_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// How it ended.
    pub outcome: Option<Outcome>,
    /// The current attempt.
    pub attempt: Option<Attempt>,
    /// Attempts before, oldest first, the newest 16.
    pub past: Vec<PastAttempt>,
    /// Restarts charged to its budget.
    pub restarts: u32,
    /// Registered checkpoints, newest first.
    pub checkpoints: Vec<CheckpointRecord>,
    /// Where those lie that nodes have on their own disks.
    pub places: Vec<CheckpointPlaces>,
    /// Newest progress.
    pub progress: Option<Progress>,
    /// Names of the nodes that appear in its attempts.
    pub node_names: BTreeMap<NodeId, String>,
    /// How long it would take to be as far again, were it stopped now; `None` unless it runs or waits for a
    /// lost node.
    #[serde(default)]
    pub at_stake_ms: Option<u64>,
    /// True if it would be asked for a checkpoint before it is moved.
    #[serde(default)]
    pub saves_first: bool,
    /// How far its elements are, if it is an array.
    #[serde(default)]
    pub array: Option<ArrayView>,
    /// Which element of which array it is.
    #[serde(default)]
    pub element: Option<Element>,
    /// Jobs that it still waits for.
    #[serde(default)]
    pub waits_for: Vec<Dependency>,
    /// Its values, if it is an element of an array with parameters.
    #[serde(default)]
    pub parameters: BTreeMap<String, String>,
    /// Its replicas, if it is a service.
    #[serde(default)]
    pub service: Option<Box<crate::ServiceView>>,
    /// The service that it is a replica of.
    #[serde(default)]
    pub replica_of: Option<JobId>,
    /// The newest value of each figure that it has reported.
    #[serde(default)]
    pub figures: BTreeMap<String, crate::curves::Figure>,
    /// When the policy expects it to start.
    #[serde(default)]
    pub expected: Option<ExpectedStart>,
    /// Thousandths of GPUs that it holds on loan.
    #[serde(default)]
    pub lent_milligpu: u64,
    /// Its newest steps, oldest first.
    #[serde(default)]
    pub steps: Vec<crate::StepRecord>,
    /// Who has cancelled it, if it is a batch job.
    #[serde(default)]
    pub cancelled_by: String,
    /// Its position in the planner's order, from 1, if it is among the first jobs that wait for resources.
    #[serde(default)]
    pub position: Option<u32>,
}

impl JobView {
    /// A job that waits, and of which nothing else is known.
    pub fn new(id: JobId, spec: Arc<JobSpec>) -> Self {
        Self {
            id,
            spec,
            state: JobState::Pending,
            reason: String::new(),
            reason_text: String::new(),
            submitted_ms: 0,
            started_ms: None,
            ended_ms: None,
            outcome: None,
            attempt: None,
            past: Vec::new(),
            restarts: 0,
            checkpoints: Vec::new(),
            places: Vec::new(),
            progress: None,
            node_names: BTreeMap::new(),
            at_stake_ms: None,
            saves_first: false,
            array: None,
            element: None,
            waits_for: Vec::new(),
            parameters: BTreeMap::new(),
            service: None,
            replica_of: None,
            lent_milligpu: 0,
            figures: BTreeMap::new(),
            expected: None,
            steps: Vec::new(),
            cancelled_by: String::new(),
            position: None,
        }
    }
}

/// How far the elements of an array are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayView {
    /// Elements that wait.
    pub pending: u32,
    /// Elements that have places.
    pub running: u32,
    /// Elements that ended well.
    pub completed: u32,
    /// Elements that failed.
    pub failed: u32,
    /// Elements that were cancelled.
    pub cancelled: u32,
    /// Elements that ran out of time.
    pub timed_out: u32,
    /// Most elements that have places at a time; 0 if that does not matter.
    pub limit: u32,
    /// Positions below this one are of elements that have become jobs, with the array's id, 1 and the position as their ids.
    pub jobs: u32,
    /// Positions from `jobs` on of elements that were cancelled.
    #[serde(default)]
    pub skipped: crate::Indices,
}

/// The answer to `why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyView {
    /// The job.
    pub job: JobId,
    /// Where it is in its life.
    pub state: JobState,
    /// The one reason, machine-readable.
    pub reason: String,
    /// The one reason, for people.
    pub text: String,
    /// The nearest change that would start it; empty if it runs or is over.
    pub unblock: String,
    /// Jobs ahead of it in the queue, if it waits.
    pub ahead: Option<u32>,
    /// What was looked at: a line per group of equal nodes, such as `12 nodes a100x8: 3 GPUs free of 96, needs 4 on one node`.
    pub evidence: Vec<String>,
    /// How the policy ranks it, if it waits and the policy says.
    #[serde(default)]
    pub turn: String,
    /// When the policy expects it to start.
    #[serde(default)]
    pub expected: Option<ExpectedStart>,
}

/// When a job is expected to start, and how far such estimates were off on this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedStart {
    /// As likely earlier as later.
    pub at_ms: u64,
    /// Four of five jobs started within the times that were given here; none before enough were seen to start.
    pub between_ms: Option<(u64, u64)>,
    /// Estimates that were compared with the real start.
    pub measured: u64,
}

/// Something that happened, as committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Counted from 1 over the cluster's life.
    pub seq: u64,
    /// State time.
    pub at_ms: u64,
    /// What kind, such as `job.submitted`. Stable.
    pub kind: String,
    /// The job concerned.
    pub job: Option<JobId>,
    /// The node concerned.
    pub node: Option<NodeId>,
    /// For people.
    pub text: String,
}
