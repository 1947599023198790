//! The log in sled, built anew at every start from [changes](crate::changelog) that are synced.
//!
//! sled writes its pages in place, and some of its files it never syncs, so after a power cut it may refuse to open, or open
//! with something else than it had. Hence nothing rests on its files: what counts is in the changes, and the history of
//! finished jobs, which only grows, is in redb.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use berth_raft::PeerId;

use crate::StoreError;
use crate::changelog::Changelog;
use crate::engine::{Change, Engine, Pair, Range, Space};
use crate::redb_engine::RedbEngine;
use crate::sled_engine::{self, SledEngine};

/// Finished jobs.
pub(crate) const HISTORY: &str = "history.redb";

/// Held by the process that uses the directory.
const LOCK: &str = "sled.lock";

/// How long sled may take to end. On a disk that is full or hangs it would never do so.
const END_PATIENCE: Duration = Duration::from_secs(5);

/// How long an open waits for the one before: a process that was just killed lets go a moment later.
const LOCK_PATIENCE: Duration = Duration::from_secs(3);

/// An open sled, the changes that it was built from, and the history beside it.
pub(crate) struct DurableSled {
    /// `None` only while this is being dropped.
    sled: Option<SledEngine>,
    changes: Mutex<Changelog>,
    history: RedbEngine,
    has_failed: AtomicBool,
    _lock: File,
}

impl DurableSled {
    /// Makes an empty one.
    pub(crate) fn create(
        dir: &Path,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<DurableSled, StoreError> {
        let lock = lock(dir)?;
        Ok(DurableSled {
            sled: Some(build(dir, cache_bytes, member)?),
            changes: Mutex::new(Changelog::create(dir)?),
            history: RedbEngine::open(&dir.join(HISTORY), true, cache_bytes, member)?,
            has_failed: AtomicBool::new(false),
            _lock: lock,
        })
    }

    /// Opens what is there.
    pub(crate) fn open(
        dir: &Path,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<DurableSled, StoreError> {
        let lock = lock(dir)?;
        let history = RedbEngine::open(&dir.join(HISTORY), false, cache_bytes, member)?;
        let sled = build(dir, cache_bytes, member)?;
        let changes = Changelog::open(dir, member, &mut |set| sled.apply(Space::Log, set))?;
        Ok(DurableSled {
            sled: Some(sled),
            changes: Mutex::new(changes),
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

    fn changes(&self) -> MutexGuard<'_, Changelog> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// After a failed write nothing is known of what the disk holds, and the system tells of it only once.
    fn check(&self) -> Result<(), StoreError> {
        match self.has_failed.load(Ordering::Relaxed) {
            true => Err(StoreError::Failed("a write failed".to_owned())),
            false => Ok(()),
        }
    }

    fn noted<T>(&self, outcome: Result<T, StoreError>) -> Result<T, StoreError> {
        if outcome.is_err() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        outcome
    }
}

impl Drop for DurableSled {
    fn drop(&mut self) {
        let Some(sled) = self.sled.take() else {
            return;
        };
        if self.has_failed.load(Ordering::Relaxed) {
            // Its threads would wait for ever for what cannot be written; the end of the process ends them.
            std::mem::forget(sled);
            return;
        }
        end(sled);
    }
}

/// Ends sled, as far as it lets itself be ended.
pub(crate) fn end(sled: SledEngine) {
    let (done, ended) = mpsc::channel();
    let thread = std::thread::Builder::new().name("berth-store-end".to_owned());
    let started = thread.spawn(move || done.send(sled.end()));
    if started.is_err() || !matches!(ended.recv_timeout(END_PATIENCE), Ok(Ok(()))) {
        tracing::warn!("sled did not shut down cleanly; no data depends on its files");
    }
}

impl Engine for DurableSled {
    fn apply(&self, space: Space, changes: Vec<Change>) -> Result<(), StoreError> {
        match space {
            Space::Log => {
                // Held over both, so that they see the same order.
                let mut log = self.changes();
                self.check()?;
                self.noted(log.append(&changes))?;
                self.noted(self.sled()?.apply(space, changes))
            }
            Space::History => self.history.apply(space, changes),
        }
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.noted(self.history.flush())?;
        let mut log = self.changes();
        self.check()?;
        self.noted(log.sync())
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        match space {
            Space::Log => self.sled()?.get(space, key),
            Space::History => self.history.get(space, key),
        }
    }

    fn range(&self, space: Space, range: Range<'_>) -> Result<Vec<Pair>, StoreError> {
        match space {
            Space::Log => self.sled()?.range(space, range),
            Space::History => self.history.range(space, range),
        }
    }
}

fn build(dir: &Path, cache_bytes: u64, member: PeerId) -> Result<SledEngine, StoreError> {
    let sled = dir.join(sled_engine::DIR);
    if sled.exists() {
        fs::remove_dir_all(&sled).map_err(StoreError::io("remove", &sled))?;
    }
    // It was empty a moment ago, so whatever sled complains of is the disk.
    SledEngine::open(&sled, true, cache_bytes, member).map_err(|e| match e {
        StoreError::Corrupt { what, .. } => StoreError::Engine {
            what: "rebuild sled",
            message: what,
        },
        other => other,
    })
}

/// Only one process may use the directory: another one would take its sled away.
pub(crate) fn lock(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join(LOCK);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(StoreError::io("open", &path))?;
    let until = Instant::now() + LOCK_PATIENCE;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(TryLockError::WouldBlock) => {
                return Err(StoreError::Engine {
                    what: "open",
                    message: format!("another process uses {}", dir.display()),
                });
            }
            Err(TryLockError::Error(e)) => return Err(StoreError::io("lock", &path)(e)),
        }
    }
}
