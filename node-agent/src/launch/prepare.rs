//! Prepares a task: its port, account, directories, resume checkpoint, [setup](super::setup), and the files that its
//! [plan](super::plan) needs. All I/O here is blocking, and a user's directories may be on a hung file system.

use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::env::{HOST_FILE, host_file};
use berth_agent_core::{PrepareError, PreparedTask};
use berth_agent_protocol::LaunchTask;
use berth_types::{JobId, TaskKey, UnixAccount};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::attach::legacy_input;
use crate::cache::NodeCache;
use crate::checkpoint::copies::CheckpointCopier;
use crate::exec_setup::ExecSetup;
use crate::impersonate::as_account;
use crate::keeper::protocol::SpawnRequest;
use crate::launch::accounts::AccountResolver;
use crate::launch::bash::{self, BashLocation};
use crate::launch::job_certificate;
use crate::launch::plan::{Env, LaunchContext, LaunchPlan, PreparedResources, StdinSource};
use crate::launch::program::{self, NotRunnable};
use crate::launch::{devices, legacy, slurm};
use crate::layout::{DataLayout, INPUT_SOCKET};
use crate::task::directories;
use crate::task::manifest::{self, TaskManifest};
use crate::task::mounts::TaskMounts;
use crate::task::scratch::ScratchDirs;
use berth_agent_core::is_standby;

/// Variables that name a virtual environment of Python.
const VIRTUALENV_VARS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// The request for the keeper, or a shell-style error if the program cannot be run.
pub(crate) type SpawnResult = Result<Box<SpawnRequest>, NotRunnable>;

/// The node's resources for preparing tasks.
#[derive(Debug)]
pub(crate) struct TaskPreparer {
    pub(crate) layout: DataLayout,
    pub(crate) accounts: AccountResolver,
    pub(crate) copies: Arc<CheckpointCopier>,
    pub(crate) cache: NodeCache,
    /// Per-task secret files, kept in memory if the agent runs as a service.
    pub(crate) secrets: TaskMounts,
    /// Whether the node's GPUs are real rather than simulated.
    pub(crate) has_driver: bool,
    /// Path of the `berth` binary, if it is installed.
    pub(crate) cli_path: Option<PathBuf>,
    /// Where the images of steps are kept for their tasks.
    pub(crate) step_images: TaskMounts,
    /// Per-job scratch directories; `None` unless tasks run under their users' accounts.
    pub(crate) scratch: Option<ScratchDirs>,
    pub(crate) image_fetches: super::step_image::ImageFetches,
}

pub(crate) fn directory_error(dir: &Path) -> impl Fn(std::io::Error) -> PrepareError {
    |error| PrepareError::NodeDirectory {
        path: dir.display().to_string(),
        error: error.to_string(),
    }
}

impl TaskPreparer {
    pub(crate) fn task_mounts(&self) -> [&TaskMounts; 4] {
        [
            &self.step_images,
            &self.secrets,
            &self.cache.store.task_mounts,
            &self.copies.task_mounts,
        ]
    }

    /// The file with a container's initial environment, which none of its processes retains. Stored with the secrets,
    /// since it may contain some.
    pub(crate) fn image_env_file(&self, key: TaskKey) -> PathBuf {
        self.secrets.path(key).join("environment")
    }

    /// Prepares a task and builds its spawn request.
    pub(crate) fn prepare(
        &self,
        launch: &LaunchTask,
        node: &LaunchContext,
    ) -> Result<(PreparedTask, SpawnResult), PrepareError> {
        let mut resources = self.prepare_resources(launch, node.standby == Some(Ok(())))?;
        if let Some(gpu_files) = &node.gpu_files {
            resources.device_files =
                devices::existing_device_files(gpu_files, node.render_nodes.is_some());
        }
        if let Some(Err(reason)) = &node.standby {
            manifest::log_notice(
                &self.layout,
                launch.key,
                &format!("this is a cold start: {reason}"),
            );
        }
        let prepared = resources.prepared.clone();
        let mut plan = LaunchPlan::new(launch, node, resources)?;
        let node_error =
            |error| PrepareError::node_error(format!("the node cannot start it: {error}"));
        self.persist_plan(launch, &mut plan).map_err(node_error)?;
        let name = plan.command.first().map_or("", String::as_str);
        let path = plan.env.get("PATH").map_or("", String::as_str);
        let find = || program::find(name, path, prepared.work_dir.as_ref());
        let start = match as_account(plan.manifest.account(), find).map_err(node_error)? {
            Ok(file) => Ok(Box::new(plan.into_request(node, &file))),
            Err(error) => Err(plan.explain_error(error)),
        };
        Ok((prepared, start))
    }

    /// Saves the parts of a plan that steps, logs and checkpoints need, so that they survive an agent restart.
    fn persist_plan(&self, launch: &LaunchTask, plan: &mut LaunchPlan) -> std::io::Result<()> {
        let manifest = &mut plan.manifest;
        if manifest.input.is_some() {
            // A cluster restored from a backup reuses job IDs, and a stale socket would signal the end of input.
            let _ = std::fs::remove_file(self.layout.task_dir(launch.key).join(INPUT_SOCKET));
        }
        if let Some(input) = &mut manifest.input
            && legacy::uses_input_port(launch)
        {
            input.secret = Some(legacy_input::new_secret(launch.key)?);
        }
        if let StdinSource::Terminal(_) = plan.stdin {
            directories::create_owned(&self.layout.steps_dir(manifest.uid()), manifest.account())?;
        }
        if let Some(env) = &plan.image_env {
            save_env(&self.image_env_file(launch.key), env)?;
        }
        if plan.needs_manifest {
            manifest.save(&self.layout, launch.key)
        } else {
            Ok(())
        }
    }

    fn prepare_resources(
        &self,
        launch: &LaunchTask,
        has_standby: bool,
    ) -> Result<PreparedResources, PrepareError> {
        let is_first = launch.rank() == 0 && !launch.group.independent;
        if is_first && launch.master_port != 0 {
            check_port_free(&launch.master_addr, launch.master_port)?;
        }
        let setup = launch.setup.as_deref();
        let account = self
            .accounts
            .resolve(&launch.user, setup.and_then(|setup| setup.account.as_ref()))?;
        let account = account.as_ref();
        let key = launch.key;
        let task_dir = self.layout.task_dir(key);
        let mut manifest = self
            .create_task_dirs(launch, account)
            .map_err(directory_error(&task_dir))?;
        if let Some(scratch) = self.scratch.as_ref()
            && !is_standby(key)
        {
            let failed =
                |e| PrepareError::node_error(format!("cannot make its scratch directory: {e}"));
            scratch
                .create(launch, has_standby, &mut manifest)
                .map_err(failed)?;
        }
        let mut warnings = Vec::new();
        let checkpoint_dir = self
            .layout
            .checkpoint_dir(&launch.checkpoint_dir, key.job, key.epoch);
        let work_dir = as_account(account, || {
            self.write_task_files(launch, &task_dir)
                .map_err(directory_error(&task_dir))?;
            let work_dir = choose_work_dir(launch, &mut warnings)?;
            let mode = if account.is_some() {
                0o777 & !manifest.entry.umask
            } else {
                0o777
            };
            make_checkpoint_dir(
                &checkpoint_dir,
                key.job,
                mode,
                launch.checkpoint_dir.is_empty(),
            )?;
            Ok(work_dir)
        });
        manifest.entry.work_dir = work_dir
            .map_err(PrepareError::node_error)
            .flatten()?
            .unwrap_or_else(|| task_dir.display().to_string());
        let (resume, damaged) = self.copies.choose_resume_checkpoint(launch, account)?;
        let mut prepared = PreparedTask {
            checkpoint_dir: checkpoint_dir.display().to_string(),
            resume,
            damaged,
            work_dir: String::new(),
        };
        if let Some(setup) = setup {
            self.set_up_environment(launch, setup, &prepared, (&mut manifest, &mut warnings))?;
            manifest
                .save(&self.layout, key)
                .map_err(directory_error(&task_dir))?;
        }
        warnings
            .iter()
            .for_each(|warning| manifest::log_notice(&self.layout, key, warning));
        prepared.work_dir.clone_from(&manifest.entry.work_dir);
        Ok(collect_resources(launch, prepared, manifest))
    }

    /// Writes the host file, job certificate and batch script, if the task has them.
    fn write_task_files(&self, launch: &LaunchTask, task_dir: &Path) -> std::io::Result<()> {
        if !launch.rank_blocks.is_empty() {
            std::fs::write(task_dir.join(HOST_FILE), host_file(launch))?;
        }
        job_certificate::write(launch, task_dir)?;
        slurm::write_script(launch, &self.layout)
    }

    /// Creates the task's directories under the data directory, and returns its initial manifest.
    fn create_task_dirs(
        &self,
        launch: &LaunchTask,
        account: Option<&UnixAccount>,
    ) -> std::io::Result<TaskManifest> {
        let task_dir = self.layout.task_dir(launch.key);
        let mut entry = ExecSetup::for_account(account);
        entry.umask = legacy::origin(launch).umask.unwrap_or(entry.umask);
        entry.output = Some(
            ["stdout.log", "stderr.log"].map(|name| task_dir.join(name).display().to_string()),
        );
        let manifest = TaskManifest {
            entry,
            ..TaskManifest::default()
        };
        if let Some(attempt) = task_dir.parent()
            && account.is_some()
        {
            directories::ensure_dir(attempt, directories::MODE_TRAVERSABLE)?;
            manifest.save(&self.layout, launch.key)?;
            if launch.checkpoint_dir.is_empty() {
                directories::create_owned(
                    &self
                        .layout
                        .checkpoints_dir()
                        .join(launch.key.job.to_string()),
                    account,
                )?;
            }
        } else {
            // Create top-down: most jobs are new here, and a recursive `mkdir` would fail twice first. `give` reports errors.
            for parent in [2, 1]
                .into_iter()
                .filter_map(|up| task_dir.ancestors().nth(up))
            {
                let _ = std::fs::create_dir(parent);
            }
        }
        directories::create_owned(&task_dir, account)?;
        Ok(manifest)
    }
}

fn collect_resources(
    launch: &LaunchTask,
    prepared: PreparedTask,
    manifest: TaskManifest,
) -> PreparedResources {
    let agent_ids = || {
        (
            rustix::process::geteuid().as_raw(),
            rustix::process::getegid().as_raw(),
        )
    };
    let etc_hosts = launch
        .batch
        .as_ref()
        .and_then(|_| std::fs::read_to_string("/etc/hosts").ok());
    PreparedResources {
        prepared,
        bash: find_bash(launch, &manifest),
        ids: manifest
            .account()
            .map_or_else(agent_ids, |account| (account.uid, account.gid)),
        manifest,
        device_files: Vec::new(),
        now_s: berth_tls::now_ms() / 1_000,
        etc_hosts: etc_hosts.unwrap_or_default(),
    }
}

/// Finds the node's bash, ignoring the job's `PATH`.
fn find_bash(launch: &LaunchTask, manifest: &TaskManifest) -> BashLocation {
    if manifest.container.is_some() {
        return BashLocation::InImage;
    }
    let find = |_| {
        let agent_path = std::env::var("PATH").unwrap_or_default();
        let mut paths = [program::DEFAULT_PATH, &agent_path].into_iter();
        paths.find_map(|path| program::find("bash", path, Path::new("/")).ok())
    };
    let path = bash::script_needing_bash(&launch.command).and_then(find);
    path.map_or(BashLocation::Unavailable, BashLocation::At)
}

fn save_env(path: &Path, env: &Env) -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    options.create(true).write(true).truncate(true).mode(0o600);
    let pairs = serde_json::to_vec(&Vec::from_iter(env))?;
    options.open(path)?.write_all(&pairs)
}

/// Checks whether this thread's effective IDs allow `access` to a path.
pub(crate) fn check_access(path: &str, access: Access) -> std::io::Result<()> {
    match accessat(CWD, path, access, AtFlags::EACCESS) {
        // Linux before 5.8 can check only the real IDs.
        Err(Errno::NOSYS) => std::fs::metadata(path).map(drop),
        allowed => Ok(allowed?),
    }
}

/// Picks the job's `choose_work_dir`, or else the submit directory if it is usable. If it is not, adds a warning for the
/// task's log, since a program that misses its files would not say why.
fn choose_work_dir(
    launch: &LaunchTask,
    warnings: &mut Vec<String>,
) -> Result<Option<String>, PrepareError> {
    let setup = launch.setup.as_deref();
    let image = setup.and_then(|setup| setup.image.as_ref());
    for name in VIRTUALENV_VARS {
        if let Some(dir) = launch
            .env
            .get(name)
            .filter(|dir| !dir.is_empty() && image.is_none())
            && !Path::new(dir).is_dir()
        {
            warnings.push(format!(
                "this node has no {dir} ({name}): programs are the node's own"
            ));
        }
    }
    let usable = |dir: &str, access| match std::fs::metadata(dir) {
        Ok(metadata) if !metadata.is_dir() => Err("is not a directory".to_owned()),
        _ => check_access(dir, access).map_err(|error| error.to_string()),
    };
    if !launch.work_dir.is_empty() {
        let path = launch.work_dir.clone();
        return match usable(&path, Access::EXEC_OK) {
            Ok(()) => Ok(Some(path)),
            Err(error) => Err(PrepareError::WorkDir { path, error }),
        };
    }
    let submit_dir = Some(legacy::origin(launch).directory)
        .filter(|dir| !dir.is_empty() && setup.is_none_or(|setup| setup.upload.is_none()));
    if let Some(dir) = &submit_dir
        && let Err(reason) = usable(dir, Access::WRITE_OK | Access::EXEC_OK)
    {
        let (action, hint) = match usable(dir, Access::EXEC_OK) {
            Ok(()) => ("write to", "; `work_dir` starts it there all the same"),
            Err(_) => ("use", ""),
        };
        warnings.push(format!(
            "this node cannot {action} {dir} ({reason}): the program starts in a directory of its own, whose files are deleted after some days{hint}"
        ));
        return Ok(None);
    }
    Ok(submit_dir)
}

fn make_checkpoint_dir(
    dir: &Path,
    job: JobId,
    mode: u32,
    in_data_dir: bool,
) -> Result<(), PrepareError> {
    let make = |dir: &Path, mode| {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(dir)
    };
    // The job's own directory, and all below it, is private. Those above are the user's, and follow the umask.
    let job_dir = dir
        .ancestors()
        .skip(1)
        .find(|dir| in_data_dir || dir.ends_with(format!("job-{job}")));
    // Fast path, which usually suffices for a job's first task. The code below handles other cases, and reports errors.
    let make_one = |dir: &Path| {
        std::fs::DirBuilder::new()
            .mode(directories::MODE_PRIVATE)
            .create(dir)
            .is_ok()
    };
    if job_dir.is_some_and(make_one) && make_one(dir) {
        return Ok(());
    }
    job_dir
        .and_then(Path::parent)
        .map_or(Ok(()), |parent| {
            let is_new = |dir: &&Path| !dir.exists();
            let new: Vec<_> = parent.ancestors().take_while(is_new).collect();
            make(parent, mode)?;
            // The agent's umask may have removed the group's write permission.
            for dir in new
                .into_iter()
                .filter(|_| mode & 0o022 != 0 && mode != 0o777)
            {
                let mode = dir.metadata()?.permissions().mode() | mode;
                // Another task may have made it.
                let _ = std::fs::set_permissions(dir, PermissionsExt::from_mode(mode));
            }
            Ok(())
        })
        .and_then(|()| make(dir, directories::MODE_PRIVATE))
        .map_err(|error| {
            let is_node_fault = in_data_dir
                || matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::NOSPC | Errno::IO | Errno::DQUOT | Errno::STALE)
                );
            let path = dir.display().to_string();
            let error = error.to_string();
            if is_node_fault {
                PrepareError::NodeDirectory { path, error }
            } else {
                PrepareError::CheckpointDir { path, error }
            }
        })
}

/// The scheduler allocates ports, but a process unknown to it may still hold one.
fn check_port_free(address: &str, port: u16) -> Result<(), PrepareError> {
    let ip = address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    match TcpListener::bind((ip, port)) {
        Err(e) if e.kind() == ErrorKind::AddrInUse => Err(PrepareError::PortInUse { port }),
        // Leave other errors for the task to encounter and report.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn team_directory_follows_umask_and_job_directory_is_private() {
        let dir = tempfile::tempdir().unwrap();
        make_checkpoint_dir(&dir.path().join("team/job-7/1"), JobId(7), 0o775, false).unwrap();
        let mode = |name| {
            dir.path()
                .join(name)
                .metadata()
                .unwrap()
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!(["team", "team/job-7"].map(mode), [0o775, 0o700]);
    }
}
