//! What gateways report to the leader.

pub use berth_types::gateway::{BucketStats, CONCURRENCY_BUCKETS, RequestCounts};
use berth_types::gateway::{KeyUsage, ReplicaEndpoint};
use serde::{Deserialize, Serialize};

/// A gateway's report to the leader. Only one is in flight at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayReport {
    /// A random id that the gateway chooses at start-up.
    pub gateway: u64,
    /// Increases with each report, so that a duplicate counts once.
    pub serial: u64,
    /// The URL at which clients reach the gateway.
    pub url: String,
    /// Every replica that the gateway may still route to, or that is still serving one of its requests.
    pub holds: Vec<ReplicaEndpoint>,
    /// Traffic counts of the services that have updates.
    pub counts: Vec<RequestCounts>,
    /// Whether this is the gateway's final report.
    pub is_last: bool,
    /// Requests and tokens by API key. The same batch is sent until a report is answered.
    #[serde(default)]
    pub usage: Vec<KeyUsage>,
    /// Increases with each batch of `usage`, so that a repeated batch counts once.
    #[serde(default)]
    pub usage_serial: u64,
}
