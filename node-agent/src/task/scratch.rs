//! An attempt's private temporary directories on a node: scratch space, `/dev/shm` and, if configured, `/tmp`.
//!
//! ```text
//! SCRATCH/JOB.EPOCH/{scratch,tmp}
//! /dev/shm/berth-HASH/JOB.EPOCH
//! ```
//! The tasks of an attempt share them: NCCL uses shared memory and peer-to-peer copies only between ranks with the same
//! `/dev/shm`.

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_agent_protocol::LaunchTask;
use berth_types::TaskKey;

use super::directories::{self, MODE_PRIVATE, MODE_TRAVERSABLE};
use super::manifest::TaskManifest;
use crate::config::DaemonConfig;
use crate::exec_setup::ExecSetup;

const SCRATCH_VARIABLE: &str = "BERTH_SCRATCH";
const SHM: &str = "/dev/shm";
const TMP: &str = "/tmp";
/// The mode of `/tmp`. Processes in rootless containers have other ids than the job's account.
const MODE_SHARED: u32 = 0o1777;
/// Suffix of a directory that is being deleted.
const TRASH_SUFFIX: &str = "gone";
const GIB: u64 = 1 << 30;

/// Manages the temporary directories of all attempts on this node.
#[derive(Clone, Debug)]
pub(crate) struct ScratchDirs {
    pub(crate) dir: PathBuf,
    /// Parent of the private `/dev/shm` directories. `None` if jobs share the node's.
    shm: Option<PathBuf>,
    /// Whether jobs get a private `/tmp`.
    has_tmp: bool,
}

fn attempt_dir_name(key: TaskKey) -> String {
    format!("{}.{}", key.job, key.epoch)
}

fn is_attempt_dir_name(name: &str) -> bool {
    let numbers = name.split_once('.');
    numbers.is_some_and(|(job, epoch)| job.parse::<u64>().is_ok() && epoch.parse::<u32>().is_ok())
}

/// Matches `JOB.EPOCH.TIME.gone`.
fn is_trash_name(name: &str) -> bool {
    name.strip_suffix(TRASH_SUFFIX)
        .and_then(|rest| rest.rsplitn(3, '.').nth(2))
        .is_some_and(is_attempt_dir_name)
}

/// Tests whether a child process can be given bind mounts.
fn can_bind_mount() -> bool {
    let mut probe = Command::new("/bin/true");
    let setup = ExecSetup {
        binds: vec![[SHM.to_owned(), SHM.to_owned()]],
        ..ExecSetup::default()
    };
    let result = setup.apply(&mut probe).and_then(|()| probe.status());
    if let Err(error) = &result {
        tracing::warn!(%error, "no mount namespaces: jobs share /dev/shm and /tmp");
    }
    result.is_ok()
}

/// Creates `dir` and verifies that root owns it, since any user could have claimed the name in `/dev/shm` first.
fn ensure_root_owned(dir: &Path) -> io::Result<()> {
    let _ = std::fs::DirBuilder::new().mode(MODE_PRIVATE).create(dir);
    match dir.symlink_metadata()? {
        metadata if metadata.is_dir() && metadata.uid() == 0 => Ok(()),
        _ => Err(io::Error::other(format!(
            "{} is not owned by root",
            dir.display()
        ))),
    }
}

impl ScratchDirs {
    /// Sets up the scratch area. The agent must be root.
    pub(crate) fn open(config: &DaemonConfig) -> io::Result<Self> {
        let isolation = &config.isolation;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(MODE_TRAVERSABLE)
            .create(&isolation.scratch)?;
        let can_mount = can_bind_mount();
        // Several agents may share a machine.
        let agent_hash = crc32fast::hash(config.data_dir.as_os_str().as_encoded_bytes());
        // A private `/dev/shm` would hide a data directory inside it from the tasks.
        let has_shm = can_mount && isolation.private_shm && !config.data_dir.starts_with(SHM);
        Ok(Self {
            dir: isolation.scratch.clone(),
            shm: has_shm.then(|| Path::new(SHM).join(format!("berth-{agent_hash:08x}"))),
            has_tmp: can_mount && isolation.private_tmp,
        })
    }

    /// Size of the scratch file system, rounded down to whole GiB so that identical machines report identical capacity.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let stats = rustix::fs::statvfs(&self.dir);
        stats.map_or(0, |stats| stats.f_blocks * stats.f_frsize / GIB * GIB)
    }

    pub(crate) fn attempt_dir(&self, key: TaskKey) -> PathBuf {
        self.dir.join(attempt_dir_name(key))
    }

    /// Creates a task's directories and records them in its manifest. Processes forked from a standby (a preloaded
    /// Python interpreter) cannot enter a mount namespace, so an attempt that begins with one keeps the node's
    /// `/dev/shm` and `/tmp`.
    pub(crate) fn create(
        &self,
        launch: &LaunchTask,
        has_standby: bool,
        manifest: &mut TaskManifest,
    ) -> io::Result<()> {
        let attempt_dir = self.attempt_dir(launch.key);
        let scratch = attempt_dir.join("scratch");
        // The attempt's first task decides which directories are private. Later ones use those that exist.
        let may_create = !scratch.exists() && !has_standby;
        let should_bind = |source: &Path, target: &str| {
            // Do not hide a working or checkpoint directory: masters and other jobs must see its contents.
            let hides_job_files = Path::new(&launch.work_dir).starts_with(target)
                || Path::new(&launch.checkpoint_dir).starts_with(target);
            !hides_job_files && (may_create || source.exists())
        };
        directories::ensure_dir(&attempt_dir, MODE_TRAVERSABLE)?;

        if let Some(parent) = &self.shm {
            let shm = parent.join(attempt_dir_name(launch.key));
            if should_bind(&shm, SHM) {
                ensure_root_owned(parent)?;
                directories::ensure_dir(&shm, MODE_SHARED)?;
                let bind = [shm.display().to_string(), SHM.to_owned()];
                manifest.exec_setup.binds.push(bind);
            }
        }
        let tmp = attempt_dir.join("tmp");
        if self.has_tmp && should_bind(&tmp, TMP) {
            directories::create_owned(&tmp, manifest.account())?;
            let bind = [tmp.display().to_string(), TMP.to_owned()];
            manifest.exec_setup.binds.push(bind);
        }

        // Created last, because its existence tells the attempt's other tasks that the mounts above are decided.
        directories::create_owned(&scratch, manifest.account())?;
        manifest
            .env
            .insert(SCRATCH_VARIABLE.to_owned(), scratch.display().to_string());
        Ok(())
    }

    /// The directories that hold attempts. The one in `/dev/shm` is skipped if a user has claimed its name.
    fn parents(&self) -> impl Iterator<Item = &PathBuf> {
        let is_root_owned = |dir: &&PathBuf| {
            dir.symlink_metadata()
                .is_ok_and(|d| d.is_dir() && d.uid() == 0)
        };
        std::iter::once(&self.dir).chain(self.shm.iter().filter(is_root_owned))
    }

    /// Renames an attempt's directories at once and deletes them in the background. Call this when its last task on the
    /// node has ended.
    pub(crate) fn remove(&self, key: TaskKey) {
        let dirs = self
            .parents()
            .map(|parent| parent.join(attempt_dir_name(key)));
        self.discard(dirs.collect());
    }

    /// At agent start-up, removes the directories of attempts without a `live` task.
    pub(crate) fn keep_only(&self, live: &[TaskKey]) {
        let live: Vec<_> = live.iter().copied().map(attempt_dir_name).collect();
        let mut dirs: Vec<_> = self
            .parents()
            .flat_map(|parent| directories::entries(parent))
            .collect();
        dirs.retain(|dir| {
            let name = dir.file_name().unwrap_or_default().to_string_lossy();
            is_trash_name(&name)
                || (is_attempt_dir_name(&name) && !live.contains(&name.into_owned()))
        });
        self.discard(dirs);
    }

    fn discard(&self, dirs: Vec<PathBuf>) {
        let move_to_trash = |dir: PathBuf| {
            if dir.extension().is_some_and(|suffix| suffix == TRASH_SUFFIX) {
                return Some(dir);
            }
            let trash =
                dir.with_added_extension(format!("{}.{TRASH_SUFFIX}", crate::clock::wall_ms()));
            std::fs::rename(&dir, &trash).ok().map(|()| trash)
        };
        let trash: Vec<_> = dirs.into_iter().filter_map(move_to_trash).collect();
        if trash.is_empty() {
            return;
        }
        crate::blocking::spawn(move || {
            for dir in trash {
                // Processes that are being killed may still make files.
                let removed = directories::remove(&dir).or_else(|_| {
                    std::thread::sleep(std::time::Duration::from_secs(1));
                    directories::remove(&dir)
                });
                if let Err(error) = removed {
                    tracing::warn!(%error, dir = %dir.display(), "cannot delete a job's scratch directory");
                }
            }
        });
    }
}
