//! Transitions of jobs: submission, arrays, dependencies, holds and updates.

pub(super) mod admission;
pub(super) mod arrays;
mod builds;
pub(super) mod changes;
mod checkpoint_sources;
mod deadlines;
pub(super) mod dependencies;
pub(super) mod holds;
pub(super) mod idempotency;
pub(super) mod inputs;
pub(super) mod requests;
mod rollback;
pub mod scale;
pub(super) mod steps;
pub(super) mod submit;
mod update;
pub(super) mod workflow;
