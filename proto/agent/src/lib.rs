//! The messages between masters and agents, and between the two ends of a step.
//!
//! PURE. Must not know: the wire, the log, processes. The state, the planner and the policies do not depend on it.
//!
//! Start reading at [`Directive`] and [`AgentReport`].

mod agent;
pub mod standby;
pub mod step;

pub use agent::{
    AgentReport, CheckpointInterval, Completion, Directive, ElementOfTask, GroupOfTask, LaunchTask,
    MAX_TASKS, MAX_TASKS_BEFORE, NAME_TAKEN, Notice, PeersOfGroup, Seats, SignalTime, TaskEvent,
    Tombstone,
};
pub use standby::{Imports, StandbyOrder};
