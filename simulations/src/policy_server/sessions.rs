//! Keeps a stateful policy instance for each pair of session and policy name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_api::planning::PlanningRequest;
use berth_planner::policy::Policy;
use berth_planner::{Plan, PlanLimits};
use berth_policy::PolicyNameError;
use berth_types::{ApiError, ErrorKind, ValidationError};
use tokio::sync::Mutex as AsyncMutex;

use super::view::build_snapshot;
use crate::experiment::workload;

/// Beyond this limit, the least recently used session is evicted.
const MAX_SESSIONS: usize = 256;

#[derive(Debug)]
pub struct PolicySessions {
    /// The policy for requests that name none.
    default_policy: String,
    cache: Mutex<SessionCache>,
}

#[derive(Debug, Default)]
struct SessionCache {
    /// Keyed by session name and policy name.
    entries: BTreeMap<(String, String), SessionEntry>,
    /// The logical clock for LRU eviction.
    request_count: u64,
}

impl SessionCache {
    fn evict_oldest(&mut self) {
        let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.last_used);
        if let Some(key) = oldest.map(|(key, _)| key.clone()) {
            self.entries.remove(&key);
        }
    }
}

#[derive(Debug, Default)]
struct SessionEntry {
    /// The value of `request_count` at the last use.
    last_used: u64,
    /// `None` before the first round, and after the policy has panicked.
    session: Arc<AsyncMutex<Option<PolicySession>>>,
}

/// A policy instance, with the number and time of its latest round.
struct PolicySession {
    policy: Box<dyn Policy>,
    round: u64,
    now_ms: u64,
}

impl std::fmt::Debug for PolicySession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} after {} rounds", self.policy.name(), self.round)
    }
}

#[derive(Debug)]
pub struct SessionDecision {
    pub plan: Plan,
    /// The round within the session, starting at 1.
    pub round: u64,
}

impl PolicySessions {
    /// The settings in `default_policy` may refer to files, unlike those in a request.
    ///
    /// # Errors
    /// Fails if the policy is unknown or a setting is invalid.
    pub fn new(default_policy: &str) -> Result<Self, PolicyNameError> {
        workload::policy_by_name(default_policy)?;
        Ok(Self {
            default_policy: default_policy.to_owned(),
            cache: Mutex::default(),
        })
    }

    /// Runs one round on a blocking thread. Requests of the same session are serialised.
    ///
    /// # Errors
    /// Fails if the request is invalid or the policy panics.
    pub async fn decide(&self, mut query: PlanningRequest) -> Result<SessionDecision, ApiError> {
        let errors = query.validation_errors();
        if !errors.is_empty() {
            return Err(ApiError::validation("INVALID_SNAPSHOT", errors));
        }
        if query.policy.is_empty() {
            query.policy.clone_from(&self.default_policy);
        }

        let mut guard = self.session_for(&query).lock_owned().await;
        // Take the session out, so that a policy that panics is not reused.
        let mut session = match guard.take() {
            Some(session) => session,
            None => PolicySession {
                policy: self.build_policy(&query.policy)?,
                round: 0,
                now_ms: 0,
            },
        };
        let task = tokio::task::spawn_blocking(move || {
            let decision = session.decide(query);
            *guard = Some(session);
            decision
        });
        task.await.unwrap_or_else(|_| {
            let hint = "the session is reset; please report this with the request";
            let message = "the policy failed on this snapshot";
            let kind = ErrorKind::Internal;
            Err(ApiError::new(kind, "POLICY_FAILED", message, hint))
        })
    }

    fn build_policy(&self, name: &str) -> Result<Box<dyn Policy>, ApiError> {
        // Only the operator's own policy may name files. Callers are not authenticated, and must not read any.
        let policy = if name == self.default_policy {
            workload::policy_by_name(name)
        } else {
            berth_baselines::by_name(name)
        };
        policy.map_err(|error| {
            let hint = "as `berth-sim run --policy` takes it, without files";
            let invalid = ValidationError::new("policy", error.to_string(), hint);
            ApiError::validation("INVALID_POLICY", vec![invalid])
        })
    }

    /// Finds or creates the request's session. A request that names none gets a temporary one.
    fn session_for(&self, query: &PlanningRequest) -> Arc<AsyncMutex<Option<PolicySession>>> {
        if query.session.is_empty() {
            return Arc::default();
        }
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.request_count += 1;
        let last_used = cache.request_count;
        let key = (query.session.clone(), query.policy.clone());
        if cache.entries.len() >= MAX_SESSIONS && !cache.entries.contains_key(&key) {
            cache.evict_oldest();
        }
        let entry = cache.entries.entry(key).or_default();
        entry.last_used = last_used;
        Arc::clone(&entry.session)
    }
}

impl PolicySession {
    fn decide(&mut self, query: PlanningRequest) -> Result<SessionDecision, ApiError> {
        let now_ms = query.now_ms;
        if now_ms < self.now_ms {
            let problem = format!("{now_ms}, after {} in the previous call", self.now_ms);
            let hint = "time does not run backwards in a session; begin another one";
            let invalid = ValidationError::new("now_ms", problem, hint);
            return Err(ApiError::validation("INVALID_SNAPSHOT", vec![invalid]));
        }
        self.now_ms = now_ms;
        self.round += 1;
        let view = build_snapshot(query, self.round);
        Ok(SessionDecision {
            plan: berth_planner::decide(&mut *self.policy, &view, &PlanLimits::default()),
            round: self.round,
        })
    }
}
