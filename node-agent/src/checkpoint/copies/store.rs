//! Copies on this node's disk: `DIR/JOB/EPOCH/STEP/`. One that is on its way is in `STEP.part` beside it, and gets its name
//! once it is whole and flushed. Everything here blocks.

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use berth_types::{CheckpointKey, CheckpointRecord, Epoch, JobId};

use crate::checkpoint::files::{self, Fault};

/// Where copies lie.
#[derive(Debug)]
pub(super) struct Store {
    dir: PathBuf,
    /// Free bytes that they leave.
    reserve: u64,
}

impl Store {
    /// Opens the directory, and deletes what was on its way when the agent ended.
    pub(super) fn open(dir: PathBuf, reserve: u64) -> std::io::Result<Self> {
        make(&dir)?;
        let dir = dir.canonicalize()?;
        for epoch in numbers(&dir).flat_map(|(_, job)| numbers(&job).collect::<Vec<_>>()) {
            for entry in std::fs::read_dir(&epoch.1)?.flatten() {
                if entry.path().extension().is_some_and(|e| e == "part") {
                    std::fs::remove_dir_all(entry.path())?;
                }
            }
        }
        Ok(Self { dir, reserve })
    }

    /// Every copy, in order.
    pub(super) fn list(&self) -> Vec<CheckpointKey> {
        let mut keys = Vec::new();
        for (job, in_job) in numbers(&self.dir) {
            for (epoch, in_epoch) in numbers(&in_job) {
                let Ok(epoch) = u32::try_from(epoch) else {
                    continue;
                };
                keys.extend(numbers(&in_epoch).map(|(step, _)| CheckpointKey {
                    job: JobId(job),
                    epoch: Epoch(epoch),
                    step,
                }));
            }
        }
        keys.sort_unstable();
        keys
    }

    /// Where a copy lies, or would.
    pub(super) fn path(&self, key: CheckpointKey) -> PathBuf {
        let CheckpointKey { job, epoch, step } = key;
        self.dir.join(format!("{job}/{epoch}/{step}"))
    }

    /// The copy of a checkpoint, if there is one and it is sound. One that is not is deleted.
    pub(super) fn find(&self, job: JobId, record: &CheckpointRecord) -> Option<CheckpointRecord> {
        let key = record.key(job);
        let path = self.path(key);
        if !path.exists() {
            return None;
        }
        let copy = CheckpointRecord {
            path: path.display().to_string(),
            ..record.clone()
        };
        match files::check(&copy) {
            Ok(()) => Some(copy),
            Err(fault) => {
                tracing::warn!(%job, attempt = %record.epoch, step = record.step, %fault, "a copy of a checkpoint is damaged: deleted");
                self.remove(key);
                None
            }
        }
    }

    /// True if so many bytes fit.
    pub(super) fn has_room(&self, bytes: u64) -> std::io::Result<bool> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        Ok(free >= bytes.saturating_add(self.reserve))
    }

    /// An empty directory for a copy on its way.
    pub(super) fn begin(&self, key: CheckpointKey) -> std::io::Result<PathBuf> {
        let part = self.path(key).with_extension("part");
        if part.exists() {
            std::fs::remove_dir_all(&part)?;
        }
        make(&part)?;
        Ok(part)
    }

    /// Checks what has come, and gives it its name.
    pub(super) fn commit(
        &self,
        job: JobId,
        record: &CheckpointRecord,
        part: &Path,
    ) -> Result<CheckpointRecord, Fault> {
        let at = |path: &Path| CheckpointRecord {
            path: path.display().to_string(),
            ..record.clone()
        };
        files::check(&at(part))?;
        let path = self.path(record.key(job));
        let name = || {
            std::fs::rename(part, &path)?;
            // The names of all directories that may be new.
            let mut above = path.ancestors().skip(1).take(3);
            above.try_for_each(|dir| File::open(dir)?.sync_all())
        };
        let named: std::io::Result<()> = name();
        named.map_err(files::io("give the copy its name"))?;
        Ok(at(&path))
    }

    /// Deletes what has come of a copy.
    pub(super) fn abandon(&self, key: CheckpointKey) {
        let path = self.path(key);
        // Deleted at the next start, if not now.
        let _ = std::fs::remove_dir_all(path.with_extension("part"));
        remove_empty_above(&path);
    }

    /// Deletes a copy, and what becomes empty above it.
    pub(super) fn remove(&self, key: CheckpointKey) {
        let path = self.path(key);
        // So that one which is half deleted is never taken for a copy.
        let part = path.with_extension("part");
        let gone = std::fs::rename(&path, &part).and_then(|()| std::fs::remove_dir_all(&part));
        if let Err(error) = gone {
            tracing::debug!(dir = %path.display(), %error, "a copy cannot be deleted");
        }
        remove_empty_above(&path);
    }
}

/// The attempt's and the job's directory, once nothing else is in them.
fn remove_empty_above(path: &Path) {
    for parent in path.ancestors().skip(1).take(2) {
        if std::fs::remove_dir(parent).is_err() {
            break;
        }
    }
}

/// Makes a directory that only its owner enters.
fn make(dir: &Path) -> std::io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir)
}

/// Directories that are called by a number.
fn numbers(dir: &Path) -> impl Iterator<Item = (u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}
