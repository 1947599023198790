//! What all masters know alike: the replicated state, the commands that change it, and the bytes of both.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Time is an argument.
//!
//! Must not know: Raft, how a plan is made, and who asks for a change.
//!
//! Start reading at [`State`], then [`command`] (what the log says), [`apply`] (what that does) and [`check`] (what always holds).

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
    Bundle, Command, CopyNote, Eviction, LogEntry, PaceNote, PolicyOrder, SpeculationChange,
    SpeculationOrder, Start, Straggling,
};
pub use records::*;
