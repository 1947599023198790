//! The layout of an agent's data directory, `D`.
//!
//! ```text
//! D/agent.lock                         held while an agent runs
//! D/fence                              term and log index of the newest directive from a leader
//! D/masters                            master addresses announced by leaders
//! D/leader                             the leader's address, rewritten while there is one
//! D/gpus.json                          stable indices of the discovered GPUs
//! D/task.sock                          BERTH_SOCKET
//! D/keeper/{lock,pid,sock,records,log,cgroup} the keeper
//! D/keeper/ward                        the guard of `fence` tasks
//! D/s/[UID/]ID{,.gpus}                 step sockets
//! D/s/[UID/]_JOB                       sockets of standbys (preloaded Python interpreters)
//! D/tasks/JOB/EPOCH/RANK/{stdout.log,stderr.log,.input.sock}
//! D/tasks/JOB/EPOCH/RANK.json          the task's manifest
//! D/tasks/JOB/EPOCH/RANK.saved         exists once its logs and results are in the site's store
//! D/tasks/JOB/EPOCH/RANK.fetched       exists once its results have been fetched
//! D/tasks/JOB/work-HASH/               the upload
//! D/cover                              exists once tasks have run under user accounts
//! D/checkpoints/JOB/epoch-EPOCH/       default checkpoint directory
//! D/checkpoints/JOB.released           its time says since when no job needs them
//! D/{tasks,checkpoints}/N.gone/        directories that are being deleted
//! D/deleted{,.old}                     what was deleted early, for lack of space
//! D/{shutdown,vacated}                 markers of the shutdown handshake
//! D/python/HASH/, D/slurm/             the Python hooks and Slurm commands for tasks
//! ```

use std::path::{Path, PathBuf};

use berth_types::{Epoch, JobId, TaskKey};

use crate::launch::python_files::CONTENT_NAME;

/// Longest path of a Unix socket on Linux, without the terminating NUL.
pub const MAX_SOCKET_PATH: usize = 107;

/// The socket of a task's stdin host, in the task's directory.
pub const INPUT_SOCKET: &str = ".input.sock";

/// Builds paths within an agent's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataLayout {
    root: PathBuf,
}

impl DataLayout {
    /// `root` should be canonical, because task processes are recognised by paths under it.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Locked while an agent runs.
    pub fn agent_lock(&self) -> PathBuf {
        self.root.join("agent.lock")
    }

    /// Written by `berth-agent shutdown` to ask the agent to empty the node.
    pub(crate) fn shutdown_marker(&self) -> PathBuf {
        self.root.join("shutdown")
    }

    /// Written by the agent once the node is empty.
    pub(crate) fn vacated_marker(&self) -> PathBuf {
        self.root.join("vacated")
    }

    /// Exists while a GPU is in an exclusive compute mode, so that an agent knows before its first reading.
    pub(crate) fn exclusive_gpus_marker(&self) -> PathBuf {
        self.root.join("exclusive-gpus")
    }

    /// Holds the position of the newest directive seen, so that stale leaders are rejected even after a restart.
    pub fn fence_file(&self) -> PathBuf {
        self.root.join("fence")
    }

    /// The master addresses that leaders have announced.
    pub fn masters_file(&self) -> PathBuf {
        self.root.join("masters")
    }

    /// The discovered GPUs, in index order.
    pub fn gpus_file(&self) -> PathBuf {
        self.root.join("gpus.json")
    }

    /// What the agent has seen of the driver since the boot.
    pub fn driver_errors_file(&self) -> PathBuf {
        self.root.join("driver-errors.json")
    }

    /// This agent's Python hooks, and the client library for tasks that lack it.
    pub fn python_dir(&self) -> PathBuf {
        self.root.join("python").join(&*CONTENT_NAME)
    }

    /// Slurm's commands, for tasks on the node or in an image.
    pub fn slurm_commands(&self, in_image: bool) -> PathBuf {
        self.root
            .join(if in_image { "slurm/image" } else { "slurm/bin" })
    }

    /// The socket that tasks report to.
    pub fn task_socket(&self) -> PathBuf {
        self.root.join("task.sock")
    }

    pub fn keeper_dir(&self) -> PathBuf {
        self.root.join("keeper")
    }

    pub fn keeper_socket(&self) -> PathBuf {
        self.keeper_dir().join("sock")
    }

    /// The guard's socket for lease renewals. The path is no longer than `keeper_socket`, whose length is validated.
    pub fn guard_socket(&self) -> PathBuf {
        self.keeper_dir().join("ward")
    }

    /// The directory of an account's step sockets; `None` means the agent's account.
    pub fn steps_dir(&self, uid: Option<u32>) -> PathBuf {
        match uid {
            Some(uid) => self.root.join(format!("s/{uid}")),
            None => self.root.join("s"),
        }
    }

    /// A step's socket. Without an account, the path is no longer than `keeper_socket`, whose length is validated.
    pub fn step_socket(&self, uid: Option<u32>, id: &str) -> PathBuf {
        self.steps_dir(uid).join(id)
    }

    /// A job's standby socket. The name is no longer than a step ID, and cannot collide with one.
    pub fn standby_socket(&self, uid: Option<u32>, job: JobId) -> PathBuf {
        self.steps_dir(uid).join(format!("_{:x}", job.0))
    }

    /// Locked while a keeper runs.
    pub fn keeper_lock(&self) -> PathBuf {
        self.keeper_dir().join("lock")
    }

    /// The keeper's PID file, for operators and scripts.
    pub fn keeper_pid_file(&self) -> PathBuf {
        self.keeper_dir().join("pid")
    }

    pub fn keeper_journal(&self) -> PathBuf {
        self.keeper_dir().join("records")
    }

    /// Holds the path of the parent cgroup that the keeper last used.
    pub fn keeper_cgroup_file(&self) -> PathBuf {
        self.keeper_dir().join("cgroup")
    }

    pub fn keeper_log(&self) -> PathBuf {
        self.keeper_dir().join("log")
    }

    /// An inaccessible file, which older keepers mount over hidden devices. Its existence also shows that tasks have
    /// run under user accounts.
    pub fn cover_file(&self) -> PathBuf {
        self.root.join("cover")
    }

    /// The checkpoints of jobs that name no directory.
    pub fn checkpoints_dir(&self) -> PathBuf {
        self.root.join("checkpoints")
    }

    pub(crate) fn deletion_log(&self) -> PathBuf {
        self.root.join("deleted")
    }

    pub fn tasks_dir(&self) -> PathBuf {
        self.root.join("tasks")
    }

    /// The parent of a job's attempt directories.
    pub fn job_dir(&self, job: JobId) -> PathBuf {
        self.tasks_dir().join(job.to_string())
    }

    pub fn task_dir(&self, key: TaskKey) -> PathBuf {
        let relative = format!("{}/{}/{}", key.job, key.epoch, key.rank);
        self.tasks_dir().join(relative)
    }

    /// Where an epoch's checkpoints go: below `base` if the job names one.
    pub fn checkpoint_dir(&self, base: &str, job: JobId, epoch: Epoch) -> PathBuf {
        let epoch_dir = format!("epoch-{epoch}");
        if base.is_empty() {
            return self.checkpoints_dir().join(format!("{job}/{epoch_dir}"));
        }
        let base = Path::new(base);
        // The leader may have sent the epoch's full path already.
        if base.file_name().is_some_and(|name| *name == *epoch_dir) {
            base.to_path_buf()
        } else {
            base.join(job.to_string()).join(epoch_dir)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeper_socket_has_longest_path() {
        let layout = DataLayout::new("/d");
        let length = |path: PathBuf| path.as_os_str().len();
        let checked = length(layout.keeper_socket());
        assert!(length(layout.guard_socket()) <= checked);
        assert!(length(layout.task_socket()) <= checked);
    }

    #[test]
    fn each_epoch_has_its_own_checkpoint_directory() {
        let layout = DataLayout::new("/d");
        let dir = |base| layout.checkpoint_dir(base, JobId(7), Epoch(2));
        assert_eq!(dir(""), Path::new("/d/checkpoints/7/epoch-2"));
        assert_eq!(dir("/nfs/ck"), Path::new("/nfs/ck/7/epoch-2"));
        assert_eq!(dir("/nfs/ck/7/epoch-2"), Path::new("/nfs/ck/7/epoch-2"));
    }
}
