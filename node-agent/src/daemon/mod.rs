//! The event loop: feeds facts into the core and carries out its effects. One thread; what may block, and whatever touches a
//! user's files, goes to tokio's blocking pool and comes back as an event.
//!
//! Start reading at [`run`] in `startup.rs`, then `event_loop.rs` and `effects.rs`.

pub(crate) mod agent;
mod batch_pool;
mod effects;
pub(crate) mod event;
pub(crate) mod event_loop;
mod host;
mod session;
pub(crate) mod standby;
mod startup;

pub use startup::{DaemonError, run};
