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
pub mod allotment;
pub mod array;
pub mod attempt;
pub mod batch;
pub mod checkpoint;
pub mod compression;
pub mod counted;
pub mod curves;
pub mod error;
pub mod event;
pub mod fault;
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
pub mod job_view;
pub mod launcher;
pub mod layout;
pub mod ledger;
pub mod limits;
pub mod messages;
pub mod node;
pub mod options;
pub mod origin;
pub mod orphan;
pub mod pace;
pub mod pattern;
pub mod period;
pub mod placement;
pub mod pods;
pub mod queue;
pub mod requested;
pub mod resources;
pub mod revision;
pub mod role;
pub mod rollout;
pub mod rules;
pub mod script;
pub mod secret;
pub mod service;
pub mod setup;
pub mod shell_words;
pub mod site;
pub mod sizes;
pub mod stop;
pub mod suitability;
pub mod supply;
pub mod task;
pub mod team;
pub mod text_map;
pub mod units;
pub mod unreleased;
pub mod usage;
pub mod watch;
pub mod window;
pub mod workflow;

pub use account::Account;
pub use admission::{Abilities, Admission, Needs};
pub use array::{ArraySpec, Axis, Element, IndexRange, Indices};
pub use attempt::{
    Attempt, AttemptEnd, AttemptPhase, PastAttempt, TaskPhase, TaskPlacement, TaskRecord,
};
pub use batch::BatchReport;
pub use checkpoint::{
    CheckpointFile, CheckpointHolder, CheckpointKey, CheckpointPlaces, CheckpointRecord, CopyOrder,
    CopyStore,
};
pub use compression::Compression;
pub use counted::Counts;
pub use error::{ApiError, ErrorKind};
pub use event::Event;
pub use fault::Fault;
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
pub use job_view::{ArrayView, ExpectedStart, JobBrief, JobFilter, JobView, MAX_PAGE, Progress};
pub use launcher::Launcher;
pub use layout::{Layout, NodeShare};
pub use ledger::{JobLedger, Ledger, Report, ReportRow, TimeClass};
pub use limits::{Amounts, Budget, Resource, UsageLimits};
pub use node::{Drain, GpuInfo, Layer, MasterInfo, NodeChange, NodeSpec, NodeState, NodeView};
pub use origin::{Origin, Terminal};
pub use pace::{HostLoad, Shares, StepTimes, TaskProgress};
pub use period::Period;
pub use placement::{DegradedHardware, FamilySpeed, PlacementReport, RuntimeError, WeekReplay};
pub use queue::{
    DEFAULT_QUEUE, NO_LIMIT, QueueChange, QueueRules, QueueState, QueueTerms, QueueView, Sharing,
};
pub use requested::{Requested, RequestedGroup};
pub use resources::{GpuShare, MILLI, Resources};
pub use revision::{Conditions, JobUpdate, NewTimeLimit, Revision};
pub use role::RoleSpec;
pub use rollout::{
    Canary, MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyExplanation, PolicyFeature,
    PolicyMode, PolicyStage, PolicyTally, PolicyTrial, PolicyView, SHIPPED, Training,
};
pub use rules::{
    AdminChange, Dependency, GpuBinding, JobChange, LimitSignal, StartRules, TaskRules, Unmet,
    When, Within,
};
pub use script::{
    Amendment, Batch, BatchLaunch, Booking, ComponentNames, Delivery, HeldFor, Recipients,
    StepExit, StepRecord,
};
pub use secret::{SealedSecret, SecretChange, SecretValue, TaskSecret};
pub use service::{
    Check, CheckOrder, Readiness, ReplicaState, ReplicaView, ServiceSpec, ServiceView,
};
pub use setup::{Setup, Upload};
pub use site::{QueueConfig, SiteConfig};
pub use stop::{StopCause, StopNote};
pub use suitability::{Constraints, Mismatch, Offer};
pub use supply::{Import, SupplyNote};
pub use task::{TaskExit, TaskInventory, TaskKey};
pub use team::{Clearance, MemberOverride, Qos, Team, TeamId, TeamUsage, TeamUsageRow, TeamView};
pub use text_map::TextMap;
pub use usage::{HostUsage, Usage, UsageReport};
pub use watch::Watch;
pub use window::Window;
pub use workflow::{After, Workflow, WorkflowJob};
