//! Tells whether a failed task had opened the checkpoint that it resumed from. Only then can that be to blame.
//!
//! With `checkpoint.watch`, the supervisor sees it, since the program reads restored files. For other tasks the kernel counts
//! how often the checkpoint's files are opened, and the agent subtracts its own opens. After a restart of the agent, nothing
//! is known, and so nothing is blamed.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_object_store::MANIFEST_FILE;
use berth_types::TaskKey;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

/// The supervisor creates this file in the task's directory.
const MARKER: &str = "checkpoint-opened";
/// Of a checkpoint, so many directories are watched.
const MAX_DIRECTORIES: usize = 256;
/// Only early failures are blamed on a checkpoint, and a user's inotify instances are few.
const LIFETIME: Duration = Duration::from_secs(3_600);

struct Watch {
    events: OwnedFd,
    /// The checkpoint's directory by device and inode, since a task may see it through a mount.
    directory: (u64, u64),
    own_opens: usize,
    since: Instant,
}

/// Global, because every reader of checkpoints in the agent has to count its opens.
static WATCHES: Mutex<BTreeMap<TaskKey, Watch>> = Mutex::new(BTreeMap::new());

fn watches() -> MutexGuard<'static, BTreeMap<TaskKey, Watch>> {
    WATCHES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn identity(dir: &Path) -> Option<(u64, u64)> {
    dir.metadata()
        .ok()
        .map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Begins to count. It blocks, and must run as the task's user.
pub(crate) fn watch(key: TaskKey, dir: &Path) {
    watches().retain(|_, watch| watch.since.elapsed() < LIFETIME);
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC);
    let (Ok(events), Some(directory)) = (events, identity(dir)) else {
        return;
    };
    let mut pending = vec![dir.to_owned()];
    for _ in 0..MAX_DIRECTORIES {
        let Some(dir) = pending.pop() else { break };
        let entries = dir.read_dir().into_iter().flatten().flatten();
        let inner = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        pending.extend(inner.map(|entry| entry.path()));
        // Without the closes between them, the kernel would merge the opens of one file.
        let _ = inotify::add_watch(&events, &dir, WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE);
    }
    watches().insert(
        key,
        Watch {
            events,
            directory,
            own_opens: 0,
            since: Instant::now(),
        },
    );
}

/// The agent is about to open a file of this checkpoint.
pub(super) fn count_own_open(dir: &Path) {
    if watches().is_empty() {
        return;
    }
    let directory = identity(dir);
    for watch in watches().values_mut() {
        watch.own_opens += usize::from(Some(watch.directory) == directory);
    }
}

/// True if the supervisor of a task with `checkpoint.watch` has seen it.
pub(crate) fn has_marker(task_dir: &Path) -> bool {
    task_dir.join(MARKER).symlink_metadata().is_ok()
}

/// Whether a task that has ended had opened its checkpoint; `None` if nothing was counted.
pub(crate) fn stop_watching(key: TaskKey) -> Option<bool> {
    let watch = watches().remove(&key)?;
    let mut buffer = [MaybeUninit::uninit(); 4_096];
    let mut reader = inotify::Reader::new(&watch.events, &mut buffer);
    let mut opens = 0;
    while let Ok(event) = reader.next() {
        let is_manifest = event
            .file_name()
            .is_some_and(|name| name.to_bytes().starts_with(MANIFEST_FILE.as_bytes()));
        let is_open =
            event.events().contains(ReadFlags::OPEN) && !event.events().contains(ReadFlags::ISDIR);
        opens += usize::from(is_open && !is_manifest);
    }
    Some(opens > watch.own_opens)
}

#[cfg(test)]
mod tests {
    use berth_types::{Epoch, JobId, Rank};

    use super::*;

    #[test]
    fn only_opens_of_others_count() {
        for (job, own, others) in [(1, 0, 0), (2, 2, 0), (3, 2, 1)] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("shard/weights");
            std::fs::create_dir(dir.path().join("shard")).unwrap();
            std::fs::write(&file, "w").unwrap();
            let key = TaskKey {
                job: JobId(job),
                epoch: Epoch(2),
                rank: Rank(0),
            };
            watch(key, dir.path());
            assert_eq!(dir.path().read_dir().unwrap().count(), 1);
            for open in 0..own + others {
                if open < own {
                    count_own_open(dir.path());
                }
                std::fs::read(&file).unwrap();
            }
            assert_eq!(stop_watching(key), Some(others > 0));
        }
    }
}
