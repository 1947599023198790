//! The vocabulary of Berth: ids, units, resources, job specs, and the records that the replicated state holds.
//!
//! Owns plain data and the rules that a value must obey by itself ([`JobSpec::faults`](job::JobSpec::faults)).
//! Must not know: the wire format, the log format, any policy, any clock. Times are milliseconds since the Unix
//! epoch, UTC, and are handed in.
//!
//! Start reading at [`job`] (what a user submits), then [`attempt`] (one incarnation of it). Nearly every crate is
//! rebuilt when this one changes, so what only travels belongs in `berth-api` or `berth-agent-protocol`.

pub mod account;
pub mod admission;
pub mod array;
pub mod attempt;
pub mod batch_size;
pub mod checkpoint;
pub mod checkpoint_watch;
pub mod compression;
pub mod custom_resources;
pub mod error;
pub mod event;
pub mod gateway;
pub mod generation;
pub mod gpu_model;
pub mod health;
pub mod host;
pub mod hostlist;
pub mod id;
pub mod identity;
pub mod image;
pub mod inheritance;
pub mod job;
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
pub mod origin;
pub mod orphan;
pub mod output_pattern;
pub mod period;
pub mod placement_report;
pub mod pods;
pub mod progress;
pub mod queue;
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

pub use account::Account;
pub use admission::{Abilities, Admission, Needs};
pub use array::{ArraySpec, Axis, Element, IndexRange, Indices};
pub use attempt::{
    Attempt, AttemptEnd, AttemptPhase, PastAttempt, TaskPhase, TaskPlacement, TaskRecord,
};
pub use batch_size::BatchReport;
pub use checkpoint::{
    CheckpointFile, CheckpointHolder, CheckpointKey, CheckpointPlaces, CheckpointRecord, CopyOrder,
    CopyStore,
};
pub use checkpoint_watch::Watch;
pub use compression::Compression;
pub use custom_resources::Counts;
pub use error::{ApiError, ErrorKind};
pub use event::Event;
pub use gateway::{AccessKey, Routes, ServiceName};
pub use generation::{Generation, GenerationOrder, Loan, Membership};
pub use health::{
    Evidence, Finding, GpuAdvice, GpuCondition, GpuDigest, GpuEvent, HealthCheck, HealthNote,
    HealthOrder, HealthStage, HealthView, Outage, Sign,
};
pub use host::{Hook, HostReport, Isolation, IsolationKind};
pub use id::{Epoch, JobId, MasterId, NodeId, Rank};
pub use identity::{CertificateView, Grant, Identity, JoinToken, Role};
pub use image::{Image, ImageSource, Mount};
pub use job::{CheckpointSpec, GroupSpec, JobSpec, JobState, LostNodeRule, Outcome, RestartSpec};
pub use job_environment::{Setup, Upload};
pub use job_inputs::{Import, SupplyNote};
pub use job_rules::{
    AdminChange, Dependency, GpuBinding, JobChange, LimitSignal, StartRules, TaskRules, Unmet,
    When, Within,
};
pub use job_update::{Conditions, JobUpdate, NewTimeLimit, Revision};
pub use job_view::{ArrayView, ExpectedStart, JobBrief, JobFilter, JobView, MAX_PAGE, Progress};
pub use launcher::Launcher;
pub use layout::{Layout, NodeShare};
pub use ledger::{JobLedger, Ledger, Report, ReportRow, TimeClass};
pub use limits::{Amounts, Budget, Resource, UsageLimits};
pub use node::{Drain, GpuInfo, Layer, MasterInfo, NodeChange, NodeSpec, NodeState, NodeView};
pub use node_reservation::Window;
pub use origin::{Origin, Terminal};
pub use period::Period;
pub use placement_report::{
    DegradedHardware, FamilySpeed, PlacementReport, RuntimeError, WeekReplay,
};
pub use progress::{HostLoad, Shares, StepTimes, TaskProgress};
pub use queue::{
    DEFAULT_QUEUE, NO_LIMIT, QueueChange, QueueRules, QueueState, QueueTerms, QueueView, Sharing,
};
pub use requested::{Requested, RequestedGroup};
pub use resources::{GpuShare, MILLI, Resources};
pub use role::RoleSpec;
pub use rollout::{
    Canary, MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyExplanation, PolicyFeature,
    PolicyMode, PolicyStage, PolicyTally, PolicyTrial, PolicyView, SHIPPED, Training,
};
pub use secret::{SealedSecret, SecretChange, SecretValue, TaskSecret};
pub use service::{
    Check, CheckOrder, Readiness, ReplicaState, ReplicaView, ServiceSpec, ServiceView,
};
pub use site::{QueueConfig, SiteConfig};
pub use slurm_job::{
    Amendment, Batch, BatchLaunch, Booking, ComponentNames, Delivery, HeldFor, Recipients,
    StepExit, StepRecord,
};
pub use stop::{StopCause, StopNote};
pub use suitability::{Constraints, Mismatch, Offer};
pub use task::{TaskExit, TaskInventory, TaskKey};
pub use team::{Clearance, MemberOverride, Qos, Team, TeamId, TeamUsage, TeamUsageRow, TeamView};
pub use text_map::TextMap;
pub use usage::{HostUsage, Usage, UsageReport};
pub use validation::Fault;
pub use workflow::{After, Workflow, WorkflowJob};
