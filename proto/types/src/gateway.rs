//! The routes to services, what gateways count, and the API keys that they ask for.

use serde::{Deserialize, Serialize};

use crate::{Epoch, JobId};

/// Most keys of one user.
pub const MAX_KEYS_OF_USER: usize = 100;
/// Most services in the scope of one key.
pub const MAX_KEY_SERVICES: usize = 64;
/// Lower bounds of the buckets in which requests are counted, by the concurrency at their replica when they were sent.
pub const CROWDS: [u32; 20] = [
    1, 2, 3, 4, 5, 7, 9, 13, 17, 25, 33, 49, 65, 97, 129, 193, 257, 385, 513, 1_025,
];

/// A service, whichever job it is at the moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceName {
    /// Its owner.
    pub user: String,
    /// Its name.
    pub name: String,
}

impl ServiceName {
    /// Of a job.
    pub fn of(spec: &crate::JobSpec) -> Self {
        Self {
            user: spec.user.clone(),
            name: spec.name.clone(),
        }
    }
}

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.user, self.name)
    }
}

/// A replica's attempt, with the requests that are open at it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The replica.
    pub job: JobId,
    /// Its attempt.
    pub epoch: Epoch,
    /// `host:port`; empty in a report.
    pub address: String,
    /// In a report, those of that gateway. In a route, those of all others.
    pub open: u32,
    /// In a route, the models that it lists, if those are not the service's.
    #[serde(default)]
    pub models: Vec<String>,
    /// In a report, requests that it has answered since the last report.
    #[serde(default)]
    pub succeeded: u32,
    /// In a report, requests that it has failed since the last report.
    #[serde(default)]
    pub failed: u32,
    /// In a report, how often the gateway has ejected it without a recovery in between.
    #[serde(default)]
    pub ejections: u32,
    /// In a route, an update waits for it to answer requests.
    #[serde(default)]
    pub is_canary: bool,
}

/// Requests that were answered at one level of concurrency.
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
    /// Those of `requests` that cost next to nothing, such as a monitor's polls.
    #[serde(default)]
    pub light: u32,
    /// For how long the oldest request has waited for `max_concurrency`.
    #[serde(default)]
    pub waited_ms: u64,
}

/// The requests that were sent to one service with one API key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUsage {
    /// The service, whose owner also owns the key.
    pub service: ServiceName,
    /// The key's name; empty at a gateway that asks for no keys.
    pub key: String,
    /// What was counted.
    pub tokens: TokenCounts,
}

/// Requests, and the tokens that their responses stated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCounts {
    /// All requests that reached a replica.
    pub requests: u64,
    /// Requests whose response stated its tokens.
    pub counted: u64,
    /// Prompt tokens of those.
    pub input: u64,
    /// Generated tokens of those.
    pub output: u64,
}

impl TokenCounts {
    /// Adds other counts.
    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.counted = self.counted.saturating_add(other.counted);
        self.input = self.input.saturating_add(other.input);
        self.output = self.output.saturating_add(other.output);
    }
}

/// Where the requests of a service go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Of which.
    pub service: ServiceName,
    /// As its replicas list them.
    pub models: Vec<String>,
    /// The latency target: time to first token for streams, and queueing time otherwise.
    pub within_ms: u64,
    /// A request waits for so long while no replica is ready.
    pub hold_ms: u64,
    /// Replicas that are ready.
    pub endpoints: Vec<Endpoint>,
    /// [`ServiceSpec::max_concurrency`](crate::ServiceSpec::max_concurrency).
    #[serde(default)]
    pub max_concurrency: Option<u32>,
    /// The longest [`Counts::waited_ms`] of the other gateways.
    #[serde(default)]
    pub waited_ms: u64,
}

/// An API key to services of a user. The key itself is known to its holder alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// Whose.
    pub user: String,
    /// For people.
    pub name: String,
    /// Of the key, in hexadecimal digits; empty to delete it.
    pub sha256: String,
    /// When it was made.
    pub created_ms: u64,
    /// Names of the services that it opens; all of its owner's if empty.
    #[serde(default)]
    pub services: Vec<String>,
    /// When it stops working.
    #[serde(default)]
    pub expires_ms: Option<u64>,
    /// When a request with it was last recorded.
    #[serde(default)]
    pub used_ms: Option<u64>,
}

impl AccessKey {
    /// True if it has a scope or an expiry, which older masters and gateways would ignore.
    pub fn is_restricted(&self) -> bool {
        !self.services.is_empty() || self.expires_ms.is_some()
    }

    /// True if it may call this service.
    pub fn opens(&self, service: &ServiceName) -> bool {
        self.user == service.user
            && (self.services.is_empty() || self.services.contains(&service.name))
    }

    /// True once it no longer works.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|ms| ms <= now_ms)
    }
}

/// A change to an API key's scope or expiry. The secret stays the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUpdate {
    /// The key's owner.
    pub user: String,
    /// The key's name.
    pub name: String,
    /// The new [`AccessKey::services`]; unchanged if `None`.
    pub services: Option<Vec<String>>,
    /// The new [`AccessKey::expires_ms`]; unchanged if `None`.
    pub expires_ms: Option<Option<u64>>,
}

/// All that a gateway needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    /// By user and name.
    pub routes: Vec<Route>,
    /// Of all users who have a service.
    pub keys: Vec<AccessKey>,
}
