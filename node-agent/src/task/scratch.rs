//! What an attempt has to itself on a node while it runs: a scratch directory, `/dev/shm`, and `/tmp` if the operator wants.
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

use super::directories::{self, PASSABLE, PRIVATE};
use super::manifest::TaskManifest;
use crate::config::Config;
use crate::exec_setup::Entry;

/// The variable that names the scratch directory.
const VARIABLE: &str = "BERTH_SCRATCH";
const SHM: &str = "/dev/shm";
const TMP: &str = "/tmp";
/// The mode of `/tmp`. Processes in rootless containers have other ids than the job's account.
const SHARED: u32 = 0o1777;
/// Ends the name of a directory that is being deleted.
const GONE: &str = "gone";

/// The directories of all attempts.
#[derive(Clone, Debug)]
pub(crate) struct Scratch {
    dir: PathBuf,
    /// If jobs have a private `/dev/shm`.
    shm: Option<PathBuf>,
    has_tmp: bool,
}

fn name(key: TaskKey) -> String {
    format!("{}.{}", key.job, key.epoch)
}

fn is_attempt(name: &str) -> bool {
    let numbers = name.split_once('.');
    numbers.is_some_and(|(job, epoch)| job.parse::<u64>().is_ok() && epoch.parse::<u32>().is_ok())
}

/// Anybody can make a name in `/dev/shm` first.
fn make_for_root(dir: &Path) -> io::Result<()> {
    let _ = std::fs::DirBuilder::new().mode(PRIVATE).create(dir);
    match dir.symlink_metadata()? {
        found if found.is_dir() && found.uid() == 0 => Ok(()),
        _ => Err(io::Error::other(format!("{} is not root's", dir.display()))),
    }
}

impl Scratch {
    /// For an agent that is root.
    pub(crate) fn open(config: &Config) -> io::Result<Self> {
        let keys = &config.isolation;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(PASSABLE)
            .create(&keys.scratch)?;
        let mut trial = Command::new("/bin/true");
        let entry = Entry {
            binds: vec![[SHM.to_owned(), SHM.to_owned()]],
            ..Entry::default()
        };
        let can_mount = entry.apply(&mut trial).and_then(|()| trial.status());
        let can_mount = can_mount
            .inspect_err(
                |error| tracing::warn!(%error, "no mount namespaces: jobs share /dev/shm and /tmp"),
            )
            .is_ok();
        // Several agents may share a machine.
        let own = crc32fast::hash(config.data_dir.as_os_str().as_encoded_bytes());
        let has_shm = can_mount && keys.private_shm && !config.data_dir.starts_with(SHM);
        Ok(Self {
            dir: keys.scratch.clone(),
            shm: has_shm.then(|| Path::new(SHM).join(format!("berth-{own:08x}"))),
            has_tmp: can_mount && keys.private_tmp,
        })
    }

    /// The size of its file system, in whole GiB so that equal machines make equal offers.
    pub(crate) fn bytes(&self) -> u64 {
        let found = rustix::fs::statvfs(&self.dir);
        found.map_or(0, |found| (found.f_blocks * found.f_frsize) >> 30 << 30)
    }

    /// Makes what a task needs, and notes it in its manifest. A standby's copies cannot enter a mount namespace, so an attempt that
    /// begins with one keeps the node's `/dev/shm` and `/tmp`.
    pub(crate) fn make(
        &self,
        launch: &LaunchTask,
        has_standby: bool,
        manifest: &mut TaskManifest,
    ) -> io::Result<()> {
        let own = self.dir.join(name(launch.key));
        let is_first = !own.join("scratch").exists();
        let shm = (self.shm.as_ref()).map(|dir| (dir.join(name(launch.key)), SHM));
        let tmp = self.has_tmp.then(|| (own.join("tmp"), TMP));
        directories::make(&own, PASSABLE)?;
        for (source, target) in shm.into_iter().chain(tmp) {
            // Masters and other jobs must find what is there.
            let mut paths = [&launch.work_dir, &launch.checkpoint_dir].into_iter();
            let is_needed = paths.any(|path| Path::new(path).starts_with(target));
            if is_needed || !source.exists() && (has_standby || !is_first) {
                continue;
            }
            match target {
                SHM => {
                    self.shm.as_deref().map_or(Ok(()), make_for_root)?;
                    directories::make(&source, SHARED)?;
                }
                _ => directories::give(&source, manifest.account())?,
            }
            let bind = [source.display().to_string(), target.to_owned()];
            manifest.entry.binds.push(bind);
        }
        // Last, so that the other tasks find what was decided above.
        let scratch = own.join("scratch");
        directories::give(&scratch, manifest.account())?;
        (manifest.env).insert(VARIABLE.to_owned(), scratch.display().to_string());
        Ok(())
    }

    fn parents(&self) -> impl Iterator<Item = &PathBuf> {
        let is_own = |dir: &&PathBuf| {
            dir.symlink_metadata()
                .is_ok_and(|d| d.is_dir() && d.uid() == 0)
        };
        std::iter::once(&self.dir).chain(self.shm.iter().filter(is_own))
    }

    /// The attempt's last task on this node is over. Its directories are out of the way at once, and deleted in the background.
    pub(crate) fn end(&self, key: TaskKey) {
        let dirs = self.parents().map(|parent| parent.join(name(key)));
        self.discard(dirs.collect());
    }

    /// The agent has started: only these tasks still run.
    pub(crate) fn keep_only(&self, live: &[TaskKey]) {
        let live = Vec::from_iter(live.iter().copied().map(name));
        let mut dirs = Vec::from_iter(
            self.parents()
                .flat_map(|parent| directories::entries(parent)),
        );
        dirs.retain(|dir| {
            let own = dir.file_name().unwrap_or_default().to_string_lossy();
            let is_gone = own
                .strip_suffix(GONE)
                .and_then(|rest| rest.rsplitn(3, '.').nth(2));
            is_gone.is_some_and(is_attempt) || is_attempt(&own) && !live.contains(&own.into_owned())
        });
        self.discard(dirs);
    }

    fn discard(&self, dirs: Vec<PathBuf>) {
        let moved = |dir: PathBuf| {
            if dir.extension().is_some_and(|end| end == GONE) {
                return Some(dir);
            }
            let gone = dir.with_added_extension(format!("{}.{GONE}", crate::clock::wall_ms()));
            std::fs::rename(&dir, &gone).ok().map(|()| gone)
        };
        let gone = Vec::from_iter(dirs.into_iter().filter_map(moved));
        if gone.is_empty() {
            return;
        }
        crate::blocking::spawn(move || {
            for dir in gone {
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
