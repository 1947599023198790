//! Runs standbys: processes that import a job's Python modules ahead of time, so that its next attempt starts sooner.
//! The keeper starts a standby like a task without GPUs, so it has the job's account and a cgroup.
//!
//! A later task's program asks the standby to fork, and the fork takes that program's place
//! (`sdk/hooks/berth_standby.py`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::{AdoptedTask, AgentInput, is_standby};
use berth_agent_protocol::{LaunchTask, StandbyOrder};
use berth_types::{JobEnvironment, TaskExit, TaskKey};
use rustix::process::Pid;

use super::agent::Agent;
use super::event::AgentEvent;
use crate::cgroup::hierarchy::{CgroupMount, parse_proc_cgroup};
use crate::cgroup::{CgroupLimits, tree};
use crate::impersonate::as_account;
use crate::keeper::protocol::{Request, SpawnRequest};
use crate::launch::plan::LaunchContext;
use crate::launch::prepare::TaskPreparer;
use crate::launch::python;
use crate::task::directories;
use crate::task::manifest::TaskManifest;

/// A standby's CPU share under contention. Small, so that training comes first.
const RESERVED_MILLICPU: u32 = 250;
/// Tells the standby what to import. Written to its task directory.
const RECIPE_FILE: &str = "recipe.json";
/// A standby's fork creates this file in its task's directory, where it survives an agent restart.
const WARM_START_MARKER: &str = "warm-start";

/// The daemon's standby state, which complements the core's.
#[derive(Debug, Default)]
pub(crate) struct StandbyProcesses {
    phases: BTreeMap<TaskKey, StandbyPhase>,
    /// The parent of the task cgroups, as `/proc` names it; empty if tasks get no cgroups.
    pub(super) cgroup: String,
    max_bytes: u64,
}

impl StandbyProcesses {
    pub(super) fn with_memory_limit(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }
}

#[derive(Debug)]
enum StandbyPhase {
    Preparing,
    /// The standby is importing modules, and is ready once `socket` exists.
    Importing {
        socket: PathBuf,
        pid: Option<u32>,
    },
    Ready,
}

/// The standby's spawn request and the socket that it will listen on; `None` if files were only prefetched.
pub(crate) type StandbyPrepareResult = Result<Option<(Box<SpawnRequest>, PathBuf)>, String>;

impl Agent {
    /// Fetches the job's files in the background. With `runs_process`, a standby process is started afterwards.
    pub(super) fn start_standby(
        &mut self,
        key: TaskKey,
        order: Arc<StandbyOrder>,
        runs_process: bool,
    ) {
        self.standbys.phases.insert(key, StandbyPhase::Preparing);
        let context = self.launch_context(key.job);
        let preparer = Arc::clone(&self.preparer);
        let events = self.events.clone();
        crate::blocking::spawn(move || {
            let result = prepare(&preparer, context, key, &order, runs_process);
            // The standby process uses none of these mounts.
            for task_mounts in preparer.task_mounts() {
                task_mounts.remove(key);
            }
            events.send(AgentEvent::StandbyPrepared { key, result });
        });
    }

    pub(super) fn on_standby_prepared(&mut self, key: TaskKey, result: StandbyPrepareResult) {
        // `end_standby` may have cancelled it during preparation.
        let is_wanted = self.standbys.phases.remove(&key).is_some();
        match result {
            Ok(Some((spawn, socket))) if is_wanted => {
                self.standbys
                    .phases
                    .insert(key, StandbyPhase::Importing { socket, pid: None });
                let limits = CgroupLimits {
                    // Programs forked from the standby size their thread pools by its CPU quota.
                    millicpu: self.node.millicpu,
                    reserved_millicpu: RESERVED_MILLICPU,
                    mem_bytes: self.standbys.max_bytes,
                    pids: self.task_pids,
                };
                self.keeper_requests
                    .push(Request::SpawnWithin { spawn, limits });
            }
            result => {
                self.forget_task(key);
                // Without a process, the standby uses no memory.
                let result = result.map(|_| 0);
                self.push_input(AgentInput::Standby { key, result });
            }
        }
    }

    pub(super) fn end_standby(&mut self, key: TaskKey) {
        if let Some(StandbyPhase::Importing { .. } | StandbyPhase::Ready) =
            self.standbys.phases.remove(&key)
        {
            self.kill_standby(key);
        }
    }

    fn kill_standby(&mut self, key: TaskKey) {
        self.keeper_requests.push(Request::Signal {
            key,
            kill: true,
            by_node: false,
        });
    }

    pub(super) fn on_standby_spawned(&mut self, key: TaskKey, spawned_pid: u32) {
        if let Some(StandbyPhase::Importing { pid, .. }) = self.standbys.phases.get_mut(&key) {
            *pid = Some(spawned_pid);
        }
    }

    pub(super) fn on_standby_exited(&mut self, key: TaskKey, exit: &TaskExit) {
        self.standbys.phases.remove(&key);
        self.forget_task(key);
        let log = self.layout.task_dir(key).join("stderr.log");
        let reason = format!(
            "its standby has ended with code {} {}; see {}",
            exit.code,
            exit.reason,
            log.display()
        );
        self.push_input(AgentInput::Standby {
            key,
            result: Err(reason),
        });
    }

    pub(super) fn was_warm_started(&self, key: TaskKey) -> bool {
        let marker = self.layout.task_dir(key).join(WARM_START_MARKER);
        marker.symlink_metadata().is_ok()
    }

    /// Removes standbys from the keeper's task list and kills them. The leader will request them again.
    pub(super) fn sweep_standbys(&mut self, tasks: &mut Vec<AdoptedTask>) {
        for task in tasks.extract_if(.., |task| is_standby(task.key)) {
            self.kill_standby(task.key);
            self.forget_task(task.key);
        }
        for key in std::mem::take(&mut self.standbys.phases).into_keys() {
            let result = Err("its standby has ended with the node's keeper".to_owned());
            self.push_input(AgentInput::Standby { key, result });
        }
    }

    /// Reports newly ready standbys to the core.
    pub(super) fn poll_standbys(&mut self) {
        for (key, phase) in &mut self.standbys.phases {
            if let StandbyPhase::Importing {
                socket,
                pid: Some(pid),
            } = phase
                && socket.symlink_metadata().is_ok()
            {
                let result = Ok(resident_bytes(*pid).unwrap_or(0));
                self.inputs
                    .push_back(AgentInput::Standby { key: *key, result });
                *phase = StandbyPhase::Ready;
            }
        }
    }

    /// Moves a fork of the job's standby into a task's cgroup, so that it gets the task's limits and GPUs and ends with
    /// it.
    pub(super) fn adopt_standby_fork(&self, pid: Pid, key: TaskKey) -> Result<(), String> {
        let root = &self.standbys.cgroup;
        if root.is_empty() {
            return Ok(());
        }
        let pid = pid.as_raw_nonzero();
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let is_from_standby = parse_proc_cgroup(&cgroups)
            .and_then(|cgroup| tree::task_for_cgroup(root, cgroup))
            .is_some_and(|owner| owner.job == key.job && is_standby(owner));
        let parent = match CgroupMount::detect().and_then(|mount| mount.by_name(root)) {
            Some(parent) if is_from_standby => parent,
            _ => return Err("it is not a process of this job's standby".to_owned()),
        };
        let procs = parent.dir.join(tree::cgroup_name(key)).join("cgroup.procs");
        std::fs::write(procs, pid.to_string())
            .map_err(|error| format!("it cannot enter the task's cgroup: {error}"))
    }
}

fn resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib << 10)
}

/// Fetches a standby's files and, if it is to run, builds its spawn request. Blocks.
fn prepare(
    preparer: &TaskPreparer,
    mut context: LaunchContext,
    key: TaskKey,
    order: &StandbyOrder,
    runs_process: bool,
) -> StandbyPrepareResult {
    let imports = if runs_process {
        order.imports.as_ref()
    } else {
        None
    };
    let recipe = context.layout.task_dir(key).join(RECIPE_FILE);
    let command = match imports {
        Some(imports) => {
            python::standby_command(&context.layout.python_dir(), &imports.python, &recipe)
        }
        // A placeholder, which never runs: only the files are fetched.
        None => vec!["true".to_owned()],
    };
    // A standby is not itself forked from a standby.
    context.standby = None;
    let (_, spawn_result) = preparer
        .prepare(&standby_launch(&order.launch, key, command), &context)
        .map_err(|error| error.to_string())?;
    let Some(imports) = imports else {
        return Ok(None);
    };

    if context.uses_private_dev {
        return Err(
            "this node hides GPUs by a /dev for each task, which a standby cannot enter".to_owned(),
        );
    }
    let mut spawn = spawn_result.map_err(|error| error.reason)?;
    let manifest = TaskManifest::load(&context.layout, key).map_err(|error| error.to_string())?;
    let socket = context.layout.standby_socket(manifest.uid(), key.job);
    directories::create_owned(
        &context.layout.steps_dir(manifest.uid()),
        manifest.account(),
    )
    .map_err(|error| error.to_string())?;
    let write = || write_recipe(&recipe, &imports.recipe, &socket);
    as_account(manifest.account(), write)
        .flatten()
        .map_err(|error| error.to_string())?;
    spawn.args.push(socket.display().to_string());
    Ok(Some((spawn, socket)))
}

fn write_recipe(file: &Path, recipe: &str, socket: &Path) -> std::io::Result<()> {
    // Remove the socket of an earlier standby.
    let _ = std::fs::remove_file(socket);
    std::fs::write(file, recipe)
}

/// Derives a standby's launch from a task's: the same account, environment and inputs, but no GPUs, outputs or
/// checkpoints.
fn standby_launch(launch: &LaunchTask, key: TaskKey, command: Vec<String>) -> LaunchTask {
    let inputs_only = |setup: &Arc<JobEnvironment>| {
        Arc::new(JobEnvironment {
            output: String::new(),
            error: String::new(),
            download: Vec::new(),
            ..(**setup).clone()
        })
    };
    let mut launch = LaunchTask {
        key,
        command: command.into(),
        gpus: Vec::new(),
        node_gpus: Arc::default(),
        checkpoint_dir: String::new(),
        watch: None,
        setup: launch.setup.as_ref().map(inputs_only),
        ..launch.clone()
    };
    // A standby's key has a reserved rank. This offset makes its program see rank 0.
    launch.group.rank_offset = key.rank.0;
    launch
}
