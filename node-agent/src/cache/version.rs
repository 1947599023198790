//! Tells one version of a dataset from another, by the names, sizes and times of its files.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};

/// Most files and directories that are compared at a start. On a network file system each costs a round trip.
pub(super) const MAX_COMPARED: usize = 20_000;

/// What a source looks like now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) stamp: String,
    /// Nothing was left out.
    pub(super) is_whole: bool,
}

impl Version {
    /// Looks at the upper levels first, whose times also tell of files that came or went below. Follows links, as a fetch does.
    pub(super) fn of(source: &Path, most: usize) -> io::Result<Self> {
        fs::metadata(source)?;
        let (mut hash, mut next) = (Sha256::new(), VecDeque::from([source.to_owned()]));
        let mut left = most;
        let mut is_whole = true;
        while let Some(path) = next.pop_front() {
            hash.update(path.as_os_str().as_bytes());
            // A fetch says what is wrong with it.
            let Ok(found) = fs::metadata(&path) else {
                continue;
            };
            // `cp -p` and `rsync -t` set the first time, and nobody the second.
            for number in [
                found.size().cast_signed(),
                found.mtime(),
                found.ctime(),
                found.ctime_nsec(),
            ] {
                hash.update(number.to_le_bytes());
            }
            if found.is_dir() {
                let entries = fs::read_dir(&path).into_iter().flatten().flatten();
                let mut entries: Vec<PathBuf> =
                    entries.take(left + 1).map(|entry| entry.path()).collect();
                is_whole &= entries.len() <= left;
                entries.truncate(left);
                entries.sort_unstable();
                left -= entries.len();
                next.extend(entries);
            }
        }
        let stamp = hex(&hash.finalize()[..8]);
        Ok(Self { stamp, is_whole })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_anywhere_below_makes_another_version() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train/labels");
        fs::create_dir(file.parent().unwrap()).unwrap();
        fs::write(&file, "cat").unwrap();
        let version = |most| Version::of(dir.path(), most).unwrap();
        let first = version(2);
        assert!(first.is_whole && first == version(2) && !version(1).is_whole);
        fs::write(&file, "horse").unwrap();
        assert_ne!(first.stamp, version(2).stamp);
        assert!(Version::of(&dir.path().join("gone"), 2).is_err());
    }
}
