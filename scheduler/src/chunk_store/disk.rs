//! Upload chunks on this master's disk, as `uploads/USER_HASH/CHUNK_HASH`.
//!
//! Chunks are not shared between users, so that nobody can learn what another user has uploaded. All I/O here blocks.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use berth_proto::v1;
use berth_types::job_inputs::{hex, is_sha256};
use berth_types::{ApiError, ErrorKind};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::MasterConfig;

const UPLOADS_DIR: &str = "uploads";
/// How long an unused chunk is kept, for the next upload of the same directory.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Retention while the store is more than half full: long enough for an upload in progress.
const LOW_SPACE_RETENTION: Duration = Duration::from_secs(3600);
/// Disk space left for the Raft log, on top of its own reserve.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// Disk space taken by the smallest file.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(crate) struct ChunkStore {
    dir: PathBuf,
    capacity_bytes: u64,
    min_free_bytes: u64,
    used_bytes: AtomicU64,
}

fn no_space(reason: impl Display) -> ApiError {
    let hint = "upload less, or wait: chunks of finished jobs go within an hour. An admin can raise `upload_space`";
    ApiError::new(
        ErrorKind::ResourceExhausted,
        "NO_ROOM_FOR_UPLOAD",
        format!("a master cannot keep the upload: {reason}"),
        hint,
    )
}

/// Names come from clients, and must not lead out of the user's directory.
fn file_name(sha256: &str) -> &str {
    if is_sha256(sha256) { sha256 } else { "none" }
}

/// A chunk's path within a data directory, or within a series of backups.
pub(crate) fn chunk_path(user: &str, sha256: &str) -> String {
    let user_hash = hex(&Sha256::digest(user));
    format!("{UPLOADS_DIR}/{user_hash}/{}", file_name(sha256))
}

pub(crate) fn is_chunk_path(path: &str) -> bool {
    let segments: Vec<&str> = path.split('/').collect();
    matches!(segments[..], [UPLOADS_DIR, user, chunk] if is_sha256(user) && is_sha256(chunk))
}

impl ChunkStore {
    pub(crate) fn new(config: &MasterConfig) -> Self {
        Self {
            dir: config.data_dir.join(UPLOADS_DIR),
            capacity_bytes: config.users.upload_space_bytes,
            min_free_bytes: MIN_FREE_BYTES.saturating_add(config.disk_reserve_bytes.unwrap_or(0)),
            used_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn path(&self, user: &str, sha256: &str) -> PathBuf {
        self.user_dir(user).join(file_name(sha256))
    }

    pub(super) fn user_dir(&self, user: &str) -> PathBuf {
        self.dir.join(hex(&Sha256::digest(user)))
    }

    /// Returns the names of the chunks that are not stored, and marks the others as recently used.
    pub(crate) fn missing(&self, names: &v1::ChunkNames) -> Vec<String> {
        let touch =
            |name: &str| File::open(self.path(&names.user, name))?.set_modified(SystemTime::now());
        names
            .sha256
            .iter()
            .filter(|name| touch(name).is_err())
            .cloned()
            .collect()
    }

    /// Reads and verifies a chunk. A corrupt chunk is deleted.
    pub(crate) fn get(&self, user: &str, sha256: &str) -> Option<Bytes> {
        let path = self.path(user, sha256);
        let data = fs::read(&path).ok()?;
        if hex(&Sha256::digest(&data)) != sha256 {
            tracing::warn!(path = %path.display(), "a chunk of an upload is damaged: deleted");
            let _ = fs::remove_file(path);
            return None;
        }
        Some(data.into())
    }

    /// Stores chunks durably.
    pub(crate) fn put(&self, chunks: &v1::Chunks) -> Result<(), ApiError> {
        let dir = self.user_dir(&chunks.user);
        if !dir.exists() {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(no_space)?;
            // `uploads` may be new too, so its parent is synced as well.
            for parent in self.dir.ancestors().take(2) {
                berth_host::sync_dir(parent).map_err(no_space)?;
            }
        }
        let disk = rustix::fs::statvfs(&dir).map_err(no_space)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.min_free_bytes {
            return Err(no_space("its disk is nearly full"));
        }

        for data in &chunks.data {
            let path = dir.join(hex(&Sha256::digest(data)));
            let bytes = BLOCK_BYTES.max(data.len() as u64);
            if path.exists() {
                continue;
            }
            if self.used_bytes.load(Ordering::Relaxed) + bytes > self.capacity_bytes {
                let mib = self.capacity_bytes >> 20;
                return Err(no_space(format!("all {mib} MiB for uploads are used")));
            }
            berth_host::write_atomically(&path, data).map_err(no_space)?;
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Recomputes the used space. If `needed` is given, also deletes the expired chunks for which it lists neither the
    /// path nor the user's directory.
    pub(super) fn sweep(&self, needed: Option<&BTreeSet<PathBuf>>) {
        let is_low_on_space = self.used_bytes.load(Ordering::Relaxed) > self.capacity_bytes / 2;
        let retention = if is_low_on_space {
            LOW_SPACE_RETENTION
        } else {
            RETENTION
        };
        // Unreadable directories and entries are skipped.
        let entries = |dir: &Path| {
            fs::read_dir(dir)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let mut used = 0;
        for path in entries(&self.dir).flat_map(|user| entries(&user)) {
            let Ok(metadata) = path.metadata() else {
                continue;
            };
            let is_old = metadata
                .modified()
                .is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > retention));
            let is_needed = needed
                .is_none_or(|needed| path.ancestors().take(2).any(|part| needed.contains(part)));
            if is_old && !is_needed && fs::remove_file(&path).is_ok() {
                continue;
            }
            used += metadata.len().max(BLOCK_BYTES);
        }
        self.used_bytes.store(used, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_per_user_and_kept_while_a_job_needs_them() {
        let dir = tempfile::tempdir().unwrap();
        let store = ChunkStore {
            dir: dir.path().join("uploads"),
            capacity_bytes: 3 * BLOCK_BYTES,
            min_free_bytes: 0,
            used_bytes: 0.into(),
        };
        let put = |data: &'static str| {
            store.put(&v1::Chunks {
                user: "ada".into(),
                data: vec![data.into()],
            })
        };
        let [needed, old, young] = ["needed", "old", "young"].map(|data| {
            put(data).unwrap();
            hex(&Sha256::digest(data))
        });
        assert_eq!(put("more").unwrap_err().reason, "NO_ROOM_FOR_UPLOAD");
        assert_eq!(store.get("bob", &young), None);

        // A sweep deletes only chunks that are both old and unneeded, which makes room again.
        for name in [&needed, &old] {
            File::open(store.path("ada", name))
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
                .unwrap();
        }
        store.sweep(Some(&[store.user_dir("ada")].into()));
        assert!(store.get("ada", &old).is_some());
        store.sweep(Some(&[store.path("ada", &needed)].into()));
        assert!(store.get("ada", &needed).is_some());
        assert!(store.get("ada", &old).is_none());
        assert!(store.get("ada", &young).is_some());
        put("more").unwrap();

        // A corrupt chunk is not returned.
        fs::write(store.path("ada", &young), "rotten").unwrap();
        assert_eq!(store.get("ada", &young), None);
    }
}
