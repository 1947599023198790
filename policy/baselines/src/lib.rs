//! Research baselines: published policies that `learned` and `fifo` are measured against. Any cluster can run them.
//!
//! PURE (deterministic, without I/O), like `berth-policy`, whose building blocks they use. No production policy depends
//! on them.
//!
//! Start reading at [`sjf`]. Each baseline is one module that names its source and its deviations. [`soft`] limits the
//! cost of their preemptions. [`registry`] finds every policy by name, the production ones included.

pub mod best_fit;
pub mod best_fit_decreasing;
pub mod dot_product;
pub mod easy;
pub mod estimates;
pub mod fgd;
pub mod gavel;
pub mod gpu_clustering;
pub mod gpu_packing;
pub mod las;
pub mod pollux;
mod proposals;
pub mod qssf;
pub mod random;
pub mod registry;
pub mod sia;
pub mod sjf;
pub mod soft;
pub mod srtf;

pub use best_fit::BestFit;
pub use best_fit_decreasing::BestFitDecreasing;
pub use dot_product::DotProduct;
pub use fgd::Fgd;
pub use gavel::Gavel;
pub use gpu_clustering::GpuClustering;
pub use gpu_packing::GpuPacking;
pub use las::Las;
pub use pollux::Pollux;
pub use qssf::Qssf;
pub use random::RandomFit;
pub use registry::{
    NAMES, by_name, by_name_with_files, by_name_with_workload, emergency_policies, guarded_by_name,
    sizes_pools, with_autoscaling,
};
pub use sia::Sia;
pub use sjf::Sjf;
pub use soft::SoftPreemption;
pub use srtf::Srtf;
