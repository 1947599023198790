//! Drains the node while a disk that tasks need is hung or read-only, or while one in `disk.dirs` is full. The space on
//! the data directory's disk is left to [retention](crate::retention).

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::AgentInput;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::config::DiskConfig;
use crate::daemon::event::{AgentEvent, EventSender};
use crate::retention::space_of;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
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
    let data_disk = data_dir.metadata().ok().map(|dir| dir.dev());
    let monitor = DiskMonitor {
        dirs,
        reserve: disk.reserve,
        interval: CHECK_INTERVAL,
        statvfs_timeout: STATVFS_TIMEOUT,
        stat: move |dir: &Path| read_disk(dir, data_disk),
    };
    tokio::spawn(monitor.run(sender));
}

struct DiskReading {
    stats: StatVfs,
    has_data_dir: bool,
}

fn read_disk(dir: &Path, data_disk: Option<u64>) -> Option<DiskReading> {
    Some(DiskReading {
        stats: statvfs(dir).ok()?,
        has_data_dir: Some(dir.metadata().ok()?.dev()) == data_disk,
    })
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

type PendingStat = JoinHandle<Option<DiskReading>>;

impl<A: Fn(&Path) -> Option<DiskReading> + Clone + Send + 'static> DiskMonitor<A> {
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
    disk: &DiskReading,
    reserve: Option<u64>,
    was_full: bool,
    must_be_writable: bool,
) -> Result<(), String> {
    if reserve == Some(0) {
        return Ok(());
    }
    if disk.stats.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return if must_be_writable {
            Err("cannot be written: its disk is mounted read-only".into())
        } else {
            Ok(())
        };
    }

    if disk.has_data_dir {
        return Ok(());
    }
    space_of(0, &disk.stats).check(reserve, was_full)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex, mpsc};

    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(size_gib: u64, free_bytes: u64) -> DiskReading {
        let stats = StatVfs {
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
        };
        DiskReading {
            stats,
            has_data_dir: false,
        }
    }

    #[test]
    fn read_only_mount_counts_only_where_tasks_must_write() {
        let mut read_only = disk(100, 50 * GIB);
        read_only.stats.f_flag = StatVfsMountFlags::RDONLY;
        read_only.has_data_dir = true;
        assert!(check_space(&read_only, None, false, true).is_err());
        assert_eq!(check_space(&read_only, None, false, false), Ok(()));
    }

    #[test]
    fn space_on_the_data_directorys_disk_is_left_to_retention() {
        let mut full = disk(100, 0);
        assert!(check_space(&full, None, false, true).is_err());
        full.has_data_dir = true;
        assert_eq!(check_space(&full, None, false, true), Ok(()));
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
        let stat = |dir: &Path| read_disk(dir, None);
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
