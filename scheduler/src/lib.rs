//! The master daemon: the I/O shell around `berth_replica`.
//!
//! Contains the event loop that feeds the replica and applies its effects, the threads for blocking work (storage,
//! policy, snapshots, history, reads), the gRPC services, the streams to other masters, the configuration file, and
//! making and restoring backups. All decisions belong in `berth_replica`.
//!
//! ```text
//! gRPC services, peers, agents --inbox--> event loop (replica) --+--> storage thread --Persisted--> inbox
//!                                              |                 +--> policy thread --PolicyAnswer--> inbox
//!                          replies, directives,|peers' streams   +--> history, snapshot threads --> inbox
//! ```
//!
//! Start reading at [`Master::start`], then `event_loop`, then `service`.
//!
//! # Design decisions
//!
//! - **Ownership is checked where a call comes in.** A job's owner never changes, so the log stays free of roles.
//! - **A full disk is treated as one that hangs.** Nothing is written below the reserve, so no write fails halfway.

mod audit;
mod backups;
mod chunk_store;
mod clock;
pub mod config;
mod disk_space;
mod event_loop;
mod groups;
mod history;
mod history_gap;
mod image_imports;
mod inbox;
mod master;
pub mod metrics;
mod notifications;
mod object_store;
mod outage;
mod outputs;
mod peers;
mod planning;
mod provider;
mod readers;
mod request_log;
pub mod restore;
pub mod salvage;
mod service;
mod sessions;
mod shared;
mod snapshots;
mod storage;
mod submit_hook;
mod training;
mod transfers;

pub use config::{ConfigError, LogFormat, MasterConfig};
pub use master::{Master, RunError, StartError};
