//! The agent's core without a daemon: scripts on a bench, and laws on a model.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod gpus;
mod harness;
mod hooks;
mod invariants;
mod lease_expiry;
mod model;
mod notice;
mod scripts;
mod standby;
mod task_limit;
mod usage;
