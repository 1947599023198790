//! The master daemon: the shell around `berth_replica`.
//!
//! Owns the event loop that feeds the replica and carries out its effects, the threads for what may block (storage,
//! policy, snapshots, history, reads), the gRPC services, the streams to other masters, the configuration file, and making a
//! master's files from a backup. Must not know how anything is decided: that is `berth_replica`'s.
//!
//! ```text
//! gRPC services, peers, agents --Inbox--> event loop (replica) --+--> storage thread --Persisted--> Inbox
//!                                              |                 +--> policy thread --PolicyAnswer--> Inbox
//!                          replies, directives,|peers' streams   +--> history, snapshot threads --> Inbox
//! ```
//!
//! Start reading at [`Master::start`], then `event_loop`, then `service`.

mod audit;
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
mod outage;
mod peers;
mod planning;
mod provider;
mod readers;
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

pub use config::{Config, ConfigError, LogFormat};
pub use master::{Master, RunError, StartError};
