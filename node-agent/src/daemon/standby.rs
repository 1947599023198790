//! Standbys as processes. The keeper starts one like a task without GPUs, so that it has the job's account and a control group.
//!
//! A program of a later task asks it for a copy of itself, which takes that program's place (`sdk/python/watch/berth_standby.py`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::{Input, KeptTask, is_standby};
use berth_agent_protocol::{LaunchTask, StandbyOrder};
use berth_types::{Setup, TaskExit, TaskKey};
use rustix::process::Pid;

use super::agent::Agent;
use super::event::Event;
use crate::cgroup::hierarchy::Mount;
use crate::cgroup::{Limits, tree};
use crate::impersonate::acting;
use crate::keeper::protocol::{Request, SpawnRequest};
use crate::launch::plan::NodeFacts;
use crate::launch::prepare::Preparer;
use crate::launch::python;
use crate::task::directories;
use crate::task::manifest::TaskManifest;

/// Its share of CPUs where they are short: training goes first.
const KEPT_MILLICPU: u32 = 250;
/// In its directory.
const RECIPE: &str = "recipe.json";
/// A copy of a standby leaves this file in its task's directory, where it outlasts a restart of the agent.
const WARM_START: &str = "warm-start";

/// What the loop knows of standbys beside the core.
#[derive(Debug, Default)]
pub(crate) struct Standbys {
    all: BTreeMap<TaskKey, Phase>,
    /// The control group that has the tasks' groups, as `/proc` names it.
    pub(super) group: String,
    most_bytes: u64,
}

impl Standbys {
    pub(super) fn within(most_bytes: u64) -> Self {
        Self {
            most_bytes,
            ..Self::default()
        }
    }
}

#[derive(Debug)]
enum Phase {
    Preparing,
    /// It is ready once this socket is there.
    Importing {
        socket: PathBuf,
        pid: Option<u32>,
    },
    Ready,
}

/// What the keeper is to start, and where that will listen. Nothing if only files were fetched.
pub(crate) type Prepared = Result<Option<(Box<SpawnRequest>, PathBuf)>, String>;

impl Agent {
    pub(super) fn start_standby(&mut self, key: TaskKey, order: Arc<StandbyOrder>, runs: bool) {
        self.standbys.all.insert(key, Phase::Preparing);
        let (node, preparer, out) = (
            self.node_facts(key.job),
            Arc::clone(&self.preparer),
            self.out.clone(),
        );
        crate::blocking::spawn(move || {
            let result = prepare(&preparer, node, key, &order, runs);
            // Its process uses none of them.
            preparer
                .task_mounts()
                .iter()
                .for_each(|task_mounts| task_mounts.end(key));
            out.send(Event::StandbyPrepared { key, result });
        });
    }

    pub(super) fn on_standby_prepared(&mut self, key: TaskKey, result: Prepared) {
        let is_wanted = self.standbys.all.remove(&key).is_some();
        match result {
            Ok(Some((spawn, socket))) if is_wanted => {
                self.standbys
                    .all
                    .insert(key, Phase::Importing { socket, pid: None });
                let limits = Limits {
                    // Programs that it starts size their threads by what it may use.
                    millicpu: self.node.millicpu,
                    kept_millicpu: KEPT_MILLICPU,
                    mem_bytes: self.standbys.most_bytes,
                    pids: self.task_pids,
                };
                self.keeper_requests
                    .push(Request::SpawnWithin { spawn, limits });
            }
            result => {
                self.forget(key);
                self.feed(Input::Standby {
                    key,
                    result: result.map(|_| 0),
                });
            }
        }
    }

    pub(super) fn end_standby(&mut self, key: TaskKey) {
        if let Some(Phase::Importing { .. } | Phase::Ready) = self.standbys.all.remove(&key) {
            self.keeper_requests.push(Request::Signal {
                key,
                kill: true,
                by_node: false,
            });
        }
    }

    pub(super) fn on_standby_spawned(&mut self, key: TaskKey, spawned: u32) {
        if let Some(Phase::Importing { pid, .. }) = self.standbys.all.get_mut(&key) {
            *pid = Some(spawned);
        }
    }

    pub(super) fn on_standby_exited(&mut self, key: TaskKey, exit: &TaskExit) {
        self.standbys.all.remove(&key);
        self.forget(key);
        let log = self.layout.task_dir(key).join("stderr.log");
        let why = format!(
            "its standby has ended with code {} {}; see {}",
            exit.code,
            exit.reason,
            log.display()
        );
        self.feed(Input::Standby {
            key,
            result: Err(why),
        });
    }

    /// Says in the end of a failed task whether it had started warm.
    pub(super) fn mark_warm_start(&self, key: TaskKey, exit: &mut TaskExit) {
        if exit.code != 0
            && self
                .layout
                .task_dir(key)
                .join(WARM_START)
                .symlink_metadata()
                .is_ok()
        {
            exit.reason = match exit.reason.as_str() {
                "" => TaskExit::WARM_START.to_owned(),
                how => format!("{}; {how}", TaskExit::WARM_START),
            };
        }
    }

    /// Takes standbys out of what a keeper has, and ends them: leaders order them anew.
    pub(super) fn sweep_standbys(&mut self, tasks: &mut Vec<KeptTask>) {
        for task in tasks
            .extract_if(.., |task| is_standby(task.key))
            .collect::<Vec<_>>()
        {
            let key = task.key;
            self.keeper_requests.push(Request::Signal {
                key,
                kill: true,
                by_node: false,
            });
            self.forget(key);
        }
        for key in std::mem::take(&mut self.standbys.all).into_keys() {
            let result = Err("its standby has ended with the node's keeper".to_owned());
            self.feed(Input::Standby { key, result });
        }
    }

    /// Tells the core of those that have become ready.
    pub(super) fn look_at_standbys(&mut self) {
        for (key, phase) in &mut self.standbys.all {
            if let Phase::Importing {
                socket,
                pid: Some(pid),
            } = phase
                && socket.symlink_metadata().is_ok()
            {
                let result = Ok(resident_bytes(*pid).unwrap_or(0));
                self.inputs.push_back(Input::Standby { key: *key, result });
                *phase = Phase::Ready;
            }
        }
    }

    /// A copy of a job's standby becomes a process of its task: it gets that one's limits and GPUs, and ends with it.
    pub(super) fn adopt(&self, pid: Pid, key: TaskKey) -> Result<(), String> {
        let root = &self.standbys.group;
        if root.is_empty() {
            return Ok(());
        }
        let pid = pid.as_raw_nonzero();
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let own = groups
            .lines()
            .find_map(|line| tree::task_of(root, line.strip_prefix("0::")?));
        let place = Mount::of_host().and_then(|mount| mount.named(root));
        let (Some(place), true) = (
            place,
            own.is_some_and(|own| own.job == key.job && is_standby(own)),
        ) else {
            return Err("it is no process of this job's standby".to_owned());
        };
        let procs = place.dir.join(tree::group_name(key)).join("cgroup.procs");
        std::fs::write(procs, pid.to_string())
            .map_err(|error| format!("it cannot enter the task's cgroup: {error}"))
    }
}

fn resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// Blocks.
fn prepare(
    preparer: &Preparer,
    mut node: NodeFacts,
    key: TaskKey,
    order: &StandbyOrder,
    runs: bool,
) -> Prepared {
    let imports = order.imports.as_ref().filter(|_| runs);
    let recipe = node.layout.task_dir(key).join(RECIPE);
    let command = imports.map_or_else(
        || vec!["true".to_owned()],
        |imports| python::standby(&node.layout.python(), &imports.python, &recipe),
    );
    node.standby = None;
    let (_, start) = preparer
        .prepare(&without_task(&order.launch, key, command), &node)
        .map_err(|fault| fault.to_string())?;
    let Some(imports) = imports else {
        return Ok(None);
    };
    if node.gives_own_dev {
        return Err(
            "this node hides GPUs by a /dev for each task, which a standby cannot enter".to_owned(),
        );
    }
    let mut spawn = start.map_err(|problem| problem.reason)?;
    let manifest = TaskManifest::of(&node.layout, key).map_err(|error| error.to_string())?;
    let socket = node.layout.standby_socket(manifest.uid(), key.job);
    directories::give(&node.layout.steps(manifest.uid()), manifest.account())
        .map_err(|error| error.to_string())?;
    let write = || write_recipe(&recipe, &imports.recipe, &socket);
    acting(manifest.account(), write)
        .flatten()
        .map_err(|error| error.to_string())?;
    spawn.args.push(socket.display().to_string());
    Ok(Some((spawn, socket)))
}

fn write_recipe(file: &Path, recipe: &str, socket: &Path) -> std::io::Result<()> {
    // That of an earlier standby.
    let _ = std::fs::remove_file(socket);
    std::fs::write(file, recipe)
}

/// A task's account, variables and inputs, without anything that is its own.
fn without_task(launch: &LaunchTask, key: TaskKey, command: Vec<String>) -> LaunchTask {
    let inputs = |setup: &Arc<Setup>| {
        Arc::new(Setup {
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
        setup: launch.setup.as_ref().map(inputs),
        ..launch.clone()
    };
    launch.group.outsiders = key.rank.0;
    launch
}
