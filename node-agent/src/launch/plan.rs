//! The plan of a start: command, environment, account, devices, image and standard input of one task.
//!
//! Pure: it reads no file, no clock and no variable. What had to be looked up or made is in its arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_agent_core::env::{LocalEnv, open_gpus, seen_gpus, task_env};
use berth_agent_core::{PrepareFault, Prepared};
use berth_agent_protocol::LaunchTask;
use berth_proto::{env_vars, step};
use berth_types::{Origin, Rank, Recipients, TaskKey, Terminal};

use super::accounts::login_env;
use super::bash::{self, Bash};
use super::container::{Container, IMAGE_PATH};
use super::cpu_affinity::Cores;
use super::program::{NOT_FOUND, NotRunnable};
use super::setup::{BERTH_INSIDE, secret_variables};
use super::{legacy, python, slurm};
use crate::exec_setup::trampoline;
use crate::keeper::protocol::SpawnRequest;
use crate::layout::Layout;
use crate::task::manifest::{InputStep, TaskManifest};

pub(crate) type Env = BTreeMap<String, String>;

/// What a task inherits of the node inside an image.
const INHERITED_IN_IMAGE: [&str; 5] = ["HOME", "USER", "LOGNAME", "TZ", "GLOO_SOCKET_IFNAME"];

/// What the event loop knows of the node when a task is accepted.
#[derive(Clone, Debug)]
pub(crate) struct NodeFacts {
    pub(crate) layout: Layout,
    /// This binary.
    pub(crate) program: PathBuf,
    /// What tasks inherit of the agent's environment.
    pub(crate) base_env: Env,
    /// As `host:port`.
    pub(crate) masters: Vec<String>,
    /// By index in the node's offer; empty where GPUs are declared.
    pub(crate) gpu_uuids: Vec<String>,
    /// CUDA's numbers by the same index; empty where they are not certain.
    pub(crate) cuda_numbers: Vec<String>,
    /// If the node hides the GPUs of other tasks: their device files by the same index, as far as the driver has told them.
    pub(crate) gpu_files: Option<Vec<Option<Vec<String>>>>,
    /// If its GPUs are AMD's: their render nodes by the same index.
    pub(crate) render_nodes: Option<Vec<String>>,
    /// The NUMA node of each GPU, as far as it is known.
    pub(crate) gpu_numa: Vec<Option<u16>>,
    /// Empty if tasks are not bound.
    pub(crate) cores: Arc<Cores>,
    /// It hides them by a `/dev` without them, for lack of a filter.
    pub(crate) gives_own_dev: bool,
    /// A terminal is closed after so long without use.
    pub(crate) terminal_idle: Duration,
    /// Whether the task's job has a standby here, or why not; `None` if none was asked for.
    pub(crate) standby: Option<Result<(), String>>,
}

/// What preparation has made and found for one task.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) prepared: Prepared,
    /// With account, output files, task mounts and image.
    pub(super) manifest: TaskManifest,
    pub(super) bash: Bash,
    /// The device files of GPUs that exist.
    pub(super) device_files: Vec<String>,
    /// The node's clock, in seconds since 1970.
    pub(super) now_s: u64,
    /// See [`LocalEnv::ids`].
    pub(super) ids: (u32, u32),
    /// See [`LocalEnv::etc_hosts`].
    pub(super) etc_hosts: String,
}

/// What a task's program reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stdin {
    Null,
    /// What the caller sends to this step.
    Step(String),
    Terminal(Terminal),
}

/// How one task starts. Only the file of its program is left to find.
#[derive(Debug)]
pub(super) struct Plan {
    key: TaskKey,
    /// With the supervisor and the container's runtime in front.
    pub(super) command: Vec<String>,
    pub(super) env: Env,
    /// The environment inside the image, if there is one: no process has it for steps to inherit.
    pub(super) image_env: Option<Env>,
    pub(super) stdin: Stdin,
    pub(super) manifest: TaskManifest,
    /// False for a plain task, which the keeper starts by its fastest way and of which nothing is written down.
    pub(super) needs_manifest: bool,
    /// What to say if the first word of `command` is not found, where that is not the user's.
    missing: Option<String>,
}

impl Plan {
    /// # Errors
    /// If a secret is missing, or the device files of the task's GPUs are not known.
    pub(super) fn new(
        launch: &LaunchTask,
        node: &NodeFacts,
        mut found: Found,
    ) -> Result<Self, PrepareFault> {
        let (origin, mut manifest) = (legacy::origin(launch), std::mem::take(&mut found.manifest));
        manifest.entry.cpus =
            (node.cores).near(&seen_gpus(launch), launch.millicpu, &node.gpu_numa);
        if let Some(files) = &node.gpu_files {
            manifest.entry.hidden = hidden_devices(launch, files, &found.device_files)?;
            if node.gives_own_dev {
                manifest.entry.cover = node.layout.cover().display().to_string();
            }
        }
        // Container runtimes know NVIDIA's GPUs by UUID, and AMD's by device file.
        let names = node.render_nodes.as_ref().unwrap_or(&node.gpu_uuids);
        let uuid = |gpu: u16| names.get(usize::from(gpu)).cloned();
        if launch.batch.is_some() {
            manifest.gpus = launch.gpus.iter().filter_map(|own| uuid(own.gpu)).collect();
        }
        if let Some(container) = &mut manifest.container {
            container.gpus = open_gpus(launch).into_iter().filter_map(uuid).collect();
            container.umask = origin.umask;
        }
        manifest.warned = (launch.batch.as_ref())
            .and_then(|own| own.spec.batch.as_ref())
            .map(|own| match own.signals_script {
                true => Recipients::Script,
                false => Recipients::Steps,
            });
        let stdin = stdin(launch.key, &origin)?;
        if let Stdin::Step(id) = &stdin {
            let (id, secret) = (id.clone(), None);
            manifest.input = Some(InputStep { id, secret });
        }
        let mut env = environment(launch, &origin, node, &found, &manifest)?;
        let (mut command, mut missing) = supervised(launch, &env, &found.bash, &node.layout);
        let image_env = manifest.container.as_ref().map(|_| env.clone());
        let starter = slurm::starter(launch, node, &env, image_env.is_some());
        command.splice(..0, starter.into_iter().flatten());
        if let Some(container) = &manifest.container {
            let at_terminal = matches!(stdin, Stdin::Terminal(_));
            let (dir, missing) = (&manifest.entry.work_dir, missing.take());
            (command, env) = container.wrap(&command, env, dir, at_terminal, missing.as_deref());
        }
        Ok(Self {
            key: launch.key,
            command,
            env,
            image_env,
            stdin,
            needs_manifest: manifest.account().is_some()
                || manifest.input.is_some()
                || node.gpu_files.is_some()
                || !manifest.entry.cpus.is_empty()
                || launch.batch.is_some()
                || launch.setup.is_some(),
            manifest,
            missing,
        })
    }

    /// Why the task does not start, in the words of its job.
    pub(super) fn explain(&self, problem: NotRunnable) -> NotRunnable {
        match self.missing.clone() {
            Some(reason) if problem.code == NOT_FOUND => NotRunnable { reason, ..problem },
            _ => problem,
        }
    }

    /// The request to the keeper, once the first word of the command is found to be `file`. `fence` and `memo` are the core's to fill.
    pub(super) fn request(self, node: &NodeFacts, file: &Path) -> SpawnRequest {
        let (program, args) = match &self.stdin {
            Stdin::Terminal(terminal) => {
                let socket = node.layout.step_socket(self.manifest.uid(), &terminal.step);
                let host = terminal_host(terminal, &socket, node.terminal_idle, file);
                (&*node.program, [host, self.command].concat())
            }
            Stdin::Null | Stdin::Step(_) => (file, self.command),
        };
        let request = SpawnRequest {
            key: self.key,
            program: program.display().to_string(),
            args,
            env: self.env.into_iter().collect(),
            work_dir: self.manifest.entry.work_dir.clone(),
            task_dir: node.layout.task_dir(self.key).display().to_string(),
            fence: false,
            memo: Vec::new(),
            entry: self.needs_manifest.then_some(self.manifest.entry),
        };
        match self.stdin {
            Stdin::Step(_) => trampoline::through(&node.program, &node.layout, request, true),
            Stdin::Null | Stdin::Terminal(_) => request,
        }
    }
}

/// Only rank 0 has a caller, and a terminal has its input.
fn stdin(key: TaskKey, origin: &Origin) -> Result<Stdin, PrepareFault> {
    let (stdin, id) = match (&origin.terminal, &origin.input) {
        _ if key.rank != Rank(0) => return Ok(Stdin::Null),
        (None, None) => return Ok(Stdin::Null),
        (Some(terminal), _) => (Stdin::Terminal(terminal.clone()), &terminal.step),
        (None, Some(id)) => (Stdin::Step(id.clone()), id),
    };
    let wrong = || format!("origin: `{id}` is no step's id, which has nine letters or digits");
    step::is_id(id)
        .then_some(stdin)
        .ok_or_else(|| PrepareFault::of_job(wrong()))
}

/// The device files of all GPUs that are not its job's.
fn hidden_devices(
    launch: &LaunchTask,
    files: &[Option<Vec<String>>],
    present: &[String],
) -> Result<Vec<String>, PrepareFault> {
    let of_gpu = |gpu: u16| files.get(usize::from(gpu))?.as_ref();
    let own: Option<Vec<&Vec<String>>> = open_gpus(launch).into_iter().map(of_gpu).collect();
    let unknown = "the node cannot start it: the driver has not told the device files of its GPUs";
    let own = own.ok_or_else(|| PrepareFault::of_node(unknown))?;
    let is_other = |file: &&String| !own.iter().any(|files| files.contains(file));
    Ok(present.iter().filter(is_other).cloned().collect())
}

/// CUDA's numbers of the node's GPUs for this task. It counts those that it can open, in the order of the PCI bus.
fn cuda_numbers(launch: &LaunchTask, node: &NodeFacts, manifest: &TaskManifest) -> Vec<String> {
    let container = manifest.container.as_ref();
    match manifest.entry.hidden.is_empty() && container.is_none_or(Container::has_all_devices) {
        true => node.cuda_numbers.clone(),
        false => numbers_among_open(launch, node),
    }
}

/// The numbers of the node's GPUs for a process that finds only those of its job.
fn numbers_among_open(launch: &LaunchTask, node: &NodeFacts) -> Vec<String> {
    let on_bus = |gpu: u16| node.cuda_numbers.get(usize::from(gpu))?.parse::<u32>().ok();
    let open: Vec<Option<u32>> = open_gpus(launch).into_iter().map(on_bus).collect();
    let number = |gpu| {
        open.iter()
            .filter(|other| **other < on_bus(gpu))
            .count()
            .to_string()
    };
    (0u16..).take(node.cuda_numbers.len()).map(number).collect()
}

/// The job's GPUs on the node in ROCm's numbers, ascending. Like CUDA, it counts those that it can open.
fn rocr_devices(launch: &LaunchTask, node: &NodeFacts, manifest: &TaskManifest) -> String {
    let numbers = cuda_numbers(launch, node, manifest);
    let number = |gpu: u16| numbers.get(usize::from(gpu))?.parse::<u32>().ok();
    let own = BTreeSet::from_iter(open_gpus(launch).into_iter().filter_map(number));
    Vec::from_iter(own.iter().map(u32::to_string)).join(",")
}

/// The command, behind the supervisor of watched checkpoints if it has one; and then what to say where Python is missing.
fn supervised(
    launch: &LaunchTask,
    env: &Env,
    bash: &Bash,
    layout: &Layout,
) -> (Vec<String>, Option<String>) {
    let command = slurm::command(launch, layout)
        .unwrap_or_else(|| bash::command(&python::keep_hooks(&launch.command, env), bash));
    let Some(watch) = launch
        .watch
        .as_ref()
        .filter(|_| !env_vars::only_waits(launch))
    else {
        return (command, None);
    };
    let node = launch.node_names.get(launch.node_rank as usize);
    let node = node.map_or("this node", String::as_str);
    let missing =
        format!("checkpoint.watch needs python3 on {node}, or in the image if there is one");
    let command = python::supervisor(&layout.python(), watch, &command);
    (command, Some(missing))
}

fn environment(
    launch: &LaunchTask,
    origin: &Origin,
    node: &NodeFacts,
    found: &Found,
    manifest: &TaskManifest,
) -> Result<Env, PrepareFault> {
    let (in_image, prepared) = (manifest.container.is_some(), &found.prepared);
    let base = base_environment(launch, node, manifest)?;
    let resume_from = prepared.resume.as_ref().map(|record| record.path.clone());
    let local = LocalEnv {
        base,
        socket: node.layout.task_socket().display().to_string(),
        checkpoint_dir: prepared.checkpoint_dir.clone(),
        resume_from: resume_from.unwrap_or_default(),
        resume_step: prepared.resume.as_ref().map(|record| record.step),
        task_dir: node.layout.task_dir(launch.key).display().to_string(),
        gpu_uuids: node.gpu_uuids.clone(),
        // HIP applies `CUDA_VISIBLE_DEVICES` to the GPUs that `ROCR_VISIBLE_DEVICES` leaves.
        gpu_numbers: match node.render_nodes {
            Some(_) => numbers_among_open(launch, node),
            None => cuda_numbers(launch, node, manifest),
        },
        work_dir: manifest.entry.work_dir.clone(),
        now_s: found.now_s,
        ids: found.ids,
        etc_hosts: found.etc_hosts.clone(),
    };
    let mut env = task_env(launch, &local);
    env.retain(|name, _| name != env_vars::INPUT && name != env_vars::TERMINAL);
    env_vars::publish(origin, &launch.work_dir, launch.watch.as_deref(), &mut env);
    if node.render_nodes.is_some() {
        env.insert(
            "ROCR_VISIBLE_DEVICES".into(),
            rocr_devices(launch, node, manifest),
        );
    }
    if node.standby == Some(Ok(())) && manifest.entry.binds.is_empty() {
        let socket = node.layout.standby_socket(manifest.uid(), launch.key.job);
        env.insert(python::STANDBY.into(), socket.display().to_string());
    }
    python::describe(launch, &mut env);
    python::offer(&node.layout.python(), &mut env);
    // Whatever `PATH` a job brings, `berth` works in it where the node has it.
    let programs = match in_image {
        true => Some(Path::new(BERTH_INSIDE)),
        false => node.program.parent(),
    };
    if let (Some(path), Some(dir)) = (env.get_mut("PATH"), programs) {
        path.push(':');
        path.push_str(&dir.to_string_lossy());
    }
    slurm::offer_commands(launch, &node.layout.slurm_commands(in_image), &mut env);
    Ok(env)
}

/// What a task has before the job's own variables and Berth's.
fn base_environment(
    launch: &LaunchTask,
    node: &NodeFacts,
    manifest: &TaskManifest,
) -> Result<Env, PrepareFault> {
    let in_image = manifest.container.is_some();
    let mut base = node.base_env.clone();
    base.extend(login_env(manifest.account()));
    if in_image {
        base.retain(|name, _| INHERITED_IN_IMAGE.contains(&name.as_str()));
        base.insert("PATH".into(), IMAGE_PATH.into());
    }
    // The image's programs are not where the submitter's are.
    let sent = slurm::parcel(launch)
        .into_iter()
        .flat_map(|parcel| parcel.env);
    base.extend(sent.filter(|(name, _)| !(in_image && name == "PATH")));
    if launch.batch.is_some() {
        base.entry("TMPDIR".into()).or_insert_with(|| "/tmp".into());
        for name in ["USER", "LOGNAME"] {
            base.entry(name.into())
                .or_insert_with(|| launch.user.clone());
        }
    }
    if !node.masters.is_empty() && !launch.env.contains_key("BERTH_DIR") {
        base.insert("BERTH_ADDR".into(), node.masters.join(","));
    }
    base.extend(manifest.env.clone());
    base.extend(secret_variables(launch)?);
    Ok(base)
}

/// The arguments, up to the task's command, with which this binary runs `file` at a terminal.
fn terminal_host(terminal: &Terminal, socket: &Path, idle: Duration, file: &Path) -> Vec<String> {
    [
        "berth-agent",
        "step",
        "--socket",
        &socket.to_string_lossy(),
        "--idle",
        &format!("{}s", idle.as_secs()),
        "--terminal",
        &terminal.rows.to_string(),
        &terminal.columns.to_string(),
        "--program",
        &file.to_string_lossy(),
        "--",
    ]
    .map(String::from)
    .into()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
