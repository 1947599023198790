//! What people and scripts see: tables, and JSON or YAML with stable keys.
//!
//! Every answer is first a [`View`]; the output format decides how it is written. Keys of the JSON form are a promise:
//! they are added to, never renamed.

mod csv;
pub mod curves;
pub mod eviction;
mod health;
pub mod job;
pub mod ledger;
pub mod node;
pub mod other;
pub mod policy;
pub mod progress;
pub mod queue;
mod screen;
pub mod service;
mod setup;
pub mod story;
pub mod team;
#[cfg(test)]
pub(crate) mod tests;
pub mod time;
mod usage;
pub mod workflow;

pub use screen::{Format, Screen, View, facts};
