//! Autoscaling for services: a load forecast, a network that corrects it, and a reactive rule as the fallback.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Leaders and the simulator run
//! the same code.
//!
//! Must not know: jobs, nodes, the log, how requests are routed.
//!
//! Start reading at [`autoscaler`], which receives the gateways' counters. It passes the load from [`observer`] and the
//! replica throughput from [`capacity`] to [`scaler`]. [`fluid_model`] has the training simulation and the baselines.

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

/// Interval at which requests are counted and replica counts are decided.
pub const TICK_S: u64 = 10;
pub const TICKS_PER_MINUTE: usize = 60 / TICK_S as usize;
pub const MINUTES_PER_DAY: usize = 1_440;
