//! Making a task ready: port, account, directories, the checkpoint to resume from, its [setup](super::setup), and the files that its
//! [plan](super::plan) asks for. Everything here blocks: a user's directories may lie on a file system that hangs.

use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::env::{HOST_FILE, host_file};
use berth_agent_core::{PrepareFault, Prepared};
use berth_agent_protocol::LaunchTask;
use berth_types::{Account, JobId, TaskKey};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::attach::legacy_input;
use crate::cache::NodeCache;
use crate::checkpoint::copies::Copies;
use crate::exec_setup::Entry;
use crate::impersonate::acting;
use crate::keeper::protocol::SpawnRequest;
use crate::launch::accounts::Accounts;
use crate::launch::bash::{self, Bash};
use crate::launch::job_certificate;
use crate::launch::plan::{Env, Found, NodeFacts, Plan, Stdin};
use crate::launch::program::{self, NotRunnable};
use crate::launch::{devices, legacy, slurm};
use crate::layout::{INPUT_SOCKET, Layout};
use crate::task::directories;
use crate::task::manifest::{self, TaskManifest};
use crate::task::mounts::TaskMounts;
use crate::task::scratch::Scratch;
use berth_agent_core::is_standby;

/// Variables that name a virtual environment of Python.
const ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// What to ask the keeper for, or why the task ends as a shell's command would that cannot be run.
pub(crate) type Start = Result<Box<SpawnRequest>, NotRunnable>;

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
    pub(crate) berth: Option<PathBuf>,
    /// Where the images of steps are kept for their tasks.
    pub(crate) step_images: TaskMounts,
    /// If tasks run under their own accounts.
    pub(crate) scratch: Option<Scratch>,
    pub(crate) fetching: super::step_image::Fetching,
}

pub(crate) fn of_directory(dir: &Path) -> impl Fn(std::io::Error) -> PrepareFault {
    |error| PrepareFault::NodeDirectory {
        path: dir.display().to_string(),
        error: error.to_string(),
    }
}

impl Preparer {
    pub(crate) fn task_mounts(&self) -> [&TaskMounts; 4] {
        [
            &self.step_images,
            &self.secrets,
            &self.cache.items.task_mounts,
            &self.copies.task_mounts,
        ]
    }

    /// No process of a container has the environment from which it was made. It may have secrets, so it lies with them.
    pub(crate) fn image_env_file(&self, key: TaskKey) -> PathBuf {
        self.secrets.of(key).join("environment")
    }

    /// Makes a task ready.
    ///
    /// # Errors
    /// Why it cannot start.
    pub(crate) fn prepare(
        &self,
        launch: &LaunchTask,
        node: &NodeFacts,
    ) -> Result<(Prepared, Start), PrepareFault> {
        let mut found = self.make_files(launch, node.standby == Some(Ok(())))?;
        if let Some(known) = &node.gpu_files {
            found.device_files = devices::present(known, node.render_nodes.is_some());
        }
        if let Some(Err(why)) = &node.standby {
            manifest::tell(
                &self.layout,
                launch.key,
                &format!("this is a cold start: {why}"),
            );
        }
        let prepared = found.prepared.clone();
        let mut plan = Plan::new(launch, node, found)?;
        let of_node = |error| PrepareFault::of_node(format!("the node cannot start it: {error}"));
        self.write_down(launch, &mut plan).map_err(of_node)?;
        let wanted = plan.command.first().map_or("", String::as_str);
        let path = plan.env.get("PATH").map_or("", String::as_str);
        let find = || program::find(wanted, path, prepared.work_dir.as_ref());
        let start = match acting(plan.manifest.account(), find).map_err(of_node)? {
            Ok(file) => Ok(Box::new(plan.request(node, &file))),
            Err(problem) => Err(plan.explain(problem)),
        };
        Ok((prepared, start))
    }

    /// What steps, logs and checkpoints need of a plan, also after a restart of the agent.
    fn write_down(&self, launch: &LaunchTask, plan: &mut Plan) -> std::io::Result<()> {
        let manifest = &mut plan.manifest;
        if manifest.input.is_some() {
            // A cluster that was restored from a backup gives ids of jobs again, and a dead socket means that the input is over.
            let _ = std::fs::remove_file(self.layout.task_dir(launch.key).join(INPUT_SOCKET));
        }
        if let Some(input) = &mut manifest.input
            && legacy::asks_for_input_port(launch)
        {
            input.secret = Some(legacy_input::new_secret(launch.key)?);
        }
        if let Stdin::Terminal(_) = plan.stdin {
            directories::give(&self.layout.steps(manifest.uid()), manifest.account())?;
        }
        if let Some(env) = &plan.image_env {
            save_env(&self.image_env_file(launch.key), env)?;
        }
        match plan.needs_manifest {
            true => manifest.save(&self.layout, launch.key),
            false => Ok(()),
        }
    }

    fn make_files(&self, launch: &LaunchTask, has_standby: bool) -> Result<Found, PrepareFault> {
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
        if let Some(scratch) = self.scratch.as_ref().filter(|_| !is_standby(key)) {
            let failed =
                |e| PrepareFault::of_node(format!("cannot make its scratch directory: {e}"));
            scratch
                .make(launch, has_standby, &mut manifest)
                .map_err(failed)?;
        }
        let mut remarks = Vec::new();
        let checkpoint_dir = self
            .layout
            .checkpoint_dir(&launch.checkpoint_dir, key.job, key.epoch);
        let work_dir = acting(account, || {
            if !launch.seats.is_empty() {
                std::fs::write(own.join(HOST_FILE), host_file(launch))
                    .map_err(of_directory(&own))?;
            }
            job_certificate::write(launch, &own)
                .and_then(|()| slurm::write_script(launch, &self.layout))
                .map_err(of_directory(&own))?;
            let work_dir = work_dir(launch, &mut remarks)?;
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
            self.set_up(launch, setup, &prepared, (&mut manifest, &mut remarks))?;
            manifest
                .save(&self.layout, key)
                .map_err(of_directory(&own))?;
        }
        remarks
            .iter()
            .for_each(|remark| manifest::tell(&self.layout, key, remark));
        prepared.work_dir.clone_from(&manifest.entry.work_dir);
        Ok(found(launch, prepared, manifest))
    }

    /// The task's directories on the agent's disk.
    fn make_own(
        &self,
        launch: &LaunchTask,
        account: Option<&Account>,
    ) -> std::io::Result<TaskManifest> {
        let own = self.layout.task_dir(launch.key);
        let mut entry = Entry::of(account);
        entry.umask = legacy::origin(launch).umask.unwrap_or(entry.umask);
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
        } else {
            // From the top: most jobs are new here, and a recursive `mkdir` would fail twice first. `give` reports errors.
            for above in [2, 1].into_iter().filter_map(|up| own.ancestors().nth(up)) {
                let _ = std::fs::create_dir(above);
            }
        }
        directories::give(&own, account)?;
        Ok(manifest)
    }
}

fn found(launch: &LaunchTask, prepared: Prepared, manifest: TaskManifest) -> Found {
    let own = || {
        (
            rustix::process::geteuid().as_raw(),
            rustix::process::getegid().as_raw(),
        )
    };
    let etc_hosts = launch
        .batch
        .as_ref()
        .and_then(|_| std::fs::read_to_string("/etc/hosts").ok());
    Found {
        prepared,
        bash: find_bash(launch, &manifest),
        ids: manifest
            .account()
            .map_or_else(own, |account| (account.uid, account.gid)),
        manifest,
        device_files: Vec::new(),
        now_s: berth_tls::now_ms() / 1_000,
        etc_hosts: etc_hosts.unwrap_or_default(),
    }
}

/// The node's own, whatever `PATH` the job has.
fn find_bash(launch: &LaunchTask, manifest: &TaskManifest) -> Bash {
    if manifest.container.is_some() {
        return Bash::OfImage;
    }
    let find = |_| {
        let own = std::env::var("PATH").unwrap_or_default();
        let mut paths = [program::DEFAULT_PATH, &own].into_iter();
        paths.find_map(|path| program::find("bash", path, Path::new("/")).ok())
    };
    let found = bash::text_of(&launch.command).and_then(find);
    found.map_or(Bash::None, Bash::At)
}

fn save_env(path: &Path, env: &Env) -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    options.create(true).write(true).truncate(true).mode(0o600);
    let pairs = serde_json::to_vec(&Vec::from_iter(env))?;
    options.open(path)?.write_all(&pairs)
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
    let called = Some(legacy::origin(launch).directory)
        .filter(|dir| !dir.is_empty() && setup.is_none_or(|setup| setup.upload.is_none()));
    if let Some(dir) = &called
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
    Ok(called)
}

fn make_checkpoint_dir(dir: &Path, job: JobId, mode: u32, own: bool) -> Result<(), PrepareFault> {
    let make = |dir: &Path, mode| {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(dir)
    };
    // The job's own directory, and all below it, is private. Those above are the user's, and follow the umask.
    let of_job = dir
        .ancestors()
        .skip(1)
        .find(|dir| own || dir.ends_with(format!("job-{job}")));
    // All that a job's first task needs as a rule. What follows handles the other cases, and reports errors.
    let make_one = |dir: &Path| {
        std::fs::DirBuilder::new()
            .mode(directories::PRIVATE)
            .create(dir)
            .is_ok()
    };
    if of_job.is_some_and(make_one) && make_one(dir) {
        return Ok(());
    }
    of_job
        .and_then(Path::parent)
        .map_or(Ok(()), |above| {
            let is_new = |dir: &&Path| !dir.exists();
            let new = Vec::from_iter(above.ancestors().take_while(is_new));
            make(above, mode)?;
            // The agent's own umask may have taken the group's right to write.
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
        .and_then(|()| make(dir, directories::PRIVATE))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_teams_directory_follows_the_umask_and_the_jobs_own_is_private() {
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
