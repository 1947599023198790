//! Client requests and the cluster's responses, independent of any wire format.
//!
//! Any master accepts any [`Request`]; followers pass it to the leader as it is, so these types are also what travels
//! between masters.

mod cluster;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::gateway::KeyUpdate;
use berth_types::identity::{CertIdentity, CertificateGrant, CertificateView};
use berth_types::notifications::{Notification, NotificationChange, SubscriptionView};
use berth_types::outputs::OutputWhereabouts;
use berth_types::pods::{PodQuery, PodReport, PodSync};
use berth_types::secret::SealedScript;
use berth_types::{
    AccessKey, ApiError, ClusterEvent, Epoch, ExpectedStart, GatewayRoutes, GoodputReport,
    HealthOrder, ImageImport, InputUpdate, JobBrief, JobChange, JobFilter, JobId, JobLedger,
    JobSpec, JobState, JobView, MasterId, MasterInfo, NodeChange, NodeDrain, NodeId,
    NodeReservation, NodeView, PolicyChange, PolicyExplanation, PolicyView, QueueChange, QueueView,
    Rank, SealedSecret, SecretChange, SiteConfig, TeamUsage, TeamView, WeekReplay, WorkflowSpec,
};
use serde::{Deserialize, Serialize};

use crate::GatewayReport;
use crate::pools::PoolView;
use crate::views::{
    AllocationsPage, AllocationsRequest, ClusterOverview, JobMetricsView, OverviewRequest,
};

pub use cluster::{BackupStatus, MasterView, NodeCounts, StatusView};

/// Variants are encoded by position, so they are in the order of their introduction and not grouped by topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Submit a job. Idempotent for the same key and payload.
    Submit {
        /// Idempotency key: a UUIDv7 as a number.
        key: u128,
        spec: Arc<JobSpec>,
    },
    /// Cancel a job; cancelling a finished or cancelled one changes nothing and says so.
    Cancel {
        job: JobId,
        /// The caller.
        user: String,
    },
    /// Get one job, whether finished or not.
    GetJob {
        job: JobId,
    },
    /// List jobs, unfinished before finished, and newest first.
    ListJobs(JobFilter),
    /// Explain why a job is pending, or why it got its placement.
    Why {
        job: JobId,
    },
    ListNodes,
    GetNode {
        name: String,
    },
    /// Take a node out of service, or put it back.
    SetDrain {
        name: String,
        /// `None` returns the node to service.
        drain: Option<NodeDrain>,
    },
    /// Confirm that a lost node is not running anything.
    FenceNode {
        name: String,
    },
    /// Get a summary of the cluster.
    Status,
    /// List events, oldest first.
    Events {
        /// The first sequence number to return.
        since_seq: u64,
        /// Page size, up to [`MAX_PAGE_SIZE`](berth_types::MAX_PAGE_SIZE).
        limit: u32,
    },
    /// Find the node that has a task's log files.
    LocateLogs {
        job: JobId,
        /// The attempt, or the newest if `None`.
        epoch: Option<Epoch>,
        rank: Rank,
    },
    /// Let a new master join as a learner and become a voter when it has caught up.
    AddMaster {
        /// A new id, never used before.
        id: MasterId,
        info: MasterInfo,
        /// A master to remove once the new one votes.
        replaces: Option<MasterId>,
    },
    RemoveMaster {
        id: MasterId,
    },
    /// Get a consistent copy of the replicated state, for `backup` and `what-if`.
    Snapshot,
    /// Record a new certificate, which the master that took the call then signs.
    IssueCertificate {
        identity: CertIdentity,
        lifetime_ms: u64,
        /// The authorisation for the certificate.
        grant: CertificateGrant,
    },
    /// Revoke every certificate of an identity.
    RevokeCertificates {
        identity: CertIdentity,
    },
    /// List the recorded certificates that have not expired.
    ListCertificates,
    /// Quarantine a node or one of its GPUs, or return it to service. Unlike a drain, a quarantine ends with a health
    /// check.
    SetHealth {
        /// The node's name.
        name: String,
        /// Index or UUID of one GPU; the whole node if `None`.
        gpu: Option<String>,
        order: HealthOrder,
    },
    /// Get the breakdown of a job's allocated GPU time.
    GetLedger {
        job: JobId,
    },
    /// Get the breakdown of the whole cluster's GPU time.
    Report {
        /// Length of the period, which ends now.
        last_ms: u64,
    },
    /// List all configured queues, and `default`.
    ListQueues,
    /// Change some of a queue's settings. A new queue gets the defaults for the rest.
    SetQueue {
        name: String,
        change: QueueChange,
    },
    /// Delete a queue's settings. Its jobs then belong to `default`.
    DeleteQueue {
        name: String,
    },
    /// Change an unfinished job's number of workers. A running job is resized once capacity is free.
    Scale {
        job: JobId,
        /// The group to resize. Optional if the job has only one.
        group: Option<String>,
        min_workers: u32,
        max_workers: u32,
        /// The caller.
        user: String,
    },
    /// Get the learned policy's rollout stage and statistics.
    GetPolicy,
    /// Change the learned policy's mode or artifact.
    ChangePolicy {
        change: PolicyChange,
        reason: String,
        /// The caller.
        user: String,
    },
    /// Explain the learned policy's decision for a job.
    ExplainPolicy {
        job: JobId,
    },
    /// Hold, release or requeue a job, or change an array.
    ChangeJob {
        job: JobId,
        change: JobChange,
        /// The caller.
        user: String,
    },
    /// Set or delete a secret.
    ChangeSecret(SecretChange),
    /// List secrets in encrypted form.
    ListSecrets {
        /// The owner, or `None` for all users.
        user: Option<String>,
    },
    /// Internal to masters: record a node's stored datasets, or the result of an image import.
    RecordSupply(InputUpdate),
    /// Internal to masters: list the jobs that wait for an image import.
    ListImports,
    /// Internal to masters: list the uploads that unfinished jobs need.
    ListUploads,
    /// Submit several jobs atomically. Idempotent for the same key and workflow.
    SubmitWorkflow {
        /// Idempotency key: a UUIDv7 as a number.
        key: u128,
        workflow: Arc<WorkflowSpec>,
        /// Dependencies outside the workflow, as the receiving master resolved them by name. A retry may resolve them
        /// differently, and still counts as the same submission.
        earlier: BTreeMap<String, JobId>,
    },
    /// List unfinished services.
    ListServices,
    /// From a gateway: report traffic and get the current routes.
    Route(Box<GatewayReport>),
    /// Add or delete an API key for a user's services.
    ChangeKey(AccessKey),
    /// Change an API key's scope or expiry.
    UpdateKey(KeyUpdate),
    /// List a user's API keys.
    ListKeys {
        user: String,
    },
    /// Get the state of the cluster's GPUs.
    Overview(OverviewRequest),
    /// Get a job's metric series.
    GetCurves {
        job: JobId,
    },
    /// List which attempts were allocated which GPUs.
    ListHoldings(AllocationsRequest),
    /// Internal to masters: list the recorded certificates of people with this name.
    FindPerson {
        name: String,
    },
    /// Change a subscription or the queue of notifications.
    OrderMessages(NotificationChange),
    /// Get a user's notification settings.
    GetSubscription {
        user: String,
    },
    /// Internal to masters: list undelivered notifications, oldest first.
    ListMessages {
        /// Exclusive lower bound on the notification id.
        after: u64,
    },
    /// Create a node reservation, or replace the one with the same name.
    SetWindow(Arc<NodeReservation>),
    /// Delete a node reservation by name.
    DeleteWindow(String),
    /// List current and future node reservations.
    ListWindows,
    /// From a Kubernetes bridge: list pod jobs and nodes.
    ListPods(PodQuery),
    /// From a Kubernetes bridge: report the observed state of pods and nodes.
    ReportPods(Box<PodReport>),
    /// Internal to masters: list a page of the encrypted scripts of unfinished jobs.
    ListScripts {
        /// Exclusive lower bound on the job id.
        after: JobId,
    },
    /// Internal to masters: store a script that was re-encrypted under another key.
    ResealScript(SealedScript),
    /// Record the results of the policy trainer's simulation of the last week.
    RecordReplay(WeekReplay),
    /// Reboot or remove a node.
    ChangeNode {
        name: String,
        change: NodeChange,
    },
    /// Get all queues, teams and QOS.
    GetConfig,
    /// Atomically replace all queues, teams and QOS.
    ApplyConfig {
        config: Arc<SiteConfig>,
        /// The expected current revision. `None` replaces any.
        revision: Option<u64>,
        /// The client's [`SiteConfig::VERSION`], or 0 before 0.5.0. Newer settings are kept where `config` lacks them.
        #[serde(default)]
        known_version: u32,
    },
    /// List teams with their usage and budgets.
    ListTeams,
    /// Get the allocated time by team and user.
    GetTeamUsage {
        from_ms: u64,
        to_ms: u64,
    },
    /// Internal to masters: ask whether an operator's program fetches this user's `s3://` datasets.
    FindS3Program {
        user: String,
    },
    ListPools,
    /// Stop a pool's launches. Its nodes keep working.
    PausePool {
        name: String,
        reason: String,
        user: String,
    },
    /// End a pool's pause, and forget its failed launches.
    ResumePool {
        name: String,
        user: String,
        /// No other copy of this cluster uses the pool's instances.
        adopt: bool,
    },
}

/// The answer to a `Request`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    Submitted {
        job: JobId,
        /// Whether the job had already been submitted with this key.
        duplicate: bool,
    },
    /// Success without a payload, with a human-readable message.
    Done(String),
    Job(Box<JobView>),
    Jobs {
        jobs: Vec<JobView>,
        /// The token of the next page, if there is one.
        next: Option<u64>,
    },
    Why(WhyView),
    /// Answers `ListNodes` and `GetNode`.
    Nodes(Vec<NodeView>),
    Status(Box<StatusView>),
    Events {
        events: Vec<ClusterEvent>,
        /// Sequence number to ask for next.
        next_seq: u64,
    },
    /// Answers `LocateLogs`.
    Logs {
        /// The node that has the log files.
        node: NodeId,
        node_name: String,
        epoch: Epoch,
        /// True if the task can still write.
        live: bool,
        #[serde(default)]
        whereabouts: Box<OutputWhereabouts>,
        /// For the log of a build, the job under which the node keeps it.
        #[serde(default)]
        build_job: Option<JobId>,
    },
    Snapshot {
        /// The log index of the state.
        index: u64,
        /// The replicated state, encoded by the core's codec.
        data: Vec<u8>,
    },
    /// The call failed and changed nothing.
    Error(ApiError),
    CertificateIssued {
        serial: u64,
        /// Issue time, on the replicated state's clock.
        issued_ms: u64,
        expires_ms: u64,
    },
    Certificates(Vec<CertificateView>),
    Ledger(JobLedger),
    Report(GoodputReport),
    /// Queues sorted by name.
    Queues(Vec<QueueView>),
    Policy(Box<PolicyView>),
    PolicyExplained(Box<PolicyExplanation>),
    Secrets(Vec<SealedSecret>),
    Imports(Vec<ImageImport>),
    /// The user and index hash of each upload.
    Uploads(Vec<(String, String)>),
    WorkflowSubmitted(AcceptedWorkflow),
    Routes(GatewayRoutes),
    Keys(Vec<AccessKey>),
    Overview(Box<ClusterOverview>),
    /// A job's metric series.
    Curves(Box<JobMetricsView>),
    /// The GPUs that were allocated to attempts.
    Holdings(AllocationsPage),
    Subscription(SubscriptionView),
    /// Undelivered notifications.
    Messages(Vec<Notification>),
    /// Node reservations.
    Windows(Vec<NodeReservation>),
    Pods(Box<PodSync>),
    /// A page of scripts. Empty after the last page.
    Scripts(Vec<SealedScript>),
    /// Answers a [`Request::ListJobs`] that allows briefs, which are short summaries of simple pending jobs.
    Briefs {
        /// The jobs that have a brief.
        briefs: Vec<JobBrief>,
        /// The jobs that need a full view.
        jobs: Vec<JobView>,
        /// The token of the next page.
        next: Option<u64>,
    },
    Config {
        config: Box<SiteConfig>,
        /// Grows with each change.
        revision: u64,
    },
    Teams(Vec<TeamView>),
    TeamUsage(TeamUsage),
    S3Program {
        exists: bool,
    },
    /// Sorted by name.
    Pools(Vec<PoolView>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedWorkflow {
    /// The value of each job's [`StartRules::workflow`](berth_types::StartRules::workflow).
    pub workflow: String,
    /// The ids of the jobs, in the order of the request.
    pub jobs: Vec<JobId>,
    /// Whether the workflow had already been submitted with this key.
    pub duplicate: bool,
}

/// The explanation that `berth why` shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyView {
    pub job: JobId,
    pub state: JobState,
    /// The main reason, as a machine-readable code.
    pub reason: String,
    /// The main reason, in human-readable form.
    pub text: String,
    /// The smallest change that would start the job. Empty if it runs or has finished.
    pub unblock: String,
    /// Number of jobs ahead in the queue, if the job is pending.
    pub ahead: Option<u32>,
    /// One line per group of equal nodes, such as `12 nodes with 8 a100 GPUs: 3 GPUs free of 96, needs 4 on one node`.
    pub evidence: Vec<String>,
    /// How the policy ranks a pending job. Empty if the policy does not report that.
    #[serde(default, rename = "turn")]
    pub ranking: String,
    /// When the policy expects the job to start.
    #[serde(default)]
    pub expected: Option<ExpectedStart>,
}
