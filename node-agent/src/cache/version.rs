//! Fingerprints a dataset by the names, sizes and timestamps of its files, to detect changes.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};

/// Limit on the files and directories scanned when a task starts. On a network file system each costs a round trip.
pub(super) const MAX_SCANNED_ENTRIES: usize = 20_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct DatasetVersion {
    pub(super) fingerprint: String,
    /// False if the scan stopped at the entry limit.
    pub(super) is_complete: bool,
}

impl DatasetVersion {
    /// Scans breadth-first, since a directory's timestamps also reveal files added to or removed from it. Follows
    /// symlinks, as a fetch does.
    pub(super) fn scan(source: &Path, max_entries: usize) -> io::Result<Self> {
        // Only an unreadable root is an error.
        fs::metadata(source)?;
        let mut hash = Sha256::new();
        let mut queue = VecDeque::from([source.to_owned()]);
        let mut remaining = max_entries;
        let mut is_complete = true;
        while let Some(path) = queue.pop_front() {
            hash.update(path.as_os_str().as_bytes());
            // Unreadable entries are left for the fetch to report.
            let Ok(metadata) = fs::metadata(&path) else {
                continue;
            };
            // `cp -p` and `rsync -t` preserve mtime, but ctime cannot be set.
            for number in [
                metadata.size().cast_signed(),
                metadata.mtime(),
                metadata.ctime(),
                metadata.ctime_nsec(),
            ] {
                hash.update(number.to_le_bytes());
            }
            if metadata.is_dir() {
                let entries = fs::read_dir(&path).into_iter().flatten().flatten();
                // One entry more than the limit shows whether the listing was cut short.
                let mut entries: Vec<PathBuf> = entries
                    .take(remaining + 1)
                    .map(|entry| entry.path())
                    .collect();
                is_complete &= entries.len() <= remaining;
                entries.truncate(remaining);
                entries.sort_unstable();
                remaining -= entries.len();
                queue.extend(entries);
            }
        }
        let fingerprint = hex(&hash.finalize()[..8]);
        Ok(Self {
            fingerprint,
            is_complete,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_change_alters_fingerprint() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train/labels");
        fs::create_dir(file.parent().unwrap()).unwrap();
        fs::write(&file, "cat").unwrap();
        let version = |max_entries| DatasetVersion::scan(dir.path(), max_entries).unwrap();
        // The dataset has two entries: `train` and `train/labels`.
        let first = version(2);
        assert!(first.is_complete);
        assert_eq!(first, version(2));
        assert!(!version(1).is_complete);

        fs::write(&file, "horse").unwrap();
        assert_ne!(first.fingerprint, version(2).fingerprint);
        assert!(DatasetVersion::scan(&dir.path().join("gone"), 2).is_err());
    }
}
