//! A directory of format 1, where sled alone kept everything, becomes one of format 2.
//!
//! sled's files stay as they are until the format file says 2, so a start that is cut short begins anew.

use std::fs;
use std::path::Path;
use std::time::Instant;

use berth_raft::PeerId;

use crate::changelog::{self, Changelog};
use crate::durable_sled::{self, HISTORY};
use crate::engine::{Change, Engine, Range, Space};
use crate::redb_engine::RedbEngine;
use crate::sled_engine::{self, SledEngine};
use crate::{StoreError, file};

/// Keys taken over at a time.
const KEYS: usize = 1_000;

type Take<'a> = &'a mut dyn FnMut(Vec<Change>) -> Result<(), StoreError>;

/// Copies what sled holds.
pub(crate) fn adopt(dir: &Path, cache_bytes: u64, member: PeerId) -> Result<(), StoreError> {
    let _lock = durable_sled::lock(dir)?;
    let began = Instant::now();
    // Left by an earlier try that was cut short.
    remove_copies(dir)?;
    let bytes = size(&dir.join(sled_engine::DIR))?;
    check_room(dir, bytes)?;
    tracing::info!(bytes, "migrating a store of format 1");
    let sled = SledEngine::open(&dir.join(sled_engine::DIR), false, cache_bytes, member)?;
    if let Err(error) = copy(&sled, dir, cache_bytes, member) {
        remove_copies(dir)?;
        return Err(error);
    }
    durable_sled::end(sled);
    let took_ms = began.elapsed().as_millis();
    tracing::info!(took_ms, "migrated the store");
    Ok(())
}

fn remove_copies(dir: &Path) -> Result<(), StoreError> {
    changelog::remove(dir)?;
    file::remove_if_exists(&dir.join(HISTORY))
}

fn size(dir: &Path) -> Result<u64, StoreError> {
    let mut bytes = 0;
    for name in file::names_in(dir)? {
        let path = dir.join(name);
        let found = fs::metadata(&path).map_err(StoreError::io("read", &path))?;
        bytes += if found.is_dir() {
            size(&path)?
        } else {
            found.len()
        };
    }
    Ok(bytes)
}

/// Until it is done there are two copies.
fn check_room(dir: &Path, needed: u64) -> Result<(), StoreError> {
    let found = rustix::fs::statvfs(dir).map_err(|e| StoreError::io("look at", dir)(e.into()))?;
    let free = found.f_bavail.saturating_mul(found.f_frsize);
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
    let mut changes = Changelog::create(dir)?;
    upwards(sled, Space::Log, &mut |set| changes.append(&set)).map_err(|(_, e)| e)?;
    changes.sync()?;
    let history = RedbEngine::open(&dir.join(HISTORY), true, cache_bytes, member)?;
    let take: Take<'_> = &mut |set| history.apply(Space::History, set);
    if let Err((from, error)) = upwards(sled, Space::History, take) {
        // Other masters have what lies between; it is fetched once this one runs.
        tracing::warn!(%error, "some finished jobs are unreadable");
        downwards(sled, Space::History, &from, take)?;
    }
    history.flush()
}

/// Hands out all pairs of a space, some at a time; or else tells where it had to stop.
fn upwards(sled: &SledEngine, space: Space, take: Take<'_>) -> Result<(), (Vec<u8>, StoreError)> {
    let mut from = Vec::new();
    loop {
        let range = Range {
            from: &from,
            to: &[u8::MAX],
            limit: KEYS,
            backwards: false,
        };
        let pairs = sled.range(space, range).map_err(|e| (from.clone(), e))?;
        let Some((last, _)) = pairs.last() else {
            return Ok(());
        };
        let next = [&last[..], &[0]].concat();
        let pairs = pairs.into_iter().map(|(k, v)| (k, Some(v))).collect();
        take(pairs).map_err(|e| (from, e))?;
        from = next;
    }
}

/// Hands out the pairs from the last one down to `from`, or to the first that is unreadable.
fn downwards(
    sled: &SledEngine,
    space: Space,
    from: &[u8],
    take: Take<'_>,
) -> Result<(), StoreError> {
    let mut to = vec![u8::MAX];
    loop {
        let range = Range {
            from,
            to: &to,
            limit: KEYS,
            backwards: true,
        };
        let pairs = match sled.range(space, range) {
            Ok(pairs) => pairs,
            Err(_) => return Ok(()),
        };
        let Some((last, _)) = pairs.last() else {
            return Ok(());
        };
        to.clone_from(last);
        take(pairs.into_iter().map(|(k, v)| (k, Some(v))).collect())?;
    }
}
