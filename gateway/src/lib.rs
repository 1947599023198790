//! The gateway: one address in front of the replicas of all services.
//!
//! Owns: who may call, which service a request is for, its way to a replica and back, and what routing needs to know of both. It
//! stores nothing, and goes on with its last routes while no leader answers.
//! Must not know: which replica is best, which `berth-routing` decides; how many replicas there should be; anything of jobs.
//!
//! Start reading at `door` (what becomes of a request), then `proxy` and `service`. `link` talks to the leader.

mod affinity;
mod auth;
mod cors;
mod endpoints;
mod error;
mod handler;
mod inspector;
mod leader_link;
mod listener;
mod models;
mod payload;
mod proxy;
mod relay;
mod replica;
mod server;
mod service;
mod table;

pub use endpoints::metric_reference;
pub use leader_link::run;
pub use listener::Listener;
pub use server::{Gateway, Options};
pub use table::hash_of_key;
