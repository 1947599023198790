//! Caches recent file hashes. A migrated job resumes from the checkpoint that was just verified, and rereading that
//! would dominate its downtime.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::files::digest;

/// After this long a file may have left the page cache, and the disk may return different bytes.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// Two writes within this interval may get the same ctime.
const CTIME_GRANULARITY: Duration = Duration::from_millis(20);
/// Smaller files are cheap to hash again.
const MIN_CACHED_BYTES: u64 = 1 << 20;

/// Identifies one version of a file. Uses ctime, which unlike mtime cannot be set.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileVersion {
    device: u64,
    inode: u64,
    bytes: u64,
    ctime: i64,
    ctime_nsec: i64,
}

impl From<&Metadata> for FileVersion {
    fn from(meta: &Metadata) -> Self {
        Self {
            device: meta.dev(),
            inode: meta.ino(),
            bytes: meta.len(),
            ctime: meta.ctime(),
            ctime_nsec: meta.ctime_nsec(),
        }
    }
}

/// For each file version, when it was hashed and its SHA-256.
static CACHE: Mutex<BTreeMap<FileVersion, (Instant, String)>> = Mutex::new(BTreeMap::new());

/// The SHA-256 of a file that has just been opened.
pub(super) fn sha256(file: &File) -> std::io::Result<String> {
    let meta = file.metadata()?;
    let version = FileVersion::from(&meta);
    let lock_cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((hashed_at, hash)) = lock_cache().get(&version)
        && hashed_at.elapsed() < CACHE_TTL
    {
        return Ok(hash.clone());
    }

    let ctime = Duration::new(
        meta.ctime().unsigned_abs(),
        u32::try_from(meta.ctime_nsec()).unwrap_or(0),
    );
    // Do not cache a file that has only just changed: another write might leave its ctime the same.
    let is_settled = (SystemTime::UNIX_EPOCH + ctime)
        .elapsed()
        .is_ok_and(|age| age > CTIME_GRANULARITY);
    let hash = digest(file)?;
    if is_settled && meta.len() >= MIN_CACHED_BYTES {
        let mut cache = lock_cache();
        cache.retain(|_, (hashed_at, _)| hashed_at.elapsed() < CACHE_TTL);
        cache.insert(version, (Instant::now(), hash.clone()));
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn change_is_detected_despite_same_size_and_mtime() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MIN_CACHED_BYTES).unwrap();
        let mtime = file.as_file().metadata().unwrap().modified().unwrap();
        std::thread::sleep(2 * CTIME_GRANULARITY);
        let hash = || sha256(&File::open(file.path()).unwrap()).unwrap();
        let before = hash();
        assert_eq!(hash(), before);
        file.as_file().write_at(b"x", 7).unwrap();
        file.as_file().set_modified(mtime).unwrap();
        assert_ne!(hash(), before);
    }
}
