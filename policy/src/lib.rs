//! Scheduling policies, which decide which job runs next, and where.
//!
//! This crate holds the production policies, [`learned`] and [`fifo`], and their parts. PURE: no I/O, no clock, no
//! unseeded randomness.
//!
//! Must not know: the log, the network, agents, any baseline, time other than
//! [`ClusterSnapshot::now_ms`](berth_planner::ClusterSnapshot), and how a plan is made or applied. A policy only
//! proposes; the planner refuses anything that breaks a hard rule.
//!
//! Start reading at [`fifo`], the shortest policy. Each policy's module names its source and its deviations. Shared
//! parts:
//! - [`options`]: the settings after a policy's name
//! - [`duration`] and [`history`]: runtime estimates
//! - [`priors`]: speed and work, learned from jobs of the same family
//! - [`preempt`], [`priority`] and [`price`]: eviction by rank, by priority, and its cost
//! - [`fleet`]: allocation for all jobs at once
//!
//! [`autoscale`] adds pool sizing to any policy. [`guard`] runs the learned policy beside the configured one, as far as
//! the rollout allows, so a fallback needs no second round. `berth-baselines` has the research baselines and the
//! registry of all policy names.

pub mod autoscale;
pub mod changes;
pub mod duration;
pub mod fifo;
pub mod fleet;
pub mod flow;
pub mod guard;
pub mod history;
pub mod learned;
mod learned_state;
pub mod options;
pub mod packing;
pub mod preempt;
pub mod price;
pub mod priority;
pub mod priors;
mod scratch_capacity;

pub use autoscale::Autoscale;
pub use fifo::Fifo;
pub use flow::Flow;
pub use guard::PolicyGuard;
pub use learned::LearnedPolicy;
pub use options::PolicyNameError;
pub use priors::FamilyPriors;
