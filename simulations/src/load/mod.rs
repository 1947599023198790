//! Loads recorded workloads as [`WorkloadTrace`](berth_world::workload_sim::WorkloadTrace)s, one module per format.
//!
//! A loader reads an [`InputSource`](crate::input::InputSource) row by row and passes each job to a [`TraceBuilder`],
//! which checks for duplicate keys, invalid specs and jobs larger than the cluster. [`load()`] is the entry point.

mod builder;
mod date;
mod decimal_mark;
mod detect;
mod format;
mod limits;
mod lines;

pub mod berth;
pub mod berth_csv;
pub mod dlrm;
pub mod genai;
pub mod go_random;
pub mod helios;
pub mod interference;
pub mod openb;
pub mod outages;
pub mod pai;
pub mod philly;
pub mod philly_gavel;
pub mod philly_log;
pub mod prompts;
pub mod requests;
pub mod sacct;
pub mod sia;
pub mod sia_profiles;
pub mod speeds;
pub mod swf;

pub use builder::{BadRows, LoadedTrace, LoggedTimes, RecordedJob, TimeOrigin, TraceBuilder};
pub use detect::detect_format;
pub use format::{LoadOptions, TraceFormat, load};
pub use limits::ClusterLimits;
