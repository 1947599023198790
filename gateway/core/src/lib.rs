//! The decisions of a gateway: which replica of a service gets a request, which requests wait, and which replicas are ejected.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Gateways and the simulator run the same code.
//!
//! Must not know: HTTP, API keys, how many replicas there should be.
//!
//! Start reading at [`Balancer`]. `choice` picks a replica, `lane` and `limit` measure how many requests a replica works on at once,
//! `prefix` and `recent` remember where prompts and sessions went, and `outlier` ejects replicas that fail.

mod balancer;
mod completion;
mod outlier;
mod prefix;
mod recent;
mod replica;
mod request;
mod request_class;
mod saturation;
mod selection;

pub use balancer::{Balancer, MAX_QUEUED};
pub use prefix::{Prompt, boundaries};
pub use request::{Affinity, Attempt, Call, Decision, End, Outcome, Rejected, Ticket};

/// Microseconds on any steady clock.
pub type Micros = u64;

/// Microseconds of a second.
pub const SECOND: Micros = 1_000_000;
