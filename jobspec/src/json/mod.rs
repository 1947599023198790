//! What scripts see of specs and jobs. The keys are a promise: they are added to, never renamed.

mod job;
mod service;
mod spec;
mod units;
mod usage;

pub use job::{full, summary};
pub use spec::{job_value, notify_value, spec_value};
pub use units::seconds;
pub use usage::usage_value;
