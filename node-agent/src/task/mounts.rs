//! Task mounts: directories that exist only while their task runs. The agent fills one with secrets, or with hard links
//! to files that accounts cannot otherwise reach, and then hands it to the task's account.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use berth_types::{JobId, TaskKey, UnixAccount};

use crate::task::directories::{self, MODE_PRIVATE, MODE_TRAVERSABLE, entries};

/// The task mounts on one disk.
#[derive(Clone, Debug)]
pub(crate) struct TaskMounts(PathBuf);

impl TaskMounts {
    /// The mounts are kept in `dir/lent`, since their contents are only lent to the tasks.
    pub(crate) fn new(dir: &Path) -> Self {
        Self(dir.join("lent"))
    }

    /// Returns the mounts for the same tasks' steps, on the same disk.
    pub(crate) fn for_steps(&self) -> Self {
        Self(self.0.with_extension("steps"))
    }

    pub(crate) fn path(&self, key: TaskKey) -> PathBuf {
        self.0
            .join(format!("{}.{}.{}", key.job, key.epoch, key.rank))
    }

    pub(crate) fn belongs_to(task_mount: &Path, job: JobId) -> bool {
        let name = task_mount.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&format!("{job}."))
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(&self.0)
    }

    /// Creates an empty mount, still owned by the agent.
    pub(crate) fn create(&self, key: TaskKey) -> io::Result<PathBuf> {
        let dir = self.path(key);
        directories::remove(&dir)?;
        directories::ensure_dir(&dir, MODE_PRIVATE)?;
        // Accounts must be able to traverse the directory of all mounts, and its parent.
        for ancestor in self.0.ancestors().take(2) {
            let mode = ancestor.metadata()?.mode();
            if mode & MODE_TRAVERSABLE != MODE_TRAVERSABLE {
                directories::set_mode(ancestor, mode | MODE_TRAVERSABLE)?;
            }
        }
        Ok(dir)
    }

    pub(crate) fn remove(&self, key: TaskKey) {
        if let Err(error) = directories::remove(&self.path(key)) {
            tracing::warn!(%error, dir = %self.path(key).display(), "a task mount cannot be deleted");
        }
    }

    /// Removes the mounts of tasks that ended while the agent was down.
    pub(crate) fn keep_only(&self, live: &[TaskKey]) {
        let live: BTreeSet<PathBuf> = live.iter().map(|key| self.path(*key)).collect();
        for dir in self.list().filter(|dir| !live.contains(dir)) {
            // The next start tries again.
            let _ = directories::remove(&dir);
        }
    }
}

/// Chowns only the directory. The agent keeps owning its files, so that the account cannot modify what other tasks
/// share.
pub(crate) fn chown_to_account(task_mount: &Path, account: Option<&UnixAccount>) -> io::Result<()> {
    match account {
        Some(account) => lchown(task_mount, Some(account.uid), Some(account.gid)),
        None => Ok(()),
    }
}

/// Hard-links all files of a tree into a task mount.
pub(crate) fn link_tree(tree: &Path, to: &Path) -> io::Result<()> {
    directories::walk(tree, &mut |path, metadata| {
        let link = to.join(path.strip_prefix(tree).map_err(io::Error::other)?);
        if let Some(dir) = link.parent()
            && metadata.is_file()
        {
            std::fs::create_dir_all(dir)?;
            // A hard link shares the file's mode, and the task's account must be able to read it.
            directories::set_mode(path, 0o644)?;
            std::fs::hard_link(path, link)?;
        }
        Ok(())
    })
}
