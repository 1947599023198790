//! What people and scripts see: tables, and JSON or YAML with stable keys.
//!
//! Every answer is first a [`View`]; the output format decides how it is written. Keys of the JSON form are a promise:
//! they are added to, never renamed.

pub mod cluster;
mod csv;
mod environment;
pub mod eviction;
mod health;
pub mod job;
pub mod job_events;
pub mod ledger;
pub mod metrics;
pub mod node;
pub mod policy;
mod printer;
pub mod progress;
pub mod queue;
pub mod service;
pub mod team;
#[cfg(test)]
pub(crate) mod tests;
pub mod time;
mod usage;
pub mod workflow;

pub use printer::{Format, Screen, View, facts};
