//! The request-level simulator of a service: single requests pass the real balancer, and the real autoscaler counts them.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only.
//!
//! Must not know: files, nodes, jobs. A replica always finds a GPU.
//!
//! Start reading at [`simulation`]. `server` models a replica, `fleet` their starts and stops, and [`scalers`] compares autoscalers.

mod fleet;
pub mod scalers;
mod server;
mod simulation;

pub use server::{BLOCK_TOKENS, Server};
pub use simulation::{Outcome, Router, Setup, by_rule, play};

use berth_routing::Micros;

/// One request to a language model, which is answered as a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// When it arrives.
    pub at: Micros,
    /// Tokens of its prompt.
    pub input: u32,
    /// Tokens that are generated for it.
    pub output: u32,
    /// An id for each block of [`BLOCK_TOKENS`] of its prompt. Equal ids mean equal prefixes. Empty if it shares nothing.
    pub blocks: Vec<u64>,
}
