//! A thin wrapper of sled 0.34.7, which also repairs what a process killed during start-up leaves behind.
//!
//! Nothing here is durable. sled's flush waits for `sync_file_range`, which neither flushes the disk's cache nor
//! commits the file's size, and values above about 128 KiB go into files that it never syncs.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_raft::PeerId;

use crate::engine::{KeyChange, KeyRange, KeySpace, KeyValue, OpenMode};
use crate::{StoreError, file};

pub(crate) const DIR_NAME: &str = "sled";

/// sled's page file.
const DB_FILE: &str = "db";

/// sled's threads, or a process that was just killed, release the lock only a moment after the database is closed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const UNLOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct SledEngine {
    db: sled::Db,
    log: sled::Tree,
    history: sled::Tree,
    dir: PathBuf,
}

impl SledEngine {
    pub(crate) fn open(
        dir: &Path,
        mode: OpenMode,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<SledEngine, StoreError> {
        let pages_path = dir.join(DB_FILE);
        match mode {
            OpenMode::Create => fs::create_dir_all(dir).map_err(StoreError::io("create", dir))?,
            OpenMode::Existing => check_pages(&pages_path, member)?,
        }
        remove_half_written_snapshots(dir)?;
        let db = open_or_repair(dir, cache_bytes, &pages_path, member)?;
        let tree = |name: &str| {
            db.open_tree(name)
                .map_err(|e| StoreError::engine("open a tree", e))
        };
        Ok(SledEngine {
            log: tree("raft")?,
            history: tree("history")?,
            db,
            dir: dir.to_owned(),
        })
    }

    /// Closes the database and waits until sled has released its files. Blocks for ever if the disk accepts no writes.
    pub(crate) fn close(self) -> Result<(), StoreError> {
        let SledEngine {
            db,
            log,
            history,
            dir,
        } = self;
        // sled asserts where it could return an error.
        let closed = catch_unwind(AssertUnwindSafe(|| drop((log, history, db))));
        closed.map_err(|_| StoreError::Failed("sled panicked while closing".to_owned()))?;
        wait_for_unlock(&dir.join(DB_FILE))
    }

    fn tree(&self, space: KeySpace) -> &sled::Tree {
        match space {
            KeySpace::Log => &self.log,
            KeySpace::History => &self.history,
        }
    }

    pub(crate) fn apply(&self, space: KeySpace, changes: Vec<KeyChange>) -> Result<(), StoreError> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        self.tree(space)
            .apply_batch(batch)
            .map_err(|e| StoreError::engine("write", e))
    }

    pub(crate) fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let value = self
            .tree(space)
            .get(key)
            .map_err(|e| StoreError::engine("read", e))?;
        Ok(value.map(|v| v.to_vec()))
    }

    pub(crate) fn range(
        &self,
        space: KeySpace,
        range: KeyRange<'_>,
    ) -> Result<Vec<KeyValue>, StoreError> {
        let pair = |r: sled::Result<(sled::IVec, sled::IVec)>| {
            r.map(|(k, v)| (k.to_vec(), v.to_vec()))
                .map_err(|e| StoreError::engine("read", e))
        };
        let rows = self
            .tree(space)
            .range(range.from.to_vec()..range.to.to_vec());
        if range.backwards {
            rows.rev().take(range.limit).map(pair).collect()
        } else {
            rows.take(range.limit).map(pair).collect()
        }
    }
}

/// sled's own threads hold its files for a moment after the database is dropped.
fn wait_for_unlock(pages: &Path) -> Result<(), StoreError> {
    let file = File::open(pages).map_err(StoreError::io("open", pages))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while file.try_lock().is_err() {
        if Instant::now() > deadline {
            return Err(StoreError::Failed("sled's threads did not exit".to_owned()));
        }
        std::thread::sleep(UNLOCK_POLL_INTERVAL);
    }
    Ok(())
}

/// sled would treat a missing or empty file as a new database.
fn check_pages(path: &Path, member: PeerId) -> Result<(), StoreError> {
    match fs::metadata(path).map(|m| m.len()) {
        Ok(0) => Err(StoreError::corrupt("sled's file is empty", path, member)),
        Err(_) => Err(StoreError::corrupt("sled's file is missing", path, member)),
        Ok(_) => Ok(()),
    }
}

/// sled's snapshots only shorten its recovery; if it cannot read them it can replay its log without them.
fn open_or_repair(
    dir: &Path,
    cache_bytes: u64,
    pages_path: &Path,
    member: PeerId,
) -> Result<sled::Db, StoreError> {
    let first = match open_database(dir, cache_bytes) {
        Ok(db) => return Ok(db),
        Err(SledOpenError::Busy(message)) => return Err(StoreError::engine("open", message)),
        Err(SledOpenError::Io(e)) => return Err(StoreError::io("open", dir)(e)),
        Err(SledOpenError::Corrupt(first)) => first,
    };
    set_snapshots_aside(dir)?;
    open_database(dir, cache_bytes).map_err(|second| {
        let reason = format!("sled cannot read its file: {first}; without its snapshots: {second}");
        StoreError::corrupt(reason, pages_path, member)
    })
}

#[derive(Debug, thiserror::Error)]
enum SledOpenError {
    #[error("{0}")]
    Busy(String),
    #[error("{0}")]
    Io(std::io::Error),
    #[error("{0}")]
    Corrupt(String),
}

fn open_database(dir: &Path, cache_bytes: u64) -> Result<sled::Db, SledOpenError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match try_open(dir, cache_bytes) {
            Err(SledOpenError::Busy(_)) if Instant::now() < deadline => {
                std::thread::sleep(OPEN_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

fn try_open(dir: &Path, cache_bytes: u64) -> Result<sled::Db, SledOpenError> {
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(cache_bytes)
        // Errors of a background flusher are easily missed; we flush ourselves.
        .flush_every_ms(None)
        .mode(sled::Mode::LowSpace);
    // sled asserts where it could return an error.
    match catch_unwind(AssertUnwindSafe(|| config.open())) {
        Ok(Ok(db)) => Ok(db),
        // sled has no error kind for a held file lock, so the text is all there is to match.
        Ok(Err(sled::Error::Io(e))) if e.to_string().contains("lock") => Err(SledOpenError::Busy(
            format!("another process uses {}: {e}", dir.display()),
        )),
        Ok(Err(sled::Error::Io(e))) if file::is_environment_error(&e) => Err(SledOpenError::Io(e)),
        Ok(Err(e)) => Err(SledOpenError::Corrupt(e.to_string())),
        Err(panic) => Err(SledOpenError::Corrupt(
            panic
                .downcast_ref::<String>()
                .cloned()
                .unwrap_or_else(|| "sled panicked".to_owned()),
        )),
    }
}

/// sled writes `snap.<lsn>.generating` but skips only `*.in___motion` when it looks for snapshots, so a partial one
/// makes it refuse to open.
fn remove_half_written_snapshots(dir: &Path) -> Result<(), StoreError> {
    for name in sled_snapshots(dir)?.filter(|n| n.ends_with(".generating")) {
        let path = dir.join(name);
        tracing::warn!(path = %path.display(), "removing a half-written sled snapshot");
        file::remove_if_exists(&path)?;
    }
    Ok(())
}

fn set_snapshots_aside(dir: &Path) -> Result<(), StoreError> {
    for name in sled_snapshots(dir)? {
        let path = dir.join(&name);
        let aside = dir.join(format!("aside-{name}"));
        tracing::warn!(path = %path.display(), "setting a damaged sled snapshot aside");
        fs::rename(&path, &aside).map_err(StoreError::io("rename", &path))?;
    }
    Ok(())
}

fn sled_snapshots(dir: &Path) -> Result<impl Iterator<Item = String>, StoreError> {
    Ok(file::list_dir(dir)?
        .into_iter()
        .filter(|n| n.starts_with("snap.")))
}
