//! The messages between masters and agents, and between the two ends of a step.
//!
//! PURE. Must not know the wire format, the log or processes. The state, the planner and the policies do not depend on
//! this crate.
//!
//! Start reading at [`Directive`] and [`AgentReport`].

mod agent;
mod builds;
mod file_owners;
mod object_store;
pub mod standby;
pub mod step;

pub use agent::{
    AgentReport, ArrayElementInfo, CheckpointInterval, CloseCause, Directive, EpilogAck,
    GroupPorts, LEGACY_MAX_TASKS, LaunchTask, MAX_TASKS, NAME_TAKEN, PreemptionNotice, RankBlock,
    SignalTime, TaskEvent, TaskGroupInfo, Tombstone,
};
pub use berth_types::ShardHolder;
pub use builds::{BuildOrder, BuildReport};
pub use file_owners::{FileOwnerAnswer, FileOwnerQuery, MAX_QUERIED_JOBS};
pub use object_store::{
    DurableCopy, ResumeSource, TaskStores, UploadFailure, UploadOrder, UploadResult, VerifiedShard,
};
pub use standby::{PythonImports, StandbyOrder};
