//! Room on the disk of the data directory. A master writes nothing to one that is nearly full: it leads nobody then, and goes
//! on by itself once there is room.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::{error, info};

/// What is kept free by default: more than a master writes before it looks again, a snapshot included ...
const RESERVE_BYTES: u64 = 256 << 20;
/// ... but no more than this part of a small disk.
const RESERVE_PART: u64 = 20;

/// Watches the free space of one directory.
#[derive(Debug)]
pub(crate) struct Room {
    dir: PathBuf,
    reserve_bytes: Option<u64>,
    is_short: bool,
}

impl Room {
    pub(crate) fn new(dir: PathBuf, reserve_bytes: Option<u64>) -> Self {
        Self {
            dir,
            reserve_bytes,
            is_short: false,
        }
    }

    /// Bytes that are free, and that must be.
    fn space(&self) -> Option<(u64, u64)> {
        let found = rustix::fs::statvfs(&self.dir).ok()?;
        let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
        let part = found.f_blocks.saturating_mul(found.f_frsize) / RESERVE_PART;
        Some((
            free_bytes,
            self.reserve_bytes.unwrap_or(RESERVE_BYTES.min(part)),
        ))
    }

    /// Whether the disk is full, as of the last second. It is looked at for as long as somebody holds the answer.
    pub(crate) fn watch(self) -> std::io::Result<Arc<AtomicBool>> {
        let is_full = Arc::new(AtomicBool::new(false));
        let shared = Arc::downgrade(&is_full);
        let thread = std::thread::Builder::new().name("berth-room".into());
        thread.spawn(move || {
            while let Some(is_full) = shared.upgrade() {
                let now = self.space().is_some_and(|(free, reserve)| free < reserve);
                is_full.store(now, Ordering::Relaxed);
                std::thread::sleep(Duration::from_secs(1));
            }
        })?;
        Ok(is_full)
    }

    /// Whether something may be written. Says so in the log when that changes.
    pub(crate) fn is_enough(&mut self) -> bool {
        // A file system that cannot say it has to show it: a write that fails is an error of its own.
        let Some((free_bytes, reserve_bytes)) = self.space() else {
            return true;
        };
        let is_short = free_bytes < reserve_bytes;
        if is_short != self.is_short {
            let dir = self.dir.display();
            if is_short {
                error!(%dir, free_bytes, reserve_bytes, "the disk is nearly full: this master stops writing and leading until space is freed");
            } else {
                info!(%dir, free_bytes, "the disk has free space again: this master resumes");
            }
            self.is_short = is_short;
        }
        !is_short
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_reserved_is_not_written_to() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Room::new(dir.path().into(), Some(0)).is_enough());
        assert!(!Room::new(dir.path().into(), Some(u64::MAX)).is_enough());
    }
}
