//! Chunks on this master's disk: `uploads/HASH OF USER/HASH OF CHUNK`. Users share none, so that nobody learns what another one has.
//! Everything here blocks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use berth_proto::v1;
use berth_types::job_inputs::{hex, is_sha256};
use berth_types::{ApiError, ErrorKind};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::Config;

/// A chunk that no job needs is kept so long, for the next upload of the same directory.
const KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The same while more than half of the space is used: long enough for an upload under way.
const KEPT_WHEN_TIGHT: Duration = Duration::from_secs(3600);
/// Left for the log, beyond its own reserve.
const FREE_BYTES: u64 = 1 << 30;
/// What the smallest file takes.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(crate) struct Depot {
    dir: PathBuf,
    space_bytes: u64,
    free_bytes: u64,
    used_bytes: AtomicU64,
}

impl Depot {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            dir: config.data_dir.join("uploads"),
            space_bytes: config.people.upload_space_bytes,
            free_bytes: FREE_BYTES.saturating_add(config.disk_reserve_bytes.unwrap_or(0)),
            used_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn path(&self, user: &str, sha256: &str) -> PathBuf {
        let name = if is_sha256(sha256) { sha256 } else { "none" };
        self.dir_of(user).join(name)
    }

    fn dir_of(&self, user: &str) -> PathBuf {
        self.dir.join(hex(&Sha256::digest(user)))
    }

    /// Those that are not here. The others count as used now.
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

    /// One that is damaged is deleted.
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

    /// Makes them durable.
    pub(crate) fn put(&self, chunks: &v1::Chunks) -> Result<(), ApiError> {
        let no_room = |why: &dyn std::fmt::Display| {
            let hint = "upload less, or wait: chunks of finished jobs go within an hour. An admin can raise `upload_space`";
            ApiError::new(
                ErrorKind::ResourceExhausted,
                "NO_ROOM_FOR_UPLOAD",
                format!("a master cannot keep the upload: {why}"),
                hint,
            )
        };
        let dir = self.dir_of(&chunks.user);
        if !dir.exists() {
            let made = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            made.and_then(|()| {
                self.dir
                    .ancestors()
                    .take(2)
                    .try_for_each(berth_host::sync_dir)
            })
            .map_err(|e| no_room(&e))?;
        }
        let disk = rustix::fs::statvfs(&dir).map_err(|e| no_room(&e))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.free_bytes {
            return Err(no_room(&"its disk is nearly full"));
        }
        for data in &chunks.data {
            let path = dir.join(hex(&Sha256::digest(data)));
            let bytes = BLOCK_BYTES.max(data.len() as u64);
            if path.exists() {
                continue;
            }
            if self.used_bytes.load(Ordering::Relaxed) + bytes > self.space_bytes {
                return Err(no_room(&format!(
                    "all {} MiB for uploads are used",
                    self.space_bytes >> 20
                )));
            }
            berth_host::replace(&path, data).map_err(|e| no_room(&e))?;
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Counts what is there. If it is known what jobs need, deletes other chunks that are old.
    pub(super) fn sweep(&self, needed: Option<&BTreeSet<PathBuf>>) {
        let is_tight = self.used_bytes.load(Ordering::Relaxed) > self.space_bytes / 2;
        let kept = if is_tight { KEPT_WHEN_TIGHT } else { KEPT };
        let entries = |dir: &Path| {
            fs::read_dir(dir)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let mut used = 0;
        for path in entries(&self.dir).flat_map(|user| entries(&user)) {
            let Ok(file) = path.metadata() else { continue };
            let is_old = file
                .modified()
                .is_ok_and(|at| at.elapsed().is_ok_and(|age| age > kept));
            let is_gone = is_old
                && needed.is_some_and(|needed| !needed.contains(&path))
                && fs::remove_file(&path).is_ok();
            used += if is_gone {
                0
            } else {
                file.len().max(BLOCK_BYTES)
            };
        }
        self.used_bytes.store(used, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_their_users_and_stay_while_a_job_needs_them() {
        let dir = tempfile::tempdir().unwrap();
        let depot = Depot {
            dir: dir.path().join("uploads"),
            space_bytes: 3 * BLOCK_BYTES,
            free_bytes: 0,
            used_bytes: 0.into(),
        };
        let put = |data: &'static str| {
            depot.put(&v1::Chunks {
                user: "ada".into(),
                data: vec![data.into()],
            })
        };
        let [needed, old, young] = ["needed", "old", "young"].map(|data| {
            put(data).unwrap();
            hex(&Sha256::digest(data))
        });
        assert_eq!(put("more").unwrap_err().reason, "NO_ROOM_FOR_UPLOAD");
        assert_eq!(depot.get("bob", &young), None);
        for name in [&needed, &old] {
            File::open(depot.path("ada", name))
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
                .unwrap();
        }
        depot.sweep(Some(&[depot.path("ada", &needed)].into()));
        assert_eq!(
            [&needed, &old, &young].map(|name| depot.get("ada", name).is_some()),
            [true, false, true]
        );
        put("more").unwrap();
        fs::write(depot.path("ada", &young), "rotten").unwrap();
        assert_eq!(depot.get("ada", &young), None);
    }
}
