//! The agent daemon: feeds facts into the core and carries out its effects. One thread; what may block goes to
//! tokio's blocking pool and comes back as a fact.
//!
//! Start reading at [`run`] in `event_loop.rs`, then `effects.rs`.

mod accounts;
mod agent;
mod check;
mod checkpoints;
mod complaint;
mod configured;
mod copies;
mod devices;
mod directories;
mod effects;
mod event_loop;
mod fence_file;
mod gpus;
mod happening;
mod hooks;
mod host_load;
mod job_certificate;
mod loans;
mod logs;
mod master;
mod masters_file;
pub mod metrics;
mod output;
mod pipes;
mod ports;
mod prepare;
mod results;
mod retention;
mod room;
mod setup;
mod shards;
mod stacks;
mod start;
mod steps;
mod supplies;
mod task_socket;
mod warn;

pub use event_loop::{DaemonError, run};
