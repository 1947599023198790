//! How many replicas a service needs: a forecast from its own past, a network that weighs it, and a rule for when they have no say.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Leaders and the simulator run the same code.
//!
//! Must not know: jobs, nodes, the log, how requests are routed.
//!
//! Start reading at [`autoscaler`], which takes what gateways count. It tells [`scaler`] what [`observer`] has seen, in replicas as
//! [`capacity`] has measured them. [`fluid_model`] has a fluid model for training, the baselines, and learning.

pub mod autoscaler;
pub mod capacity;
pub mod fluid_model;
pub mod forecast;
pub mod history;
mod misses;
pub mod network;
pub mod observer;
pub mod random;
mod ridge;
pub mod scaler;
mod slots;

/// Requests are counted, and replicas decided, so often.
pub const TICK_S: u64 = 10;
/// Ticks of a minute.
pub const MINUTE: usize = 60 / TICK_S as usize;
/// Minutes of a day.
pub const DAY: usize = 1_440;
