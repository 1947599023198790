//! Free space on the data directory's disk. A master stops writing and leading while the disk is nearly full, and
//! resumes by itself.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::{error, info};

/// The default reserve exceeds what a master writes between two checks, including a snapshot.
const DEFAULT_RESERVE_BYTES: u64 = 256 << 20;
/// On a small disk, the default reserve is capped at the disk's size divided by this.
const RESERVE_DIVISOR: u64 = 20;

/// Watches the free space of one directory.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    dir: PathBuf,
    /// The space that must stay free; `None` selects the default.
    reserve_bytes: Option<u64>,
    /// The result of the last check, so that only changes are logged.
    was_low: bool,
}

impl DiskSpaceMonitor {
    pub(crate) fn new(dir: PathBuf, reserve_bytes: Option<u64>) -> Self {
        Self {
            dir,
            reserve_bytes,
            was_low: false,
        }
    }

    /// Returns the free bytes, and the bytes that must stay free.
    fn free_and_reserve(&self) -> Option<(u64, u64)> {
        let stats = rustix::fs::statvfs(&self.dir).ok()?;
        let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
        let max_reserve = stats.f_blocks.saturating_mul(stats.f_frsize) / RESERVE_DIVISOR;
        let default_reserve = DEFAULT_RESERVE_BYTES.min(max_reserve);
        Some((free_bytes, self.reserve_bytes.unwrap_or(default_reserve)))
    }

    /// Returns a flag that is set while free space is below the reserve. A thread updates it every second, until the
    /// flag is dropped.
    pub(crate) fn watch(self) -> std::io::Result<Arc<AtomicBool>> {
        let is_full = Arc::new(AtomicBool::new(false));
        let weak_flag = Arc::downgrade(&is_full);
        let thread = std::thread::Builder::new().name("berth-room".into());
        thread.spawn(move || {
            while let Some(is_full) = weak_flag.upgrade() {
                let is_low = self
                    .free_and_reserve()
                    .is_some_and(|(free, reserve)| free < reserve);
                is_full.store(is_low, Ordering::Relaxed);
                std::thread::sleep(Duration::from_secs(1));
            }
        })?;
        Ok(is_full)
    }

    /// Checks whether writes are allowed, and logs when that changes.
    pub(crate) fn has_enough_space(&mut self) -> bool {
        // If the free space is unknown, try anyway: a failed write is reported separately.
        let Some((free_bytes, reserve_bytes)) = self.free_and_reserve() else {
            return true;
        };
        let is_low = free_bytes < reserve_bytes;
        if is_low != self.was_low {
            let dir = self.dir.display();
            if is_low {
                error!(%dir, free_bytes, reserve_bytes, "the disk is nearly full: this master stops writing and leading until space is freed");
            } else {
                info!(%dir, free_bytes, "the disk has free space again: this master resumes");
            }
            self.was_low = is_low;
        }
        !is_low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_below_reserve_is_not_enough() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DiskSpaceMonitor::new(dir.path().into(), Some(0)).has_enough_space());
        assert!(!DiskSpaceMonitor::new(dir.path().into(), Some(u64::MAX)).has_enough_space());
    }
}
