//! The sled backend, which is rebuilt at every start from a synced [changelog](crate::changelog).
//!
//! sled writes pages in place and never syncs some of its files, so after a power cut it may fail to open, or open with
//! different contents. No data therefore depends on its files: the changelog is authoritative for the log, and the
//! ever-growing history of finished jobs is in redb.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use berth_raft::PeerId;

use crate::StoreError;
use crate::changelog::Changelog;
use crate::engine::{KeyChange, KeyRange, KeySpace, KeyValue, OpenMode, StorageEngine};
use crate::redb_engine::RedbEngine;
use crate::sled_engine::{self, SledEngine};

pub(crate) const HISTORY_FILE: &str = "history.redb";

/// Locked by the process that uses the directory.
const LOCK_FILE: &str = "sled.lock";

/// sled never finishes closing on a full or hung disk.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that was just killed takes a moment to release its lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct DurableSled {
    /// `None` only while this is being dropped.
    sled: Option<SledEngine>,
    changelog: Mutex<Changelog>,
    history: RedbEngine,
    has_failed: AtomicBool,
    _lock: File,
}

impl DurableSled {
    pub(crate) fn create(
        dir: &Path,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<DurableSled, StoreError> {
        let lock = lock_dir(dir)?;
        let history_path = dir.join(HISTORY_FILE);
        Ok(DurableSled {
            sled: Some(recreate_sled(dir, cache_bytes, member)?),
            changelog: Mutex::new(Changelog::create(dir)?),
            history: RedbEngine::open(&history_path, OpenMode::Create, cache_bytes, member)?,
            has_failed: AtomicBool::new(false),
            _lock: lock,
        })
    }

    /// Opens an existing store and rebuilds sled from the changelog.
    pub(crate) fn open(
        dir: &Path,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<DurableSled, StoreError> {
        let lock = lock_dir(dir)?;
        let history_path = dir.join(HISTORY_FILE);
        let history = RedbEngine::open(&history_path, OpenMode::Existing, cache_bytes, member)?;
        let sled = recreate_sled(dir, cache_bytes, member)?;
        let changelog = Changelog::open(dir, member, &mut |set| sled.apply(KeySpace::Log, set))?;
        Ok(DurableSled {
            sled: Some(sled),
            changelog: Mutex::new(changelog),
            history,
            has_failed: AtomicBool::new(false),
            _lock: lock,
        })
    }

    fn sled(&self) -> Result<&SledEngine, StoreError> {
        self.sled
            .as_ref()
            .ok_or_else(|| StoreError::Failed("sled is closed".to_owned()))
    }

    fn changelog(&self) -> MutexGuard<'_, Changelog> {
        self.changelog
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Failures are sticky: after a failed write the disk's contents are unknown, and the OS reports the error only
    /// once.
    fn check_failure(&self) -> Result<(), StoreError> {
        if self.has_failed.load(Ordering::Relaxed) {
            Err(StoreError::Failed("a write failed".to_owned()))
        } else {
            Ok(())
        }
    }

    fn record_failure<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if result.is_err() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        result
    }
}

impl Drop for DurableSled {
    fn drop(&mut self) {
        let Some(sled) = self.sled.take() else {
            return;
        };
        if self.has_failed.load(Ordering::Relaxed) {
            // sled's threads would wait for ever on the failed write, so leak them until the process exits.
            std::mem::forget(sled);
            return;
        }
        close_with_timeout(sled);
    }
}

/// Closes sled on another thread, which is abandoned after `CLOSE_TIMEOUT`.
pub(crate) fn close_with_timeout(sled: SledEngine) {
    let (done, closed) = mpsc::channel();
    let thread = std::thread::Builder::new().name("berth-store-end".to_owned());
    let started = thread.spawn(move || done.send(sled.close()));
    let has_closed = started.is_ok() && matches!(closed.recv_timeout(CLOSE_TIMEOUT), Ok(Ok(())));
    if !has_closed {
        tracing::warn!("sled did not shut down cleanly; no data depends on its files");
    }
}

impl StorageEngine for DurableSled {
    fn apply(&self, space: KeySpace, changes: Vec<KeyChange>) -> Result<(), StoreError> {
        match space {
            KeySpace::Log => {
                // Hold the lock across both writes, so that the changelog and sled see the same order.
                let mut log = self.changelog();
                self.check_failure()?;
                self.record_failure(log.append(&changes))?;
                self.record_failure(self.sled()?.apply(space, changes))
            }
            KeySpace::History => self.history.apply(space, changes),
        }
    }

    fn flush(&self) -> Result<(), StoreError> {
        // sled itself needs no flush, because its files are discarded at the next start.
        self.record_failure(self.history.flush())?;
        let mut log = self.changelog();
        self.check_failure()?;
        self.record_failure(log.sync())
    }

    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        match space {
            KeySpace::Log => self.sled()?.get(space, key),
            KeySpace::History => self.history.get(space, key),
        }
    }

    fn range(&self, space: KeySpace, range: KeyRange<'_>) -> Result<Vec<KeyValue>, StoreError> {
        match space {
            KeySpace::Log => self.sled()?.range(space, range),
            KeySpace::History => self.history.range(space, range),
        }
    }
}

fn recreate_sled(dir: &Path, cache_bytes: u64, member: PeerId) -> Result<SledEngine, StoreError> {
    let sled_dir = dir.join(sled_engine::DIR_NAME);
    if sled_dir.exists() {
        fs::remove_dir_all(&sled_dir).map_err(StoreError::io("remove", &sled_dir))?;
    }
    // The directory was empty a moment ago, so an error means a disk problem and not a corrupt store.
    SledEngine::open(&sled_dir, OpenMode::Create, cache_bytes, member).map_err(|e| match e {
        StoreError::Corrupt { reason, .. } => StoreError::engine("rebuild sled", reason),
        other => other,
    })
}

/// Locks the directory exclusively, because a second process would delete the first one's sled files.
pub(crate) fn lock_dir(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join(LOCK_FILE);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(StoreError::io("open", &path))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(TryLockError::WouldBlock) => {
                let message = format!("another process uses {}", dir.display());
                return Err(StoreError::engine("open", message));
            }
            Err(TryLockError::Error(e)) => return Err(StoreError::io("lock", &path)(e)),
        }
    }
}
