//! Datasets that the agent reads from S3 with a user's keys. Each version is one item of the cache.
//!
//! ```text
//! data/ID/objects/HASH   each object, named by its path and ETag; only the agent can enter
//! data/ID/user/data/     hard links to them; only the user can enter `user`
//! data/ID/current        marks the version that serves during an outage; touched at each comparison with the store
//! ```
//! The user owns `user` and could rearrange it, so the next version takes unchanged files from `objects` alone.

mod listing;
mod tree;

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_agent_core::{PrepareError, is_standby};
use berth_agent_protocol::LaunchTask;
use berth_object_store::{CancellationToken, StoreClient, StoreError, StoreErrorKind};
use berth_types::object_store::dataset::private_source;
use berth_types::{AttemptEnd, Epoch, JobId, StoreUrl, UnixAccount};

use super::NodeCache;
use super::dataset::{
    DatasetCopy, PREFIX, VERSION_SEPARATOR, check_task_alive, lend, stale_copy_text,
};
use super::store::{CANCEL_CHECK_INTERVAL, CacheStore, ItemGuard, disk_error};
use listing::{DatasetListing, digest};

const CURRENT_MARK: &str = "current";
const MAX_REMEMBERED_CHECKS: usize = 4_096;
/// How often a dataset is listed if its objects change during the download.
const MAX_LISTINGS: u32 = 3;

/// Why a dataset could not be brought up to date.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Local(#[from] PrepareError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AttemptKey {
    job: JobId,
    /// A restored cluster reuses job IDs.
    submitted_ms: u64,
    epoch: Epoch,
}

#[derive(Clone, Debug)]
struct ChosenVersion {
    /// Its name in the cache.
    name: String,
    warning: Option<String>,
}

/// One comparison of a dataset with its store.
#[derive(Clone, Debug)]
pub(super) struct VersionCheck {
    scope: String,
    /// `None` for a standby, which may be prepared long before the start.
    attempt: Option<AttemptKey>,
    began: Instant,
    result: Result<ChosenVersion, PrepareError>,
}

/// One task's use of a dataset.
struct S3Dataset<'a> {
    cache: &'a CacheStore,
    store: StoreClient,
    url: StoreUrl,
    /// What the names of all versions for this user, account and endpoint begin with.
    scope: String,
    account: Option<&'a UnixAccount>,
    task_mount: &'a Path,
}

impl NodeCache {
    pub(super) fn s3_dataset(
        &self,
        launch: &LaunchTask,
        source: &str,
        account: Option<&UnixAccount>,
        task_mount: &Path,
    ) -> Result<DatasetCopy, PrepareError> {
        let arrived = Instant::now();
        let mut dataset = S3Dataset::open(&self.store, launch, source, account, task_mount)?;
        let attempt = (!is_standby(launch.key)).then_some(AttemptKey {
            job: launch.key.job,
            submitted_ms: launch.submitted_ms,
            epoch: launch.key.epoch,
        });
        // No item has this name. Its lock admits one task at a time to all versions.
        let _turn = self
            .store
            .lock_item_while(dataset.scope.clone(), || check_task_alive(task_mount))?;

        let earlier = reusable_check(&self.s3_checks(), &dataset.scope, attempt, arrived).cloned();
        if let Some(check) = earlier {
            let version = check.result.clone()?;
            let entry = self.store.lock_item(version.name.clone());
            if entry.touch_if_present() {
                lend(&entry, task_mount)?;
                self.remember(VersionCheck { attempt, ..check });
                return Ok(dataset.copy_of(version));
            }
        }

        let began = Instant::now();
        let result = dataset.choose_version(self.config.timeout);
        // The end of this task says nothing about the dataset.
        check_task_alive(task_mount)?;
        self.remember(VersionCheck {
            scope: dataset.scope.clone(),
            attempt,
            began,
            result: result.clone(),
        });
        Ok(dataset.copy_of(result?))
    }

    fn s3_checks(&self) -> MutexGuard<'_, VecDeque<VersionCheck>> {
        self.s3_checks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, check: VersionCheck) {
        let mut checks = self.s3_checks();
        checks.retain(|old| old.attempt != check.attempt || old.scope != check.scope);
        checks.push_front(check);
        checks.truncate(MAX_REMEMBERED_CHECKS);
    }
}

/// The check that gave the attempt its version, or else one that began while the task waited, so that an array's
/// elements do not list one after another.
fn reusable_check<'a>(
    checks: &'a VecDeque<VersionCheck>,
    scope: &str,
    attempt: Option<AttemptKey>,
    arrived: Instant,
) -> Option<&'a VersionCheck> {
    let mut fresh = None;
    for check in checks.iter().filter(|check| check.scope == scope) {
        if attempt.is_some() && check.attempt == attempt && check.result.is_ok() {
            return Some(check);
        }
        if fresh.is_none() && check.began > arrived {
            fresh = Some(check);
        }
    }
    fresh
}

impl<'a> S3Dataset<'a> {
    fn open(
        cache: &'a CacheStore,
        launch: &LaunchTask,
        source: &str,
        account: Option<&'a UnixAccount>,
        task_mount: &'a Path,
    ) -> Result<Self, PrepareError> {
        let url = StoreUrl::parse(source)
            .map_err(|error| PrepareError::job_error(StoreError::from(error)))?;
        let mut locations = launch.stores.iter().flat_map(|stores| &stores.datasets);
        let Some(location) = locations.find(|location| location.url == url) else {
            return Err(PrepareError::job_error(
                "the masters are too old for s3:// datasets: upgrade them all",
            ));
        };
        let credentials = location
            .access
            .credentials()
            .map_err(PrepareError::job_error)?;
        let uid = account
            .map(|account| account.uid.to_string())
            .unwrap_or_default();
        let origin = digest([&uid, &credentials.endpoint, &credentials.region]);
        let source = private_source(&launch.user, source);
        Ok(Self {
            cache,
            store: StoreClient::open(&url, &credentials).map_err(PrepareError::job_error)?,
            url,
            scope: format!("{PREFIX}{source}{VERSION_SEPARATOR}{origin}{VERSION_SEPARATOR}"),
            account,
            task_mount,
        })
    }

    fn copy_of(&self, version: ChosenVersion) -> DatasetCopy {
        DatasetCopy {
            dir: self.cache.item_path(&version.name).join(tree::DATA_DIR),
            warning: version.warning,
        }
    }

    /// The names of the cached versions.
    fn versions(&self) -> Vec<String> {
        let names = self.cache.names();
        names.filter(|name| name.starts_with(&self.scope)).collect()
    }

    fn mark_of(&self, name: &str) -> PathBuf {
        self.cache.item_path(name).join(CURRENT_MARK)
    }

    /// Lends the task the store's version, or during an outage the last that the store confirmed.
    fn choose_version(&mut self, timeout: Duration) -> Result<ChosenVersion, PrepareError> {
        let error = match self.sync_within(timeout) {
            Ok(name) => {
                return Ok(ChosenVersion {
                    name,
                    warning: None,
                });
            }
            Err(SyncError::Local(error)) => return Err(error),
            Err(SyncError::Store(error)) => error,
        };
        match error.kind {
            _ if error.is_transient() => self.last_confirmed(&error),
            StoreErrorKind::Local => Err(PrepareError::node_error(error)),
            StoreErrorKind::Cancelled => Err(PrepareError::job_error(format!(
                "took longer than {} (`store.timeout`)",
                humantime::format_duration(timeout)
            ))),
            _ => {
                // An outage must not bring back what the store has refused. The files stay, for a renewed key.
                self.clear_marks()?;
                Err(PrepareError::job_error(error))
            }
        }
    }

    fn clear_marks(&self) -> Result<(), PrepareError> {
        for name in self.versions() {
            if let Err(error) = fs::remove_file(self.mark_of(&name))
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(disk_error(error));
            }
        }
        Ok(())
    }

    fn last_confirmed(&self, outage: &StoreError) -> Result<ChosenVersion, PrepareError> {
        let reason = format!("{}: {outage}", AttemptEnd::STORE_OUTAGE);
        for name in self.versions() {
            let entry = self.cache.lock_item(name.clone());
            if let Ok(confirmed) = self
                .mark_of(&name)
                .metadata()
                .and_then(|mark| mark.modified())
                && entry.touch_if_present()
            {
                lend(&entry, self.task_mount)?;
                let warning = Some(stale_copy_text(confirmed, &format!("since {reason}")));
                return Ok(ChosenVersion { name, warning });
            }
        }
        Err(PrepareError::StoreOutage { reason })
    }

    /// Cancels the store's requests when the time is up or the task ends.
    fn sync_within(&mut self, timeout: Duration) -> Result<String, SyncError> {
        let cancellation = CancellationToken::new();
        self.store = self.store.clone().with_cancellation(cancellation.clone());
        let task_mount = self.task_mount.to_owned();
        let began = Instant::now();
        let (_running, finished) = mpsc::channel::<()>();
        let watch = move || {
            while finished.recv_timeout(CANCEL_CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if began.elapsed() > timeout || check_task_alive(&task_mount).is_err() {
                    cancellation.cancel();
                }
            }
        };
        std::thread::Builder::new()
            .spawn(watch)
            .map_err(PrepareError::node_error)?;

        self.cache.with_scratch(|scratch| self.sync(scratch))
    }

    /// Caches the store's version, lends it to the task, and returns its name.
    fn sync(&self, scratch: &Path) -> Result<String, SyncError> {
        let mut listings = 0;
        let entry = loop {
            let listing = DatasetListing::read(&self.store, &self.url, self.cache)?;
            listings += 1;
            let entry = self
                .cache
                .lock_item(format!("{}{}", self.scope, listing.fingerprint()));
            match self.fetch(&listing, &entry, scratch) {
                Ok(()) => break entry,
                Err(SyncError::Store(error))
                    if listings < MAX_LISTINGS
                        && (error.is_damage() || error.kind == StoreErrorKind::Changed) => {}
                Err(error) => return Err(error),
            }
        };
        self.clear_marks()?;
        fs::write(self.mark_of(&entry.name), "").map_err(disk_error)?;
        lend(&entry, self.task_mount)?;
        Ok(entry.name.clone())
    }

    fn fetch(
        &self,
        listing: &DatasetListing,
        entry: &ItemGuard<'_>,
        scratch: &Path,
    ) -> Result<(), SyncError> {
        // A key that may still list may have lost the right to read.
        if let Some(path) = listing.objects.keys().next() {
            self.store.head(&listing.url_of(path)?)?;
        }
        if entry.touch_if_present() {
            return Ok(());
        }

        let item = scratch.join("item");
        let older = self.versions();
        let older_dirs: Vec<PathBuf> = older
            .iter()
            .map(|name| self.cache.item_path(name))
            .collect();
        let missing_bytes =
            tree::link_unchanged(listing, &item, &older_dirs).map_err(disk_error)?;
        self.cache.evict_to_fit(missing_bytes, missing_bytes)?;
        tree::download_missing(&self.store, listing, &item)?;
        tree::build(listing, &item, self.account).map_err(disk_error)?;
        // Each version counts in full, so superseded ones would push out other items.
        for name in older {
            self.cache.delete_if_unused(name).map_err(disk_error)?;
        }
        Ok(entry.commit_dataset(&item, listing.disk_bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_keeps_its_version_and_others_share_only_fresh_checks() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let attempt = |epoch| {
            Some(AttemptKey {
                job: JobId(1),
                submitted_ms: 0,
                epoch: Epoch(epoch),
            })
        };
        let check = |attempt, second| VersionCheck {
            scope: "ada".to_owned(),
            attempt,
            began: at(second),
            result: Ok(ChosenVersion {
                name: String::new(),
                warning: None,
            }),
        };
        let checks = VecDeque::from([check(None, 20), check(attempt(1), 10)]);
        let reused = |scope: &str, attempt, arrived| {
            reusable_check(&checks, scope, attempt, at(arrived)).map(|check| check.began)
        };
        assert_eq!(reused("ada", attempt(1), 15), Some(at(10)));
        assert_eq!(reused("ada", attempt(2), 15), Some(at(20)));
        assert_eq!(reused("ada", attempt(2), 25), None);
        assert_eq!(reused("ada", None, 25), None);
        assert_eq!(reused("bob", attempt(1), 0), None);
    }
}
