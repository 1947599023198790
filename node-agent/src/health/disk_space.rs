//! Whether there is room for new tasks, on the disks that they need. The node stops taking any before a disk is full, so that
//! those that run can go on and their ends can be kept.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::Input;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::config::Disk;
use crate::daemon::event::{Event, EventSender};

/// How often is looked.
const INTERVAL: Duration = Duration::from_secs(5);
/// Bytes that have to be free, unless the configuration says otherwise.
const RESERVE: u64 = 1 << 30;
/// At most this part of a disk by default, so that a small one is of use.
const SMALL_DISK: u64 = 10;
/// Files that can still be made, where a file system has a number of them: a task makes a handful at its start.
const FILES: u64 = 1_000;

/// A disk that takes longer to say how much room it has hangs.
const STATVFS_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks at once and then every so often; what changes is told.
pub(crate) fn watch(disk: &Disk, data_dir: &Path, out: EventSender) {
    let place = |dir: &Path, written| Place {
        dir: dir.to_owned(),
        written,
    };
    let mut places = vec![place(data_dir, true)];
    places.extend(disk.dirs.iter().map(|dir| place(dir, disk.named)));
    let looks = Looks {
        places,
        reserve: disk.reserve,
        interval: INTERVAL,
        statvfs_timeout: STATVFS_TIMEOUT,
        ask: |dir: &Path| statvfs(dir).ok(),
    };
    tokio::spawn(looks.run(out));
}

/// A directory that tasks need.
struct Place {
    dir: PathBuf,
    /// They certainly write there. Otherwise they can do without if it is read-only, as on an image that never changes.
    written: bool,
}

struct Looks<A> {
    places: Vec<Place>,
    reserve: Option<u64>,
    interval: Duration,
    statvfs_timeout: Duration,
    /// Asks the file system. A disk that is gone can hang whoever does.
    ask: A,
}

type Asked = JoinHandle<Option<StatVfs>>;

impl<A: Fn(&Path) -> Option<StatVfs> + Clone + Send + 'static> Looks<A> {
    async fn run(self, out: EventSender) {
        let mut known = Ok(());
        loop {
            let (now, hanging) = self.look(known.is_err()).await;
            match (&known, &now) {
                (Ok(()), Err(why)) => {
                    tracing::error!(
                        why,
                        "the node takes no new tasks: a disk is full or unusable"
                    );
                }
                (Err(_), Ok(())) => {
                    tracing::info!("all disks have free space: the node takes tasks again");
                }
                (Ok(()), Ok(())) | (Err(_), Err(_)) => {}
            }
            // The figures change all the time, and are told as they were at first.
            if known.is_ok() != now.is_ok() {
                out.send(Event::Fact(Input::Room(now.clone())));
                known = now;
            }
            if let Some(hanging) = hanging {
                // Another look would hang as well.
                let _ = hanging.await;
            }
            sleep(self.interval).await;
        }
    }

    /// What is wrong, if anything is, and the question that hangs.
    async fn look(&self, was_full: bool) -> (Result<(), String>, Option<Asked>) {
        for place in &self.places {
            let (ask, dir) = (self.ask.clone(), place.dir.clone());
            let mut asked = spawn_blocking(move || ask(&dir));
            let dir = place.dir.display();
            let Ok(answer) = timeout(self.statvfs_timeout, &mut asked).await else {
                return (
                    Err(format!("{dir} does not answer: its disk hangs")),
                    Some(asked),
                );
            };
            // One that is not there is nobody's trouble until somebody needs it.
            if let Ok(Some(disk)) = answer
                && let Err(what) = judge(&disk, self.reserve, was_full, place.written)
            {
                return (Err(format!("{dir} {what}")), None);
            }
        }
        (Ok(()), None)
    }
}

/// # Errors
/// Where room is missing, and how much there is.
fn judge(
    disk: &StatVfs,
    reserve: Option<u64>,
    was_full: bool,
    written: bool,
) -> Result<(), String> {
    if reserve == Some(0) {
        return Ok(());
    }
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return match written {
            true => Err("cannot be written: its disk is mounted read-only".into()),
            false => Ok(()),
        };
    }
    let all = disk.f_blocks.saturating_mul(disk.f_frsize);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let reserve = reserve.unwrap_or(RESERVE.min(all / SMALL_DISK));
    // A quarter more ends it, so that it does not come and go with every log line.
    let enough = |least: u64| if was_full { least + least / 4 } else { least };
    if free < enough(reserve) {
        let (free, reserve) = (free >> 20, reserve >> 20);
        return Err(format!(
            "has {free} MiB left on its disk, and {reserve} MiB are kept free (`disk.reserve`)"
        ));
    }
    // Some file systems make room for files as they come, and give no number.
    if disk.f_files > 0 && disk.f_favail < enough(FILES.min(disk.f_files / SMALL_DISK)) {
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

    fn disk(gib: u64, free: u64) -> StatVfs {
        StatVfs {
            f_bsize: 4_096,
            f_frsize: 4_096,
            f_blocks: gib * GIB / 4_096,
            f_bfree: free / 4_096,
            f_bavail: free / 4_096,
            f_files: 0,
            f_ffree: 0,
            f_favail: 0,
            f_fsid: 0,
            f_flag: StatVfsMountFlags::empty(),
            f_namemax: 255,
        }
    }

    #[test]
    fn a_disk_is_full_before_nothing_is_left() {
        for (disk, reserve, was_full, fits) in [
            (disk(100, 2 * GIB), None, false, true),
            (disk(100, GIB - 4_096), None, false, false),
            (disk(100, GIB), None, true, false),
            (disk(100, 5 * GIB / 4), None, true, true),
            (disk(1, GIB / 8), None, false, true),
            (disk(1, GIB / 12), None, false, false),
            (disk(100, 2 * GIB), Some(5 * GIB), false, false),
            (disk(100, 0), Some(0), false, true),
        ] {
            let found = judge(&disk, reserve, was_full, true);
            assert_eq!(found.is_ok(), fits, "{reserve:?} {was_full}: {found:?}");
        }
    }

    #[test]
    fn files_can_run_out_and_disks_can_refuse() {
        let files = |all, left| StatVfs {
            f_files: all,
            f_favail: left,
            ..disk(100, 50 * GIB)
        };
        assert_eq!(judge(&files(1 << 20, 1_000), None, false, true), Ok(()));
        let why = judge(&files(1 << 20, 999), None, false, true).unwrap_err();
        assert_eq!(why, "has room for only 999 more files on its disk");
        let refuses = StatVfs {
            f_flag: StatVfsMountFlags::RDONLY,
            ..disk(100, 50 * GIB)
        };
        assert!(judge(&refuses, None, false, true).is_err());
        assert_eq!(judge(&refuses, None, false, false), Ok(()));
    }

    fn looks<A>(dirs: &[&Path], reserve: u64, ask: A) -> Looks<A> {
        let place = |dir: &&Path| Place {
            dir: dir.to_path_buf(),
            written: true,
        };
        Looks {
            places: dirs.iter().map(place).collect(),
            reserve: Some(reserve),
            interval: Duration::from_millis(1),
            statvfs_timeout: Duration::from_millis(50),
            ask,
        }
    }

    #[tokio::test]
    async fn the_directory_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [Path::new("/does/not/exist"), dir.path()];
        let ask = |dir: &Path| statvfs(dir).ok();
        assert_eq!(looks(&dirs, 1, ask).look(false).await.0, Ok(()));
        let (found, _) = looks(&dirs, u64::MAX / 2, ask).look(false).await;
        let why = found.unwrap_err();
        assert!(why.starts_with(&dirs[1].display().to_string()), "{why}");
    }

    #[tokio::test]
    async fn a_disk_that_hangs_is_told_and_not_asked_again_meanwhile() {
        let (answer, answers) = mpsc::channel();
        let (asked, answers) = (Arc::new(AtomicUsize::new(0)), Mutex::new(answers));
        let (count, answers) = (Arc::clone(&asked), Arc::new(answers));
        let ask = move |_: &Path| {
            count.fetch_add(1, Ordering::SeqCst);
            // Closed in the end: it answers at once from then on.
            let _ = answers.lock().unwrap().recv();
            Some(disk(100, 50 * GIB))
        };
        let (out, mut events) = EventSender::new();
        let watch = tokio::spawn(looks(&[Path::new("/d")], 1, ask).run(out));
        let mut told = async || match events.recv().await {
            Some(Event::Fact(Input::Room(room))) => room,
            other => panic!("{other:?}"),
        };
        let why = told().await.unwrap_err();
        assert_eq!(why, "/d does not answer: its disk hangs");
        sleep(Duration::from_millis(200)).await;
        assert_eq!(asked.load(Ordering::SeqCst), 1);
        drop::<mpsc::Sender<()>>(answer);
        assert_eq!(told().await, Ok(()));
        watch.abort();
    }
}
