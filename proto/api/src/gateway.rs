//! What gateways report to the leader.

use berth_types::ServiceName;
use berth_types::gateway::Endpoint;
use serde::{Deserialize, Serialize};

/// Requests are counted by how many were open at their replica, themselves included: from each of these on.
pub const CROWDS: [u32; 20] = [
    1, 2, 3, 4, 5, 7, 9, 13, 17, 25, 33, 49, 65, 97, 129, 193, 257, 385, 513, 1_025,
];

/// Answered requests that have met the same crowd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    /// How many.
    pub requests: u32,
    /// Those that their replica was too late for.
    pub late: u32,
    /// From passing them on to their last bytes, summed.
    pub busy_us: u64,
}

/// What a gateway has counted of a service since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Of which.
    pub service: ServiceName,
    /// Requests that came.
    pub requests: u32,
    /// Requests that failed or were late.
    pub missed: u32,
    /// Requests that wait for a replica now.
    pub held: u32,
    /// By [`CROWDS`].
    pub answered: Vec<Answered>,
}

/// What a gateway tells the leader, one report at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayReport {
    /// Drawn at its start.
    pub gateway: u64,
    /// Counts up. A report that comes twice counts once.
    pub serial: u64,
    /// Where clients reach it.
    pub url: String,
    /// Every replica that it may still send a request to, or has one open at.
    pub holds: Vec<Endpoint>,
    /// Of the services that there is news of.
    pub counts: Vec<Counts>,
    /// It is its last.
    pub is_last: bool,
}
