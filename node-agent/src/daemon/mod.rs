//! The agent daemon: a single-threaded event loop that feeds inputs to the core and executes its effects. Anything that
//! may block, or that touches a user's files, runs on tokio's blocking pool and returns as an event.
//!
//! Start reading at [`run`] in `startup.rs`, then `event_loop.rs` and `effects.rs`.

pub(crate) mod agent;
mod batch_pool;
mod builds;
mod checkpoints;
mod compute_mode;
mod disk;
mod effects;
pub(crate) mod event;
pub(crate) mod event_loop;
mod host;
mod session;
pub(crate) mod standby;
mod startup;
mod tasks;

pub use startup::{DaemonError, run};
