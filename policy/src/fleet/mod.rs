//! Building blocks for policies that decide, for all jobs at once, how many GPUs of which model each gets.
//!
//! Such a policy builds a [`GpuFleet`], picks a [`TargetAllocation`] for each job, places the jobs with `place_jobs`,
//! and calls `transition_bundles`. Each set of interdependent changes becomes its own bundle, so that one refusal does
//! not spoil the round.

mod assign;
mod cadence;
mod classify;
mod host;
mod inventory;
mod irregular;
mod placement;
mod transition;

pub use assign::{AssignmentOption, JobAssignment, assign, assign_warm, undominated};
pub use cadence::DecisionTimer;
pub use host::HostResources;
pub use inventory::{GpuFleet, GpuKind, HostPerGpu, ManagedJob, SharedGpuLimit};
pub use placement::{GpuPlacement, PlacementStrategy, TargetAllocation, place_jobs};
pub use transition::{transition_bundles, unplaced_bundles, waits_for_capacity};
