//! Berth's shared domain types: ids, units, resources, job specs, and the records in the replicated state.
//!
//! This crate holds plain data and its self-contained validation ([`JobSpec::validate`](job::JobSpec::validate)). It
//! must not depend on the wire format, the log format, a policy or a clock. Times are milliseconds since the Unix
//! epoch, and are passed in by callers.
//!
//! Start reading at [`job`] (what a user submits), then [`attempt`] (one run of a job). Nearly every crate is rebuilt
//! when this one changes, so types that are only sent in messages belong in `berth-api` or `berth-agent-protocol`.

pub mod account;
pub mod admission;
pub mod array;
pub mod attempt;
pub mod batch_size;
pub mod builds;
pub mod cause;
pub mod checkpoint;
pub mod checkpoint_watch;
pub mod cluster_version;
pub mod compression;
mod copy_on_write;
pub mod custom_resources;
pub mod durable;
pub mod error;
pub mod event;
pub mod gateway;
pub mod generation;
pub mod gpu_model;
pub mod hardware;
pub mod health;
pub mod host;
pub mod hostlist;
pub mod id;
pub mod identity;
pub mod image;
pub mod inheritance;
pub mod job;
pub mod job_change;
pub mod job_environment;
pub mod job_inputs;
pub mod job_rules;
pub mod job_update;
pub mod job_view;
pub mod launcher;
pub mod layout;
pub mod ledger;
pub mod legacy_labels;
pub mod limits;
pub mod metric_series;
pub mod node;
pub mod node_reservation;
pub mod notifications;
pub mod object_store;
pub mod origin;
pub mod orphan;
pub mod output_pattern;
pub mod outputs;
pub mod period;
pub mod placement_report;
pub mod pod_workload;
pub mod pods;
pub mod pool;
pub mod progress;
pub mod queue;
mod ranks;
mod request_id;
pub mod requested;
pub mod resources;
pub mod role;
pub mod rollout;
pub mod secret;
pub mod service;
pub mod shell_words;
pub mod site;
pub mod sizes;
pub mod slurm_env;
pub mod slurm_job;
pub mod statistics;
pub mod stop;
pub mod suitability;
pub mod task;
pub mod team;
pub mod text_map;
pub mod units;
pub mod unreleased;
pub mod usage;
pub mod validation;
pub mod workflow;

pub use account::UnixAccount;
pub use admission::{AdmissionNeeds, AgentCapabilities, NodeAdmission};
pub use array::{ArrayElement, ArraySpec, IndexRange, IndexRanges, ParameterAxis};
pub use attempt::{
    Attempt, AttemptEnd, AttemptPhase, PastAttempt, TaskPhase, TaskPlacement, TaskRecord,
};
pub use batch_size::BatchSizeReport;
pub use cause::{
    BusyCause, CancelOutcome, DamageScope, DrainCause, EvictionCause, ExitFlags, FailureCause,
    FieldRefusal, GpuFaultCause, RefusalCauses, StartFailureCause, StopScope,
};
pub use checkpoint::{
    CheckpointCopyOrder, CheckpointCopyStore, CheckpointFile, CheckpointHolder, CheckpointKey,
    CheckpointLocations, CheckpointRecord, CheckpointShard, ShardHolder,
};
pub use checkpoint_watch::CheckpointWatch;
pub use compression::GradientCompression;
pub use copy_on_write::CopyOnWrite;
pub use custom_resources::ResourceCounts;
pub use durable::DurableStatus;
pub use error::{ApiError, ErrorKind};
pub use event::ClusterEvent;
pub use gateway::{AccessKey, GatewayRoutes, ServiceName};
pub use generation::{BorrowedGpus, Generation, GenerationOrder, MembershipReport};
pub use health::{
    FatalXid, GpuCondition, GpuDigest, GpuEvent, GpuOutage, GpuRecoveryAction, HealthCheck,
    HealthEvidence, HealthFinding, HealthLogEntry, HealthOrder, HealthStage, HealthSymptom,
    HealthView,
};
pub use host::{HostReport, IsolationKind, NodeHook, TaskIsolation};
pub use id::{EnvironmentId, Epoch, JobId, MasterId, NodeId, Rank};
pub use identity::{
    AccessRole, AuthorityStatus, CertIdentity, CertificateGrant, CertificateView, JoinToken,
};
pub use image::{BindMount, ContainerImage, ImageSource};
pub use job::{
    CheckpointSpec, FinalOutcome, GroupSpec, JobSpec, JobState, LostNodePolicy, RestartSpec,
};
pub use job_change::{AdminChange, JobChange};
pub use job_environment::{DirectoryUpload, JobEnvironment};
pub use job_inputs::{ImageImport, InputUpdate};
pub use job_rules::{
    DependencyKind, GpuBinding, JobDependency, StartRules, TaskRules, TimeLimitSignal,
    TopologyScope, UnmetDependencyAction,
};
pub use job_update::{
    AnytimeSettings, DependencyUpdate, JobUpdate, NewTimeLimit, NodeCountRange, PreStartSettings,
};
pub use job_view::{
    ArrayView, ExpectedStart, JobBrief, JobFilter, JobProgress, JobView, MAX_PAGE_SIZE,
};
pub use launcher::LauncherSpec;
pub use layout::{NodeShare, SlurmLayout};
pub use ledger::{
    GoodputLedger, GoodputReport, GoodputRow, JobGpuTime, JobLedger, TeamGpuTime, TimeClass,
};
pub use limits::{GpuBudget, ResourceAmounts, TrackedResource, UsageLimits};
pub use node::{
    GpuInfo, MasterInfo, NodeChange, NodeDrain, NodeSpec, NodeState, NodeView, TopologyLayer,
};
pub use node_reservation::NodeReservation;
pub use object_store::{
    StoreAccess, StoreCredentials, StoreLocation, StoreOwner, StoreUrl, StoreUrlError,
};
pub use origin::{SubmitContext, TerminalSpec};
pub use period::CalendarPeriod;
pub use placement_report::{
    DegradedHardware, FamilySpeed, PlacementReport, RuntimePredictionError, WeekReplay,
};
pub use progress::{BatchShares, HostLoad, StepTimes, TaskProgress};
pub use queue::{
    DEFAULT_QUEUE, GpuSharing, NO_LIMIT, QueueChange, QueueLimits, QueueQuota, QueueState,
    QueueView,
};
pub use ranks::{
    MAX_DISABLED_HOOKS, MAX_RANKS_PER_TASK, MAX_STEP_SAMPLES, PROGRESS_VARIABLE, RankPhase,
    RankReport, RankStatus, StepSample, TaskActivity,
};
pub use request_id::RequestId;
pub use requested::{OriginalRequest, RequestedGroup};
pub use resources::{GpuShare, MILLI, WorkerResources};
pub use role::RoleSpec;
pub use rollout::{
    CanaryScope, MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyExplanation,
    PolicyFeature, PolicyMode, PolicyStage, PolicyStats, PolicyTrial, PolicyView, SHIPPED_ARTIFACT,
    TrainingResult,
};
pub use secret::{SealedSecret, SecretChange, SecretValue, TaskSecret};
pub use service::{
    ProbeOrder, ProbeStatus, ReplicaState, ReplicaView, ServiceProbe, ServiceSpec, ServiceView,
};
pub use site::{QueueConfig, SiteConfig};
pub use slurm_job::{
    AllocationKind, BatchLaunch, BatchSpec, ComponentNames, JobAccounting, SignalDelivery,
    SignalTarget, StepExit, StepRecord,
};
pub use stop::{StopCause, StopNotice};
pub use suitability::{NodeAttributes, NodeMismatch, WorkerConstraints};
pub use task::{TaskExit, TaskInventory, TaskKey};
pub use team::{
    JobAuthorization, MemberOverride, Qos, Team, TeamId, TeamUsage, TeamUsageRow, TeamView,
};
pub use text_map::TextMap;
pub use usage::{GpuTimeSplit, HostUsage, IdleTimes, MeasuredUsage, UsageReport};
pub use validation::ValidationError;
pub use workflow::{NamedDependency, WorkflowJob, WorkflowSpec};
