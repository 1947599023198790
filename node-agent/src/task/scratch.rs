//! An attempt's private temporary directories on a node: scratch space, `/dev/shm` and, if configured, `/tmp`.
//!
//! ```text
//! SCRATCH/JOB.EPOCH/{scratch,tmp}
//! /dev/shm/berth-NODE/JOB.EPOCH
//! ```
//! The tasks of an attempt share them: NCCL uses shared memory and peer-to-peer copies only between ranks with the same `/dev/shm`.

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

/// Manages the temporary directories of all attempts on this node.
#[derive(Clone, Debug)]
pub(crate) struct ScratchDirs {
    dir: PathBuf,
    /// Parent of the private `/dev/shm` directories. `None` if jobs share the node's.
    shm: Option<PathBuf>,
    has_tmp: bool,
}

fn attempt_dir_name(key: TaskKey) -> String {
    format!("{}.{}", key.job, key.epoch)
}

fn is_attempt_dir_name(name: &str) -> bool {
    let numbers = name.split_once('.');
    numbers.is_some_and(|(job, epoch)| job.parse::<u64>().is_ok() && epoch.parse::<u32>().is_ok())
}

/// Creates `dir` and verifies that root owns it, since any user could have claimed the name in `/dev/shm` first.
fn ensure_root_owned(dir: &Path) -> io::Result<()> {
    let _ = std::fs::DirBuilder::new().mode(MODE_PRIVATE).create(dir);
    match dir.symlink_metadata()? {
        metadata if metadata.is_dir() && metadata.uid() == 0 => Ok(()),
        _ => Err(io::Error::other(format!("{} is not root's", dir.display()))),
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
        let mut probe = Command::new("/bin/true");
        let entry = ExecSetup {
            binds: vec![[SHM.to_owned(), SHM.to_owned()]],
            ..ExecSetup::default()
        };
        let can_mount = entry.apply(&mut probe).and_then(|()| probe.status());
        let can_mount = can_mount
            .inspect_err(
                |error| tracing::warn!(%error, "no mount namespaces: jobs share /dev/shm and /tmp"),
            )
            .is_ok();
        // Several agents may share a machine.
        let agent_hash = crc32fast::hash(config.data_dir.as_os_str().as_encoded_bytes());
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
        stats.map_or(0, |stats| (stats.f_blocks * stats.f_frsize) >> 30 << 30)
    }

    /// Creates a task's directories and records them in its manifest. Processes forked from a standby cannot enter a
    /// mount namespace, so an attempt that begins with a standby keeps the node's `/dev/shm` and `/tmp`.
    pub(crate) fn create(
        &self,
        launch: &LaunchTask,
        has_standby: bool,
        manifest: &mut TaskManifest,
    ) -> io::Result<()> {
        let attempt_dir = self.dir.join(attempt_dir_name(launch.key));
        let is_first = !attempt_dir.join("scratch").exists();
        let shm = self
            .shm
            .as_ref()
            .map(|dir| (dir.join(attempt_dir_name(launch.key)), SHM));
        let tmp = self.has_tmp.then(|| (attempt_dir.join("tmp"), TMP));
        directories::ensure_dir(&attempt_dir, MODE_TRAVERSABLE)?;
        for (source, target) in shm.into_iter().chain(tmp) {
            // Do not hide a working or checkpoint directory: masters and other jobs must see its contents.
            let mut paths = [&launch.work_dir, &launch.checkpoint_dir].into_iter();
            let is_needed = paths.any(|path| Path::new(path).starts_with(target));
            if is_needed || !source.exists() && (has_standby || !is_first) {
                continue;
            }
            match target {
                SHM => {
                    self.shm.as_deref().map_or(Ok(()), ensure_root_owned)?;
                    directories::ensure_dir(&source, MODE_SHARED)?;
                }
                _ => directories::create_owned(&source, manifest.account())?,
            }
            let bind = [source.display().to_string(), target.to_owned()];
            manifest.entry.binds.push(bind);
        }
        // Created last, because its existence tells the attempt's other tasks that the mounts above are decided.
        let scratch = attempt_dir.join("scratch");
        directories::create_owned(&scratch, manifest.account())?;
        manifest
            .env
            .insert(SCRATCH_VARIABLE.to_owned(), scratch.display().to_string());
        Ok(())
    }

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
            let trashed_name = name
                .strip_suffix(TRASH_SUFFIX)
                .and_then(|rest| rest.rsplitn(3, '.').nth(2));
            trashed_name.is_some_and(is_attempt_dir_name)
                || is_attempt_dir_name(&name) && !live.contains(&name.into_owned())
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
                let removed = std::fs::remove_dir_all(&dir).or_else(|_| {
                    std::thread::sleep(std::time::Duration::from_secs(1));
                    std::fs::remove_dir_all(&dir)
                });
                if let Err(error) = removed {
                    tracing::warn!(%error, dir = %dir.display(), "cannot delete a job's scratch directory");
                }
            }
        });
    }
}
