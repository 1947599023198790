//! Looks up the Unix groups of users, for teams and queues that name groups.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use berth_accounts::AccountRules;
use berth_types::{ApiError, ErrorKind};
use tokio::sync::Semaphore;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A lookup cannot be cancelled, so a hung directory service holds this many threads.
const MAX_CONCURRENT_LOOKUPS: usize = 32;
/// Lets a burst of submissions share one directory lookup.
const CACHE_TTL: Duration = Duration::from_secs(1);

struct GroupCache {
    created: Instant,
    by_user: HashMap<String, Vec<String>>,
}

impl GroupCache {
    fn new() -> Self {
        Self {
            created: Instant::now(),
            by_user: HashMap::new(),
        }
    }
}

pub(crate) struct GroupResolver {
    rules: AccountRules,
    /// The groups that the site's configuration names.
    configured: RwLock<BTreeSet<String>>,
    cache: Mutex<GroupCache>,
    lookup_permits: Arc<Semaphore>,
}

impl GroupResolver {
    pub(crate) fn new(rules: Option<AccountRules>) -> Arc<Self> {
        Arc::new(Self {
            rules: rules.unwrap_or_default(),
            configured: RwLock::default(),
            cache: Mutex::new(GroupCache::new()),
            lookup_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)),
        })
    }

    pub(crate) fn set_configured(&self, configured: BTreeSet<String>) {
        let guard = self.configured.write();
        *guard.unwrap_or_else(PoisonError::into_inner) = configured;
    }

    pub(crate) fn has_configured(&self) -> bool {
        !self.configured().is_empty()
    }

    fn configured(&self) -> RwLockReadGuard<'_, BTreeSet<String>> {
        let guard = self.configured.read();
        guard.unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the cache, and empties it if it has expired.
    fn cache(&self) -> MutexGuard<'_, GroupCache> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.created.elapsed() > CACHE_TTL {
            *cache = GroupCache::new();
        }
        cache
    }

    /// Returns the user's groups that appear in the site configuration.
    pub(crate) async fn for_user(self: &Arc<Self>, user: &str) -> Result<Vec<String>, ApiError> {
        if !self.has_configured() {
            return Ok(Vec::new());
        }
        let cached = self.cache().by_user.get(user).cloned();
        let found = match cached {
            Some(groups) => Ok(groups),
            None => tokio::time::timeout(LOOKUP_TIMEOUT, Arc::clone(self).look_up(user.to_owned()))
                .await
                .unwrap_or_else(|_| Err(format!("no answer within {LOOKUP_TIMEOUT:?}"))),
        };
        let mut groups = found.map_err(|reason| {
            let message = format!("the master cannot look up the Unix groups of {user}: {reason}");
            let hint = "try again; if it stays so, ask an admin to check the name service and `account_rules` on the masters";
            ApiError::new(ErrorKind::FailedPrecondition, "NO_DIRECTORY", message, hint)
        })?;
        let configured = self.configured();
        groups.retain(|group| configured.contains(group));
        Ok(groups)
    }

    async fn look_up(self: Arc<Self>, user: String) -> Result<Vec<String>, String> {
        let permit = Arc::clone(&self.lookup_permits).acquire_owned().await;
        let lookup = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, since it keeps running after the caller has timed out.
            let _permit = permit;
            let groups = self.rules.groups_of(&user)?;
            self.cache().by_user.insert(user, groups.clone());
            Ok(groups)
        });
        lookup.await.map_err(|error| error.to_string())?
    }
}
