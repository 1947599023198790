//! Files that were hashed a moment ago. A job that is moved starts from the checkpoint that has just been verified, and reading all
//! of it again would be most of its pause.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::files::digest;

/// After this a file may have left the page cache, and the disk may give other bytes.
const KEPT: Duration = Duration::from_secs(300);
/// A write so soon after the last might get the same time.
const TICK: Duration = Duration::from_millis(20);
/// Smaller ones are hashed in no time.
const LEAST_BYTES: u64 = 1 << 20;

/// Device, inode, size, and the time of the last change, which nobody can set.
type Stamp = (u64, u64, u64, i64, i64);

static KNOWN: Mutex<BTreeMap<Stamp, (Instant, String)>> = Mutex::new(BTreeMap::new());

/// The SHA-256 of a file that has just been opened.
pub(super) fn sha256(file: &File) -> std::io::Result<String> {
    let of = file.metadata()?;
    let stamp = (of.dev(), of.ino(), of.len(), of.ctime(), of.ctime_nsec());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, sum)) = known().get(&stamp).filter(|(at, _)| at.elapsed() < KEPT) {
        return Ok(sum.clone());
    }
    let changed = Duration::new(
        of.ctime().unsigned_abs(),
        u32::try_from(of.ctime_nsec()).unwrap_or(0),
    );
    let is_at_rest = (SystemTime::UNIX_EPOCH + changed)
        .elapsed()
        .is_ok_and(|age| age > TICK);
    let sum = digest(file)?;
    if is_at_rest && of.len() >= LEAST_BYTES {
        let mut known = known();
        known.retain(|_, (at, _)| at.elapsed() < KEPT);
        known.insert(stamp, (Instant::now(), sum.clone()));
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_change_is_seen_though_size_and_time_of_writing_stay() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(LEAST_BYTES).unwrap();
        let written = file.as_file().metadata().unwrap().modified().unwrap();
        std::thread::sleep(2 * TICK);
        let sum = || sha256(&File::open(file.path()).unwrap()).unwrap();
        let before = sum();
        assert_eq!(sum(), before);
        file.as_file().write_at(b"x", 7).unwrap();
        file.as_file().set_modified(written).unwrap();
        assert_ne!(sum(), before);
    }
}
