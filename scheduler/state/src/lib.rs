//! The replicated state machine: the state, the commands that change it, and the encoding of both.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Time is an argument.
//!
//! Must not know: Raft, how a plan is made, and who asks for a change.
//!
//! Start reading at [`State`], then [`command`] (the log's contents), [`apply`] (their effects) and [`check`] (the
//! invariants).

pub mod absence;
pub mod apply;
pub mod check;
pub mod checkpoint;
pub mod codec;
pub mod command;
pub mod health;
pub mod ledger;
pub mod operations;
pub mod query;
pub mod reboot;
mod records;
pub mod resolve;
pub mod script_payload;
pub mod teams;

pub use command::{
    CheckpointCopyUpdate, Command, Eviction, JobStart, LogEntry, PlanBundle, PolicyCommand,
    SpeculationChange, SpeculationCommand, StragglerDelay, StragglerEvent,
};
pub use records::*;
