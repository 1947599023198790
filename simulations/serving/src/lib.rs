//! The request-level simulator of a service: individual requests pass through the real balancer and drive the real
//! autoscaler.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only.
//!
//! Must not know: files, nodes, jobs. A replica always finds a GPU.
//!
//! Start reading at [`simulate`]. `server` models a replica, `fleet` their starts and stops, and [`scalers`] compares
//! autoscalers.

mod fleet;
pub mod scalers;
mod server;
mod simulation;

pub use server::{BLOCK_TOKENS, ServerModel};
pub use simulation::{RoutingPolicy, ServingConfig, ServingOutcome, reactive_decision, simulate};

use berth_routing::Micros;

/// One request to a language model, which is answered as a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LlmRequest {
    pub arrival: Micros,
    pub input_tokens: u32,
    pub output_tokens: u32,
    /// An id for each block of [`BLOCK_TOKENS`] in the prompt. Equal ids mean equal prefixes. Empty if no prefix is
    /// shared.
    pub blocks: Vec<u64>,
}
