//! Checkpoint planning: node failure rates, checkpoint intervals and the placement of copies.
//!
//! This module uses floating point, so [`apply`](crate::apply) may use only [`copies`] and the counters in
//! [`failures`].

pub mod copies;
pub mod failures;
mod interval;
mod job;
mod saved_work;

pub use interval::CheckpointCosts;
pub use job::interval_ms;
