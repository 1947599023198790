//! Simulates a service as a fluid queue in front of replicas with a start-up delay, to train and compare autoscalers.

pub mod baselines;
pub mod compare;
pub mod load;
mod queue;
pub mod synthetic;
pub mod training;

pub use queue::{
    BerthController, FluidQueue, ScalingController, ScalingOutcome, gpu_readings, simulate,
};
