//! The Unix groups of users, for teams and queues that name groups.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use berth_accounts::Rules;
use berth_types::{ApiError, ErrorKind};
use tokio::sync::Semaphore;

const DEADLINE: Duration = Duration::from_secs(3);
/// A lookup cannot be cancelled, so a directory that hangs holds this many threads.
const MAX_LOOKUPS: usize = 32;
/// A burst of submissions asks the directory once in this time.
const CACHED_FOR: Duration = Duration::from_secs(1);

/// When it was last emptied, and all groups by user.
type Cache = (Instant, HashMap<String, Vec<String>>);

pub(crate) struct Groups {
    rules: Rules,
    /// The groups that the site's configuration names.
    named: RwLock<BTreeSet<String>>,
    cache: Mutex<Cache>,
    lookups: Arc<Semaphore>,
}

impl Groups {
    pub(crate) fn new(rules: Option<Rules>) -> Arc<Self> {
        Arc::new(Self {
            rules: rules.unwrap_or_default(),
            named: RwLock::default(),
            cache: Mutex::new((Instant::now(), HashMap::new())),
            lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)),
        })
    }

    pub(crate) fn set_named(&self, named: BTreeSet<String>) {
        *self.named.write().unwrap_or_else(PoisonError::into_inner) = named;
    }

    pub(crate) fn are_named(&self) -> bool {
        !self
            .named
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .is_empty()
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.0.elapsed() > CACHED_FOR {
            *cache = (Instant::now(), HashMap::new());
        }
        cache
    }

    /// Those of a user's groups that the configuration names.
    pub(crate) async fn of(self: &Arc<Self>, user: &str) -> Result<Vec<String>, ApiError> {
        if !self.are_named() {
            return Ok(Vec::new());
        }
        let cached = self.cache().1.get(user).cloned();
        let found = match cached {
            Some(groups) => Ok(groups),
            None => tokio::time::timeout(DEADLINE, Arc::clone(self).look_up(user.to_owned()))
                .await
                .unwrap_or_else(|_| Err(format!("no answer within {DEADLINE:?}"))),
        };
        let mut groups = found.map_err(|why| {
            let what = format!("the master cannot look up the Unix groups of {user}: {why}");
            let hint = "try again; if it stays so, ask an admin to check the name service and `account_rules` on the masters";
            ApiError::new(ErrorKind::FailedPrecondition, "NO_DIRECTORY", what, hint)
        })?;
        let named = self.named.read().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|group| named.contains(group));
        Ok(groups)
    }

    async fn look_up(self: Arc<Self>, user: String) -> Result<Vec<String>, String> {
        let slot = Arc::clone(&self.lookups).acquire_owned().await;
        let lookup = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            let groups = self.rules.groups_of(&user)?;
            self.cache().1.insert(user, groups.clone());
            Ok(groups)
        });
        lookup.await.map_err(|error| error.to_string())?
    }
}
