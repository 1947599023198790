//! Making a task ready: port, account, directories, the checkpoint to resume from, and its [setup](super::setup).

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use berth_agent_core::env::{HOST_FILE, host_file};
use berth_agent_core::{PrepareFault, Prepared};
use berth_proto::run;
use berth_types::{Account, LaunchTask};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::acting::acting;
use crate::cache::NodeCache;
use crate::checkpoint::copies::Copies;
use crate::entry::Entry;
use crate::launch::accounts::Accounts;
use crate::launch::job_certificate;
use crate::layout::Layout;
use crate::task::directories;
use crate::task::manifest::{self, TaskManifest};
use crate::task::mounts::TaskMounts;

/// Variables that name a virtual environment of Python.
const ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// What preparing needs of the node.
#[derive(Debug)]
pub(crate) struct Preparer {
    pub(crate) layout: Layout,
    pub(crate) accounts: Accounts,
    pub(crate) copies: Arc<Copies>,
    pub(crate) cache: NodeCache,
    /// Files with secrets: in memory, where the agent is a service.
    pub(crate) secrets: TaskMounts,
    /// The node's GPUs are those of a driver.
    pub(crate) has_driver: bool,
    /// The program `berth`, if the node has it.
    pub(crate) berth: Option<std::path::PathBuf>,
}

pub(crate) fn of_directory(dir: &Path) -> impl Fn(std::io::Error) -> PrepareFault {
    |error| PrepareFault::NodeDirectory {
        path: dir.display().to_string(),
        error: error.to_string(),
    }
}

impl Preparer {
    /// True if preparation touches only the agent's own disk, so that it may be done on the event loop; a job's own
    /// directories may lie on a file system that hangs.
    pub(crate) fn is_quick(&self, launch: &LaunchTask) -> bool {
        !self.needs_manifest(launch)
            && launch.work_dir.is_empty()
            && !launch.env.contains_key(run::DIRECTORY)
            && ENVIRONMENTS
                .iter()
                .all(|name| !launch.env.contains_key(*name))
            && launch.checkpoint_dir.is_empty()
            && launch.resume_from.is_empty()
    }

    pub(crate) fn needs_manifest(&self, launch: &LaunchTask) -> bool {
        self.accounts.are_separate() || launch.setup.is_some()
    }

    pub(crate) fn task_mounts(&self) -> [&TaskMounts; 3] {
        [
            &self.secrets,
            &self.cache.items.task_mounts,
            &self.copies.task_mounts,
        ]
    }

    /// Makes a task ready. May block unless [`Self::is_quick`].
    ///
    /// # Errors
    /// Why it cannot start.
    pub(crate) fn prepare(&self, launch: &LaunchTask) -> Result<Prepared, PrepareFault> {
        let is_first = launch.rank() == 0 && !launch.group.independent;
        if is_first && launch.master_port != 0 {
            test_bind(&launch.master_addr, launch.master_port)?;
        }
        let setup = launch.setup.as_deref();
        let account = self
            .accounts
            .of(&launch.user, setup.and_then(|setup| setup.account.as_ref()))?;
        let (account, key) = (account.as_ref(), launch.key);
        let own = self.layout.task_dir(key);
        let mut manifest = self.make_own(launch, account).map_err(of_directory(&own))?;
        let mut remarks = Vec::new();
        let checkpoint_dir = self
            .layout
            .checkpoint_dir(&launch.checkpoint_dir, key.job, key.epoch);
        let work_dir = acting(account, || {
            if !launch.seats.is_empty() {
                std::fs::write(own.join(HOST_FILE), host_file(launch))
                    .map_err(of_directory(&own))?;
            }
            job_certificate::write(launch, &own).map_err(of_directory(&own))?;
            let work_dir = work_dir(launch, &mut remarks)?;
            let mode = if account.is_some() {
                0o777 & !manifest.entry.umask
            } else {
                0o777
            };
            make_checkpoint_dir(&checkpoint_dir, mode, launch.checkpoint_dir.is_empty())?;
            Ok(work_dir)
        });
        manifest.entry.work_dir = work_dir
            .map_err(PrepareFault::of_node)
            .flatten()?
            .unwrap_or_else(|| own.display().to_string());
        let (resume, damaged) = self.copies.choose(launch, account)?;
        let mut prepared = Prepared {
            checkpoint_dir: checkpoint_dir.display().to_string(),
            resume,
            damaged,
            work_dir: String::new(),
        };
        if let Some(setup) = setup {
            self.set_up(launch, setup, &prepared, &mut manifest)?;
            manifest
                .save(&self.layout, key)
                .map_err(of_directory(&own))?;
        }
        remarks
            .iter()
            .for_each(|remark| manifest::tell(&self.layout, key, remark));
        prepared.work_dir = manifest.entry.work_dir;
        Ok(prepared)
    }

    /// The task's directories on the agent's disk.
    fn make_own(
        &self,
        launch: &LaunchTask,
        account: Option<&Account>,
    ) -> std::io::Result<TaskManifest> {
        let own = self.layout.task_dir(launch.key);
        let mut entry = Entry::of(account);
        entry.umask = umask_of(launch).unwrap_or(entry.umask);
        entry.output =
            Some(["stdout.log", "stderr.log"].map(|name| own.join(name).display().to_string()));
        let manifest = TaskManifest {
            entry,
            ..TaskManifest::default()
        };
        if let Some(attempt) = own.parent().filter(|_| account.is_some()) {
            directories::make(attempt, directories::PASSABLE)?;
            manifest.save(&self.layout, launch.key)?;
            if launch.checkpoint_dir.is_empty() {
                directories::give(
                    &self.layout.checkpoints().join(launch.key.job.to_string()),
                    account,
                )?;
            }
        }
        directories::give(&own, account)?;
        Ok(manifest)
    }
}

/// The submitter's, unless it is the usual one.
pub(crate) fn umask_of(launch: &LaunchTask) -> Option<u32> {
    u32::from_str_radix(launch.env.get(run::UMASK)?, 8).ok()
}

/// True if this thread may do that with a file.
pub(crate) fn may(path: &str, access: Access) -> std::io::Result<()> {
    match accessat(CWD, path, access, AtFlags::EACCESS) {
        // Before Linux 5.8 only the real ids can be asked about.
        Err(Errno::NOSYS) => std::fs::metadata(path).map(drop),
        allowed => Ok(allowed?),
    }
}

/// The directory that the job names, or else the one that it was submitted in if the task can work there. If not, that is said where
/// it is read: a program that does not find its files would not tell why.
fn work_dir(
    launch: &LaunchTask,
    remarks: &mut Vec<String>,
) -> Result<Option<String>, PrepareFault> {
    let setup = launch.setup.as_deref();
    let image = setup.and_then(|setup| setup.image.as_ref());
    for name in ENVIRONMENTS {
        if let Some(dir) = launch
            .env
            .get(name)
            .filter(|dir| !dir.is_empty() && image.is_none())
            && !Path::new(dir).is_dir()
        {
            remarks.push(format!(
                "this node has no {dir} ({name}): programs are the node's own"
            ));
        }
    }
    let usable = |dir: &str, access| match std::fs::metadata(dir) {
        Ok(found) if !found.is_dir() => Err("is not a directory".to_owned()),
        _ => may(dir, access).map_err(|error| error.to_string()),
    };
    if !launch.work_dir.is_empty() {
        let path = launch.work_dir.clone();
        return match usable(&path, Access::EXEC_OK) {
            Ok(()) => Ok(Some(path)),
            Err(error) => Err(PrepareFault::WorkDir { path, error }),
        };
    }
    let called = launch
        .env
        .get(run::DIRECTORY)
        .filter(|_| setup.is_none_or(|setup| setup.upload.is_none()));
    if let Some(dir) = called
        && let Err(why) = usable(dir, Access::WRITE_OK | Access::EXEC_OK)
    {
        let (what, hint) = match usable(dir, Access::EXEC_OK) {
            Ok(()) => ("write to", "; `work_dir` starts it there all the same"),
            Err(_) => ("use", ""),
        };
        remarks.push(format!(
            "this node cannot {what} {dir} ({why}): the program starts in a directory of its own, whose files are deleted after some days{hint}"
        ));
        return Ok(None);
    }
    Ok(called.cloned())
}

fn make_checkpoint_dir(dir: &Path, mode: u32, own: bool) -> Result<(), PrepareFault> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(dir)
        .map_err(|error| {
            let nodes = own
                || matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::NOSPC | Errno::IO | Errno::DQUOT | Errno::STALE)
                );
            let (path, error) = (dir.display().to_string(), error.to_string());
            if nodes {
                PrepareFault::NodeDirectory { path, error }
            } else {
                PrepareFault::CheckpointDir { path, error }
            }
        })
}

/// The scheduler leases ports; something that it does not know of may still hold one.
fn test_bind(address: &str, port: u16) -> Result<(), PrepareFault> {
    let ip = address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    match TcpListener::bind((ip, port)) {
        Err(e) if e.kind() == ErrorKind::AddrInUse => Err(PrepareFault::PortInUse { port }),
        // Any other trouble is for the task to meet and to tell.
        _ => Ok(()),
    }
}
