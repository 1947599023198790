//! The agent's core without a daemon: scripts on a bench, and laws on a model.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod bench;
mod crowd;
mod gpus;
mod hooks;
mod laws;
mod lease_expiry;
mod model;
mod notice;
mod scripts;
mod standby;
mod usage;
