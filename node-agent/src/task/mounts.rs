//! Task mounts: what a task has only while it lives. A task mount is a directory that the agent fills and then hands to the task's account, with
//! secrets, or with links to files that lie where no account may go.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use berth_types::{Account, JobId, TaskKey};

use crate::task::directories::{self, PASSABLE, PRIVATE, entries};

/// The task mounts on one disk.
#[derive(Clone, Debug)]
pub(crate) struct TaskMounts(PathBuf);

impl TaskMounts {
    pub(crate) fn below(dir: &Path) -> Self {
        Self(dir.join("lent"))
    }

    /// Those for the steps of the same tasks, on the same disk.
    pub(crate) fn of_steps(&self) -> Self {
        Self(self.0.with_extension("steps"))
    }

    pub(crate) fn of(&self, key: TaskKey) -> PathBuf {
        self.0
            .join(format!("{}.{}.{}", key.job, key.epoch, key.rank))
    }

    pub(crate) fn is_of(task_mount: &Path, job: JobId) -> bool {
        let name = task_mount.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&format!("{job}."))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(&self.0)
    }

    /// An empty one, still the agent's.
    pub(crate) fn begin(&self, key: TaskKey) -> io::Result<PathBuf> {
        let dir = self.of(key);
        directories::remove(&dir)?;
        directories::make(&dir, PRIVATE)?;
        for above in self.0.ancestors().take(2) {
            let mode = std::os::unix::fs::MetadataExt::mode(&above.metadata()?);
            if mode & PASSABLE != PASSABLE {
                directories::set_mode(above, mode | PASSABLE)?;
            }
        }
        Ok(dir)
    }

    pub(crate) fn end(&self, key: TaskKey) {
        if let Err(error) = directories::remove(&self.of(key)) {
            tracing::warn!(%error, dir = %self.of(key).display(), "a task mount cannot be deleted");
        }
    }

    /// Ends those of tasks that have ended while no agent ran.
    pub(crate) fn keep_only(&self, live: &[TaskKey]) {
        let live: BTreeSet<PathBuf> = live.iter().map(|key| self.of(*key)).collect();
        for dir in self.all().filter(|dir| !live.contains(dir)) {
            // The next start tries again.
            let _ = directories::remove(&dir);
        }
    }
}

/// The directory alone: files in it stay the agent's, so that the account cannot change what others get.
pub(crate) fn hand_over(task_mount: &Path, account: Option<&Account>) -> io::Result<()> {
    account.map_or(Ok(()), |account| {
        std::os::unix::fs::lchown(task_mount, Some(account.uid), Some(account.gid))
    })
}

/// Links all files of a tree into a task mount.
pub(crate) fn link_tree(tree: &Path, to: &Path) -> io::Result<()> {
    directories::walk(tree, &mut |path, found| {
        let link = to.join(path.strip_prefix(tree).map_err(io::Error::other)?);
        if let Some(dir) = link.parent().filter(|_| found.is_file()) {
            std::fs::create_dir_all(dir)?;
            directories::set_mode(path, 0o644)?;
            std::fs::hard_link(path, link)?;
        }
        Ok(())
    })
}
