//! Services in the twin: a fluid queue in front of replicas that take a while to start.

pub mod baselines;
pub mod compare;
pub mod load;
mod queue;
pub mod synthetic;
pub mod training;

pub use queue::{Control, Learned, Outcome, Queue, gpu_readings, run};
