//! What clients ask a cluster and what it answers, free of any wire format.
//!
//! Any master accepts any [`Request`]; followers pass it to the leader as it is, so these types are also what travels
//! between masters.

mod cluster;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::identity::{CertificateView, Grant, Identity};
use berth_types::{
    ApiError, Drain, Epoch, Event, ExpectedStart, HealthOrder, Import, JobChange, JobFilter, JobId,
    JobLedger, JobSpec, JobState, JobView, MasterId, MasterInfo, NodeId, NodeView, PolicyChange,
    PolicyExplanation, PolicyView, QueueChange, QueueView, Rank, Report, SealedSecret,
    SecretChange, SupplyNote, Workflow,
};
use serde::{Deserialize, Serialize};

pub use cluster::{MasterView, NodeCounts, StatusView};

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
        /// At most so many, up to [`MAX_PAGE`](berth_types::MAX_PAGE).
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
    ChangeKey(berth_types::AccessKey),
    /// Change an API key's scope or expiry.
    UpdateKey(berth_types::gateway::KeyUpdate),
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
    OrderMessages(berth_types::notifications::MessageOrder),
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
    SetWindow(Arc<berth_types::Window>),
    /// End the reservation of this name.
    DeleteWindow(String),
    /// Reservations that are not over.
    ListWindows,
    /// From a bridge: jobs of pods, and nodes.
    ListPods(berth_types::pods::PodQuery),
    /// From a bridge: what it has seen.
    ReportPods(Box<berth_types::pods::PodReport>),
    /// From a master itself: a page of the scripts of unfinished jobs, sealed.
    ListScripts {
        /// Only of jobs with a larger id.
        after: JobId,
    },
    /// From a master itself: the same script under another key.
    ResealScript(berth_types::secret::SealedScript),
    /// What the trainer's replays of the last week gave.
    RecordReplay(berth_types::WeekReplay),
    /// Reboot or remove a node.
    ChangeNode {
        /// Its name.
        name: String,
        /// What to do.
        change: berth_types::NodeChange,
    },
    /// All queues, teams and QOS.
    GetConfig,
    /// Replace all of them, or nothing.
    ApplyConfig {
        /// The new ones.
        config: Arc<berth_types::SiteConfig>,
        /// The revision that it is to replace; any if `None`.
        revision: Option<u64>,
    },
    /// How the teams stand.
    ListTeams,
    /// Allocated time by team and user.
    GetTeamUsage {
        /// The start of the period.
        from_ms: u64,
        /// Its end.
        to_ms: u64,
    },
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
    Routes(berth_types::Routes),
    /// To [`Request::ListKeys`].
    Keys(Vec<berth_types::AccessKey>),
    /// To [`Request::Overview`].
    Overview(Box<crate::views::Overview>),
    /// To [`Request::GetCurves`].
    Curves(Box<crate::views::JobCurves>),
    /// To [`Request::ListHoldings`].
    Holdings(crate::views::Holdings),
    /// To [`Request::GetSubscription`].
    Subscription(berth_types::notifications::Subscription),
    /// To [`Request::ListMessages`].
    Messages(Vec<berth_types::notifications::Message>),
    /// To [`Request::ListWindows`].
    Windows(Vec<berth_types::Window>),
    /// To [`Request::ListPods`].
    Pods(Box<berth_types::pods::PodWork>),
    /// To [`Request::ListScripts`]; empty after the last page.
    Scripts(Vec<berth_types::secret::SealedScript>),
    /// To a [`Request::ListJobs`] that allows briefs.
    Briefs {
        /// The jobs that have a brief.
        briefs: Vec<berth_types::JobBrief>,
        /// The others.
        jobs: Vec<JobView>,
        /// The token of the next page.
        next: Option<u64>,
    },
    /// To [`Request::GetConfig`].
    Config {
        /// The configuration.
        config: Box<berth_types::SiteConfig>,
        /// Grows with each change.
        revision: u64,
    },
    /// To [`Request::ListTeams`].
    Teams(Vec<berth_types::TeamView>),
    /// To [`Request::GetTeamUsage`].
    TeamUsage(berth_types::TeamUsage),
}

/// A workflow that the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// What its jobs have as [`StartRules::workflow`](berth_types::StartRules::workflow).
    pub workflow: String,
    /// The ids of its jobs, as they were given.
    pub jobs: Vec<JobId>,
    /// True if this key had been used for it before.
    pub duplicate: bool,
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
    /// What was looked at: a line per group of equal nodes, such as `12 nodes with 8 a100 GPUs: 3 GPUs free of 96, needs 4 on one node`.
    pub evidence: Vec<String>,
    /// How the policy ranks it, if it waits and the policy says.
    #[serde(default)]
    pub turn: String,
    /// When the policy expects it to start.
    #[serde(default)]
    pub expected: Option<ExpectedStart>,
}
