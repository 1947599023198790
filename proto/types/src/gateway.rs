//! The routes to services, and the keys that gateways ask for.

use serde::{Deserialize, Serialize};

use crate::{Epoch, JobId};

/// Most keys of one user.
pub const MAX_KEYS_OF_USER: usize = 100;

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
}

/// Where the requests of a service go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Of which.
    pub service: ServiceName,
    /// As its replicas list them.
    pub models: Vec<String>,
    /// A request is late without a first byte by then.
    pub within_ms: u64,
    /// A request waits for so long while no replica is ready.
    pub hold_ms: u64,
    /// Replicas that are ready.
    pub endpoints: Vec<Endpoint>,
}

/// A key to all services of a user. The key itself is known to its holder alone.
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
}

/// All that a gateway needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    /// By user and name.
    pub routes: Vec<Route>,
    /// Of all users who have a service.
    pub keys: Vec<AccessKey>,
}
