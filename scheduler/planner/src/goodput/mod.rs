//! Goodput of adaptive-batch training: throughput times statistical efficiency.
//!
//! A job that can change its batch size progresses fastest where the product of samples per second
//! ([`ThroughputModel`]) and progress per sample ([`GradientNoise`]) is largest ([`best_batch`]). Jobs use this to
//! choose their batch size, and policies to compare configurations ([`SpeedModel`], a
//! [`JobSpeed`](crate::estimate::JobSpeed)). The model is fitted to a job's measured steps ([`fit_throughput()`]).
//!
//! Sources: Qiao et al., OSDI 2021 (Pollux); Jayaram Subramanya et al., SOSP 2023 (Sia).

mod batch;
mod fit;
mod lbfgsb;
mod line_search;
mod noise;
mod profile;
mod speed_model;
mod throughput;

pub use batch::{BatchChoice, BatchLimits, best_batch, split_batch};
pub use fit::{StepObservation, fit_throughput};
pub use noise::GradientNoise;
pub use profile::ObservedThroughput;
pub use speed_model::{GpuSpeedModel, SpeedModel};
pub use throughput::{EPSILON_S, LocalBatch, ThroughputModel};
