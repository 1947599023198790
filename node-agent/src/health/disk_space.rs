//! Monitors free space on the disks that tasks need. The node stops accepting tasks before a disk fills up, so that
//! running tasks can continue and their exits can be recorded.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::AgentInput;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::config::DiskConfig;
use crate::daemon::event::{AgentEvent, EventSender};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_RESERVE_BYTES: u64 = 1 << 30;
/// Caps the default reserve at the disk size divided by this, so that small disks stay usable.
const RESERVE_DISK_DIVISOR: u64 = 10;
/// Applies to file systems with a fixed inode count. A task creates a handful of files when it starts.
const MIN_FREE_INODES: u64 = 1_000;

/// A disk whose `statvfs` takes longer is considered hung.
const STATVFS_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the disks now and then periodically, and reports changes to the core.
pub(crate) fn watch(disk: &DiskConfig, data_dir: &Path, sender: EventSender) {
    let watched = |dir: &Path, must_be_writable| WatchedDir {
        dir: dir.to_owned(),
        must_be_writable,
    };
    let mut dirs = vec![watched(data_dir, true)];
    dirs.extend(
        disk.dirs
            .iter()
            .map(|dir| watched(dir, disk.must_be_writable)),
    );
    let monitor = DiskMonitor {
        dirs,
        reserve: disk.reserve,
        interval: CHECK_INTERVAL,
        statvfs_timeout: STATVFS_TIMEOUT,
        stat: |dir: &Path| statvfs(dir).ok(),
    };
    tokio::spawn(monitor.run(sender));
}

/// A directory that tasks need.
struct WatchedDir {
    dir: PathBuf,
    /// If false, a read-only mount is acceptable, as on an immutable OS image.
    must_be_writable: bool,
}

struct DiskMonitor<A> {
    dirs: Vec<WatchedDir>,
    /// Bytes that must stay free. `None` selects the default, and 0 disables all checks except that for hangs.
    reserve: Option<u64>,
    interval: Duration,
    statvfs_timeout: Duration,
    /// Calls `statvfs`, which can hang if the disk is gone.
    stat: A,
}

type PendingStat = JoinHandle<Option<StatVfs>>;

impl<A: Fn(&Path) -> Option<StatVfs> + Clone + Send + 'static> DiskMonitor<A> {
    async fn run(self, sender: EventSender) {
        let mut reported = Ok(());
        loop {
            let (current, hanging) = self.check(reported.is_err()).await;
            // Report only transitions, since the numbers in the message change all the time.
            if reported.is_ok() != current.is_ok() {
                match &current {
                    Ok(()) => {
                        tracing::info!("all disks have free space: the node takes tasks again")
                    }
                    Err(reason) => tracing::error!(
                        why = reason,
                        "the node takes no new tasks: a disk is full or unusable"
                    ),
                }
                let input = AgentInput::DiskSpace(current.clone());
                sender.send(AgentEvent::CoreInput(input));
                reported = current;
            }
            if let Some(hanging) = hanging {
                // Another call would hang as well.
                let _ = hanging.await;
            }
            sleep(self.interval).await;
        }
    }

    /// Returns the first problem found, and the pending call if one hangs.
    async fn check(&self, was_full: bool) -> (Result<(), String>, Option<PendingStat>) {
        for watched in &self.dirs {
            let stat = self.stat.clone();
            let path = watched.dir.clone();
            let mut pending = spawn_blocking(move || stat(&path));
            let dir = watched.dir.display();
            let Ok(result) = timeout(self.statvfs_timeout, &mut pending).await else {
                let problem = format!("{dir} does not answer: its disk hangs");
                return (Err(problem), Some(pending));
            };
            // A missing directory is no problem until something needs it.
            if let Ok(Some(disk)) = result
                && let Err(problem) =
                    check_space(&disk, self.reserve, was_full, watched.must_be_writable)
            {
                return (Err(format!("{dir} {problem}")), None);
            }
        }
        (Ok(()), None)
    }
}

/// Checks one disk. The error says what is short, and how much is left.
fn check_space(
    disk: &StatVfs,
    reserve: Option<u64>,
    was_full: bool,
    must_be_writable: bool,
) -> Result<(), String> {
    if reserve == Some(0) {
        return Ok(());
    }
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return if must_be_writable {
            Err("cannot be written: its disk is mounted read-only".into())
        } else {
            Ok(())
        };
    }

    let total = disk.f_blocks.saturating_mul(disk.f_frsize);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let reserve = reserve.unwrap_or(DEFAULT_RESERVE_BYTES.min(total / RESERVE_DISK_DIVISOR));
    // Hysteresis: recovery needs a quarter more, so that the state does not flap with every log line.
    let threshold = |min: u64| if was_full { min + min / 4 } else { min };
    if free < threshold(reserve) {
        let free_mib = free >> 20;
        let reserve_mib = reserve >> 20;
        return Err(format!(
            "has {free_mib} MiB left on its disk, and {reserve_mib} MiB are kept free (`disk.reserve`)"
        ));
    }

    let min_inodes = MIN_FREE_INODES.min(disk.f_files / RESERVE_DISK_DIVISOR);
    // File systems that allocate inodes on demand report zero.
    if disk.f_files > 0 && disk.f_favail < threshold(min_inodes) {
        let left = disk.f_favail;
        return Err(format!("has room for only {left} more files on its disk"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex, mpsc};

    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(size_gib: u64, free_bytes: u64) -> StatVfs {
        StatVfs {
            f_bsize: 4_096,
            f_frsize: 4_096,
            f_blocks: size_gib * GIB / 4_096,
            f_bfree: free_bytes / 4_096,
            f_bavail: free_bytes / 4_096,
            f_files: 0,
            f_ffree: 0,
            f_favail: 0,
            f_fsid: 0,
            f_flag: StatVfsMountFlags::empty(),
            f_namemax: 255,
        }
    }

    #[test]
    fn disk_is_full_once_below_reserve() {
        for (disk, reserve, was_full, fits) in [
            // The default reserve is 1 GiB.
            (disk(100, 2 * GIB), None, false, true),
            (disk(100, GIB - 4_096), None, false, false),
            // A full disk recovers only with a quarter more.
            (disk(100, GIB), None, true, false),
            (disk(100, 5 * GIB / 4), None, true, true),
            // On a small disk, the reserve is a tenth of its size.
            (disk(1, GIB / 8), None, false, true),
            (disk(1, GIB / 12), None, false, false),
            // A configured reserve replaces the default.
            (disk(100, 2 * GIB), Some(5 * GIB), false, false),
            (disk(100, 0), Some(0), false, true),
        ] {
            let result = check_space(&disk, reserve, was_full, true);
            assert_eq!(result.is_ok(), fits, "{reserve:?} {was_full}: {result:?}");
        }
    }

    #[test]
    fn exhausted_inodes_and_read_only_mounts_are_detected() {
        let files = |total, left| StatVfs {
            f_files: total,
            f_favail: left,
            ..disk(100, 50 * GIB)
        };
        let check = |disk: &StatVfs| check_space(disk, None, false, true);
        assert_eq!(check(&files(1 << 20, MIN_FREE_INODES)), Ok(()));
        let reason = check(&files(1 << 20, MIN_FREE_INODES - 1)).unwrap_err();
        assert_eq!(reason, "has room for only 999 more files on its disk");
        let read_only = StatVfs {
            f_flag: StatVfsMountFlags::RDONLY,
            ..disk(100, 50 * GIB)
        };
        assert!(check(&read_only).is_err());
        // A read-only mount is acceptable where tasks need not write.
        assert_eq!(check_space(&read_only, None, false, false), Ok(()));
    }

    fn monitor<A>(dirs: &[&Path], reserve: u64, stat: A) -> DiskMonitor<A> {
        let watched = |dir: &&Path| WatchedDir {
            dir: dir.to_path_buf(),
            must_be_writable: true,
        };
        DiskMonitor {
            dirs: dirs.iter().map(watched).collect(),
            reserve: Some(reserve),
            interval: Duration::from_millis(1),
            statvfs_timeout: Duration::from_millis(50),
            stat,
        }
    }

    #[tokio::test]
    async fn error_names_full_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [Path::new("/does/not/exist"), dir.path()];
        let stat = |dir: &Path| statvfs(dir).ok();
        let (result, _) = monitor(&dirs, 1, stat).check(false).await;
        assert_eq!(result, Ok(()));
        let (result, _) = monitor(&dirs, u64::MAX / 2, stat).check(false).await;
        let reason = result.unwrap_err();
        assert!(reason.starts_with(dir.path().to_str().unwrap()), "{reason}");
    }

    #[tokio::test]
    async fn hung_disk_is_reported_and_not_queried_again() {
        let (unblock, gate) = mpsc::channel::<()>();
        let gate = Arc::new(Mutex::new(gate));
        let calls = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&calls);
        let stat = move |_: &Path| {
            count.fetch_add(1, Ordering::SeqCst);
            // Blocks until the test closes the channel.
            let _ = gate.lock().unwrap().recv();
            Some(disk(100, 50 * GIB))
        };
        let (sender, mut events) = EventSender::new();
        let watch = tokio::spawn(monitor(&[Path::new("/d")], 1, stat).run(sender));
        let mut next_status = async || match events.recv().await {
            Some(AgentEvent::CoreInput(AgentInput::DiskSpace(status))) => status,
            other => panic!("expected a disk status, got {other:?}"),
        };

        let reason = next_status().await.unwrap_err();
        assert_eq!(reason, "/d does not answer: its disk hangs");
        sleep(Duration::from_millis(200)).await;
        assert_eq!(calls.load(Ordering::SeqCst), 1);
        drop(unblock);
        assert_eq!(next_status().await, Ok(()));
        watch.abort();
    }
}
