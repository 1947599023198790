//! What people and scripts see: tables, and JSON or YAML with stable keys.
//!
//! Every answer is first a [`View`]; the output format decides how it is written. Keys of the JSON form are a promise:
//! they are added to, never renamed.

mod csv;
pub(crate) mod curves;
mod health;
pub(crate) mod job;
pub(crate) mod ledger;
pub(crate) mod node;
pub(crate) mod other;
pub(crate) mod policy;
pub(crate) mod progress;
pub(crate) mod queue;
mod screen;
pub(crate) mod service;
mod setup;
pub(crate) mod story;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod time;
mod usage;
pub(crate) mod workflow;

pub(crate) use screen::{Format, Screen, View, facts};
