//! Stores checkpoint copies in `DIR/JOB/EPOCH/STEP/`. A download goes to `STEP.part`, and is renamed once it is
//! complete and flushed. All I/O here is blocking.

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use berth_types::{CheckpointKey, CheckpointRecord, Epoch, JobId};

use crate::checkpoint::files::{self, CheckpointError};

#[derive(Debug)]
pub(super) struct CopyDirectory {
    pub(super) dir: PathBuf,
    /// Disk space that copies must leave free.
    pub(super) reserve_bytes: u64,
}

impl CopyDirectory {
    /// Opens the directory, deleting downloads that a previous agent left unfinished.
    pub(super) fn open(dir: PathBuf, reserve_bytes: u64) -> std::io::Result<Self> {
        create_private_dir(&dir)?;
        let dir = dir.canonicalize()?;
        for (_, job_dir) in numbered_entries(&dir) {
            for (_, epoch_dir) in numbered_entries(&job_dir) {
                for entry in std::fs::read_dir(&epoch_dir)?.flatten() {
                    if entry.path().extension().is_some_and(|e| e == "part") {
                        std::fs::remove_dir_all(entry.path())?;
                    }
                }
            }
        }
        Ok(Self { dir, reserve_bytes })
    }

    /// Lists all copies, sorted by key.
    pub(super) fn list(&self) -> Vec<CheckpointKey> {
        let mut keys = Vec::new();
        for (job, job_dir) in numbered_entries(&self.dir) {
            for (epoch, epoch_dir) in numbered_entries(&job_dir) {
                let Ok(epoch) = u32::try_from(epoch) else {
                    continue;
                };
                keys.extend(numbered_entries(&epoch_dir).map(|(step, _)| CheckpointKey {
                    job: JobId(job),
                    epoch: Epoch(epoch),
                    step,
                }));
            }
        }
        keys.sort_unstable();
        keys
    }

    /// A copy's path, whether or not it exists.
    pub(super) fn path(&self, key: CheckpointKey) -> PathBuf {
        let CheckpointKey { job, epoch, step } = key;
        self.dir.join(format!("{job}/{epoch}/{step}"))
    }

    /// Returns the local copy of a checkpoint if it passes verification. Deletes a damaged copy.
    pub(super) fn find_valid(
        &self,
        job: JobId,
        record: &CheckpointRecord,
    ) -> Option<CheckpointRecord> {
        let key = record.key(job);
        let path = self.path(key);
        if !path.exists() {
            return None;
        }
        let copy = CheckpointRecord {
            path: path.display().to_string(),
            ..record.clone()
        };
        match files::verify_recorded(&copy) {
            Ok(()) => Some(copy),
            Err(error) => {
                tracing::warn!(
                    %job, attempt = %record.epoch, step = record.step, fault = %error,
                    "a copy of a checkpoint is damaged: deleted"
                );
                self.remove(key);
                None
            }
        }
    }

    /// Creates an empty directory for a download.
    pub(super) fn begin(&self, key: CheckpointKey) -> std::io::Result<PathBuf> {
        let partial = self.path(key).with_extension("part");
        if partial.exists() {
            std::fs::remove_dir_all(&partial)?;
        }
        create_private_dir(&partial)?;
        Ok(partial)
    }

    /// Verifies a finished download and renames it into place.
    pub(super) fn commit(
        &self,
        job: JobId,
        record: &CheckpointRecord,
        partial: &Path,
    ) -> Result<CheckpointRecord, CheckpointError> {
        let record_at = |path: &Path| CheckpointRecord {
            path: path.display().to_string(),
            ..record.clone()
        };
        files::verify_recorded(&record_at(partial))?;
        let path = self.path(record.key(job));
        let rename = || -> std::io::Result<()> {
            std::fs::rename(partial, &path)?;
            // The attempt's, the job's and the store's directories may each have a new entry.
            let mut parents = path.ancestors().skip(1).take(3);
            parents.try_for_each(|dir| File::open(dir)?.sync_all())
        };
        rename().map_err(files::io_error("rename the copy"))?;
        Ok(record_at(&path))
    }

    /// Deletes an unfinished download.
    pub(super) fn abandon(&self, key: CheckpointKey) {
        let path = self.path(key);
        // If this fails, the next start deletes the directory.
        let _ = std::fs::remove_dir_all(path.with_extension("part"));
        remove_empty_parents(&path);
    }

    /// Deletes a copy, and any parent directories that become empty.
    pub(super) fn remove(&self, key: CheckpointKey) {
        let path = self.path(key);
        // Rename first, so that a half-deleted directory is never mistaken for a copy.
        let partial = path.with_extension("part");
        let removed =
            std::fs::rename(&path, &partial).and_then(|()| std::fs::remove_dir_all(&partial));
        if let Err(error) = removed {
            tracing::debug!(dir = %path.display(), %error, "a copy cannot be deleted");
        }
        remove_empty_parents(&path);
    }
}

/// Removes the attempt's and the job's directories if they are empty.
fn remove_empty_parents(path: &Path) {
    for parent in path.ancestors().skip(1).take(2) {
        if std::fs::remove_dir(parent).is_err() {
            break;
        }
    }
}

fn create_private_dir(dir: &Path) -> std::io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir)
}

/// The entries of `dir` whose names are numbers.
fn numbered_entries(dir: &Path) -> impl Iterator<Item = (u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}
