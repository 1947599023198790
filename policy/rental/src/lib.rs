//! Decides where and when to rent: an owned node, spot in one of several zones, on-demand, or nothing yet. PURE.
//!
//! Must not know: the cluster's state, pools or providers. It sees only the results of the cluster's own launches and
//! the reclaims of its own instances.
//!
//! [`AvailabilityModel`] learns how long instances and outages last. [`RentalAdviser`] plans a job with a deadline by
//! value iteration on that model, and compares expected costs directly for other jobs. Both have a bounded size. The
//! advice respects a job's slack, but the guarantee is the planner's deadline mask. See docs/design/spot.md.

mod adviser;
mod cache;
mod hazard;
mod job;
mod model;
mod table;
#[cfg(test)]
mod tests;

pub use adviser::RentalAdviser;
pub use job::{
    CandidateKind, ReclaimLoss, RentalCandidate, RentalChoice, RentalDecision, RentalJob,
    RentalState,
};
pub use model::{AvailabilityModel, CapacityEvent};

/// The unit of time in hazards and value tables.
const STEP_MS: u64 = 600_000;

const fn steps(duration_ms: u64) -> f32 {
    duration_ms as f32 / STEP_MS as f32
}
