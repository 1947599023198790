//! Migrates a store from format 1, in which sled held everything, to format 2.
//!
//! sled's files are kept until the format file says 2, so an interrupted migration starts again.

use std::fs;
use std::path::Path;
use std::time::Instant;

use berth_raft::PeerId;

use crate::changelog::{self, Changelog};
use crate::durable_sled::{self, HISTORY_FILE};
use crate::engine::{KeyChange, KeyRange, KeySpace, OpenMode, StorageEngine};
use crate::redb_engine::RedbEngine;
use crate::sled_engine::{self, SledEngine};
use crate::{StoreError, file};

const BATCH_KEYS: usize = 1_000;

type ChangeSink<'a> = &'a mut dyn FnMut(Vec<KeyChange>) -> Result<(), StoreError>;

struct ReadFailure {
    /// The key at which copying stopped.
    from: Vec<u8>,
    error: StoreError,
}

/// Copies the log from sled into the changelog, and the history into redb.
pub(crate) fn migrate_from_v1(
    dir: &Path,
    cache_bytes: u64,
    member: PeerId,
) -> Result<(), StoreError> {
    let _lock = durable_sled::lock_dir(dir)?;
    let started = Instant::now();
    // An interrupted migration may have left partial copies.
    remove_copies(dir)?;
    let sled_dir = dir.join(sled_engine::DIR_NAME);
    let bytes = dir_size(&sled_dir)?;
    check_free_space(dir, bytes)?;

    tracing::info!(bytes, "migrating a store of format 1");
    let sled = SledEngine::open(&sled_dir, OpenMode::Existing, cache_bytes, member)?;
    if let Err(error) = copy(&sled, dir, cache_bytes, member) {
        remove_copies(dir)?;
        return Err(error);
    }
    durable_sled::close_with_timeout(sled);
    let took_ms = started.elapsed().as_millis();
    tracing::info!(took_ms, "migrated the store");
    Ok(())
}

fn remove_copies(dir: &Path) -> Result<(), StoreError> {
    changelog::remove(dir)?;
    file::remove_if_exists(&dir.join(HISTORY_FILE))
}

fn dir_size(dir: &Path) -> Result<u64, StoreError> {
    let mut bytes = 0;
    for name in file::list_dir(dir)? {
        let path = dir.join(name);
        let metadata = fs::metadata(&path).map_err(StoreError::io("read", &path))?;
        bytes += if metadata.is_dir() {
            dir_size(&path)?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}

/// The migration needs space for a second copy of the data.
fn check_free_space(dir: &Path, needed: u64) -> Result<(), StoreError> {
    let stats = rustix::fs::statvfs(dir).map_err(|e| StoreError::io("look at", dir)(e.into()))?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if free >= needed {
        return Ok(());
    }
    Err(StoreError::Invalid(format!(
        "migrating {} needs {} MiB of free disk space, and there are {} MiB: free some and start again",
        dir.display(),
        needed >> 20,
        free >> 20
    )))
}

fn copy(sled: &SledEngine, dir: &Path, cache_bytes: u64, member: PeerId) -> Result<(), StoreError> {
    let mut changelog = Changelog::create(dir)?;
    let failure = copy_forwards(sled, KeySpace::Log, &mut |batch| changelog.append(&batch))?;
    if let Some(failure) = failure {
        return Err(failure.error);
    }
    changelog.sync()?;

    let history_path = dir.join(HISTORY_FILE);
    let history = RedbEngine::open(&history_path, OpenMode::Create, cache_bytes, member)?;
    let sink: ChangeSink<'_> = &mut |batch| history.apply(KeySpace::History, batch);
    if let Some(ReadFailure { from, error }) = copy_forwards(sled, KeySpace::History, sink)? {
        // Salvage what follows the damage by reading from the end. The records in the gap are fetched from other
        // masters once this one runs.
        tracing::warn!(%error, "some finished jobs are unreadable");
        copy_backwards(sled, KeySpace::History, &from, sink)?;
    }
    history.flush()
}

/// Passes all pairs of a key space to `sink` in batches, up to the first unreadable batch, whose failure it returns.
/// Fails only if `sink` does.
fn copy_forwards(
    sled: &SledEngine,
    space: KeySpace,
    sink: ChangeSink<'_>,
) -> Result<Option<ReadFailure>, StoreError> {
    let mut from = Vec::new();
    loop {
        let pairs = match sled.range(space, KeyRange::forwards(&from, &[u8::MAX], BATCH_KEYS)) {
            Ok(pairs) => pairs,
            Err(error) => return Ok(Some(ReadFailure { from, error })),
        };
        let Some((last, _)) = pairs.last() else {
            return Ok(None);
        };
        // Appending a zero gives the smallest key after `last`.
        let next = [&last[..], &[0]].concat();
        let changes = pairs.into_iter().map(|(k, v)| (k, Some(v))).collect();
        sink(changes)?;
        from = next;
    }
}

/// Passes pairs to `sink` from the last key down to `from`, stopping at the first unreadable batch.
fn copy_backwards(
    sled: &SledEngine,
    space: KeySpace,
    from: &[u8],
    sink: ChangeSink<'_>,
) -> Result<(), StoreError> {
    let mut to = vec![u8::MAX];
    loop {
        let range = KeyRange {
            from,
            to: &to,
            limit: BATCH_KEYS,
            backwards: true,
        };
        let Ok(pairs) = sled.range(space, range) else {
            return Ok(());
        };
        let Some((last, _)) = pairs.last() else {
            return Ok(());
        };
        to.clone_from(last);
        sink(pairs.into_iter().map(|(k, v)| (k, Some(v))).collect())?;
    }
}
