//! Policies behind one port: which job goes next, and where.
//!
//! Owns the production policies, [`learned`] and [`fifo`], and their parts.
//! PURE: no I/O, no clock, no unseeded randomness.
//!
//! Must not know: the log, agents, time other than [`View::now_ms`](berth_planner::View), and how a plan is made or
//! carried out. A policy proposes; the planner refuses what breaks a hard rule.
//!
//! Start reading at [`fifo`], the shortest one. Each policy is one file with its
//! source and its deviations. What several share: [`options`] (settings behind a name), [`duration`] (how long jobs run,
//! as far as is known), [`history`] (durations from jobs that ended), [`priors`] (speed
//! and work from jobs of the same family), [`preempt`] (evictions by rank), [`priority`] (evictions by
//! priority), [`price`] (what an eviction costs) and [`fleet`] (shares for all jobs at once).
//! [`autoscale`] puts sizes of pools around any policy. [`guard`] lets
//! the learned policy decide beside the configured one, as far as the rollout says.
//! `berth-baselines` has the research baselines, and the registry of all names.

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
pub use guard::Guard;
pub use learned::Learned;
pub use options::NameError;
pub use priors::Priors;
