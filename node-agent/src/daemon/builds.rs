//! Runs the builds of environments. The keeper starts a build like a task without GPUs, so it has the job's account and
//! image, and a cgroup. A thread supervises each one, and holds its item in the store meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use berth_agent_core::{
    AdoptedPhase, AdoptedTask, AgentInput, BuildEffect, BuildInput, PrepareError, is_build,
};
use berth_agent_protocol::{BuildOrder, LaunchTask};
use berth_types::builds::{BuildFailure, BuildRecipe, BuildResult};
use berth_types::{EnvironmentId, TaskExit, TaskKey, UnixAccount};

use super::agent::Agent;
use super::event::{AgentEvent, EventSender};
use crate::cache::read_tail;
use crate::cgroup::CgroupLimits;
use crate::health::hooks::output_tail;
use crate::impersonate::{as_account, open_regular};
use crate::keeper::protocol::{Request, SpawnRequest};
use crate::launch::build_settings::{BuildHost, compute_capability_of};
use crate::launch::built_environment::{
    EXIT_MISSING_TOOL, build_launch, recipe_of, without_pip_advice,
};
use crate::launch::plan::LaunchContext;
use crate::launch::prepare::TaskPreparer;
use crate::task::directories;

/// A build's CPU share under contention. Small, so that training comes first.
const RESERVED_MILLICPU: u32 = 500;
/// Installers need more memory than a small job does.
const MIN_MEMORY_BYTES: u64 = 4 << 30;
/// Enough for one run of nvcc on flash-attn's kernels.
const MIN_GPU_MEMORY_BYTES: u64 = 6 << 30;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const EXIT_SIGKILL: i32 = 137;
const EXIT_SIGTERM: i32 = 143;

#[derive(Debug, Default)]
pub(crate) struct BuildProcesses {
    cancellations: BTreeMap<EnvironmentId, Arc<AtomicBool>>,
    /// The threads that wait for their processes.
    waiters: BTreeMap<TaskKey, Sender<TaskExit>>,
    /// The previous agent's builds that are being killed. They might write into the directory of a new one.
    leftovers: BTreeSet<TaskKey>,
    /// Orders that wait for the end of `leftovers`.
    deferred: Vec<BuildOrder>,
}

/// A message from a build's thread.
#[derive(Debug)]
pub(crate) enum BuildEvent {
    Spawn {
        spawn: Box<SpawnRequest>,
        mem_bytes: u64,
        waiter: Sender<TaskExit>,
    },
    Kill(TaskKey),
    Ended {
        result: BuildResult,
        is_cancelled: Arc<AtomicBool>,
    },
}

impl Agent {
    pub(super) fn on_build_effect(&mut self, effect: BuildEffect) {
        match effect {
            BuildEffect::Start(order) => self.start_build(*order),
            BuildEffect::Cancel(id) => {
                self.builds.deferred.retain(|order| order.environment != id);
                if let Some(is_cancelled) = self.builds.cancellations.remove(&id) {
                    is_cancelled.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    fn start_build(&mut self, order: BuildOrder) {
        if !self.builds.leftovers.is_empty() {
            self.builds.deferred.push(order);
            return;
        }
        let is_cancelled = Arc::new(AtomicBool::new(false));
        self.builds
            .cancellations
            .insert(order.environment, Arc::clone(&is_cancelled));
        let mut context = self.launch_context(order.launch.key.job);
        context.standby = None;
        let supervisor = BuildSupervisor {
            host: self.build_host(&order.launch),
            order,
            context,
            preparer: Arc::clone(&self.preparer),
            events: self.events.clone(),
            is_cancelled,
        };
        crate::blocking::spawn(move || supervisor.run());
    }

    fn build_host(&self, launch: &LaunchTask) -> BuildHost {
        let inventory = self.gpus.as_ref();
        let slots = inventory.into_iter().flat_map(|gpus| &gpus.slots);
        let reported = slots.filter_map(|gpu| gpu.identity.as_ref()?.compute_capability);
        let mut compute_capabilities = BTreeSet::from_iter(reported);
        if compute_capabilities.is_empty() {
            let models = self.node.gpus.iter().map(|gpu| gpu.model.as_str());
            compute_capabilities.extend(models.filter_map(compute_capability_of));
        }
        let request = recipe_of(launch).and_then(|recipe| recipe.build_request.as_ref());
        let min_bytes = match request {
            Some(request) if request.for_gpus => MIN_GPU_MEMORY_BYTES,
            _ => MIN_MEMORY_BYTES,
        };
        BuildHost {
            compute_capabilities,
            cuda_version: inventory.and_then(|gpus| gpus.driver.as_ref()?.cuda_version),
            cpus: u64::from(self.node.millicpu / 1_000),
            mem_bytes: launch.mem_bytes.max(min_bytes),
        }
    }

    pub(super) fn on_build_event(&mut self, event: BuildEvent) {
        match event {
            BuildEvent::Spawn {
                spawn,
                mem_bytes,
                waiter,
            } => {
                self.builds.waiters.insert(spawn.key, waiter);
                self.writers.set(spawn.key, true);
                let limits = CgroupLimits {
                    millicpu: self.node.millicpu,
                    reserved_millicpu: RESERVED_MILLICPU,
                    mem_bytes,
                    pids: self.task_pids,
                };
                self.keeper_requests
                    .push(Request::SpawnWithin { spawn, limits });
            }
            BuildEvent::Kill(key) => self.kill_build(key),
            BuildEvent::Ended {
                result,
                is_cancelled,
            } => {
                if !is_cancelled.load(Ordering::Relaxed) {
                    self.builds.cancellations.remove(&result.environment);
                    self.push_input(AgentInput::Build(BuildInput::Ended(result)));
                }
            }
        }
    }

    fn kill_build(&mut self, key: TaskKey) {
        self.keeper_requests.push(Request::Signal {
            key,
            kill: true,
            by_node: false,
        });
    }

    pub(super) fn on_build_exited(&mut self, key: TaskKey, exit: TaskExit) {
        self.writers.set(key, false);
        self.forget_task(key);
        if let Some(waiter) = self.builds.waiters.remove(&key) {
            let _ = waiter.send(exit);
        }
        self.builds.leftovers.remove(&key);
        self.start_deferred_builds();
    }

    fn start_deferred_builds(&mut self) {
        for order in std::mem::take(&mut self.builds.deferred) {
            self.start_build(order);
        }
    }

    /// Removes builds from the keeper's task list and kills them. The leader will order them again.
    pub(super) fn sweep_builds(&mut self, tasks: &mut Vec<AdoptedTask>) {
        for key in std::mem::take(&mut self.builds.waiters).into_keys() {
            self.writers.set(key, false);
            self.kill_build(key);
        }
        self.builds.leftovers.clear();
        for task in tasks.extract_if(.., |task| is_build(task.key)) {
            if matches!(task.phase, AdoptedPhase::Running { .. }) {
                self.kill_build(task.key);
                self.builds.leftovers.insert(task.key);
            } else {
                self.forget_task(task.key);
            }
        }
        self.start_deferred_builds();
        self.list_environments();
    }

    pub(super) fn list_environments(&mut self) {
        let cached = self.preparer.cache.environments();
        self.push_input(AgentInput::Build(BuildInput::Cached(cached)));
    }
}

struct BuildSupervisor {
    order: BuildOrder,
    host: BuildHost,
    context: LaunchContext,
    preparer: Arc<TaskPreparer>,
    events: EventSender,
    is_cancelled: Arc<AtomicBool>,
}

impl BuildSupervisor {
    fn run(self) {
        let mut result = BuildResult {
            environment: self.order.environment,
            ..BuildResult::default()
        };
        match self.obtain() {
            Ok(resolution) => result.resolution = resolution,
            Err(error) => {
                result.failure = Some(BuildFailure {
                    reason: error.to_string(),
                    node_fault: error.is_node_fault(),
                });
            }
        }
        let is_cancelled = Arc::clone(&self.is_cancelled);
        self.send(BuildEvent::Ended {
            result,
            is_cancelled,
        });
    }

    fn send(&self, event: BuildEvent) {
        self.events.send(AgentEvent::Build(event));
    }

    fn obtain(&self) -> Result<String, PrepareError> {
        let launch = &self.order.launch;
        let recipe =
            recipe_of(launch).ok_or_else(|| PrepareError::job_error("it has no recipe"))?;
        let sent_account = launch
            .setup
            .as_ref()
            .and_then(|setup| setup.account.as_ref());
        let account = self.preparer.accounts.resolve(&launch.user, sent_account)?;
        let account = account.as_ref();
        self.preparer
            .cache
            .obtain_environment(&self.order, recipe, account, |inputs| {
                let exit = self.run_process(recipe, inputs);
                for task_mounts in self.preparer.task_mounts() {
                    task_mounts.remove(launch.key);
                }
                self.check_exit(&exit?, account)
            })
    }

    fn run_process(&self, recipe: &BuildRecipe, inputs: &Path) -> Result<TaskExit, PrepareError> {
        let launch = build_launch(&self.order.launch, recipe, inputs, &self.host);
        // Drop the log of an earlier try.
        directories::remove(&self.context.layout.task_dir(launch.key))
            .map_err(PrepareError::node_error)?;
        let (_, spawn) = self.preparer.prepare(&launch, &self.context)?;
        let spawn = spawn.map_err(|error| PrepareError::node_error(error.reason))?;
        self.check_running(recipe, Duration::ZERO)?;
        let (waiter, exits) = mpsc::channel();
        self.send(BuildEvent::Spawn {
            spawn,
            mem_bytes: self.host.mem_bytes,
            waiter,
        });
        self.wait(recipe, &exits)
    }

    /// Waits even for a process that it has killed, so that nothing writes while its files are deleted.
    fn wait(
        &self,
        recipe: &BuildRecipe,
        exits: &Receiver<TaskExit>,
    ) -> Result<TaskExit, PrepareError> {
        let started = Instant::now();
        let mut verdict = Ok(());
        loop {
            match exits.recv_timeout(CHECK_INTERVAL) {
                Ok(exit) => return verdict.map(|()| exit),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(PrepareError::node_error(
                        "it has ended with the node's keeper",
                    ));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            if verdict.is_ok() {
                verdict = self.check_running(recipe, started.elapsed());
            }
            if verdict.is_err() {
                self.send(BuildEvent::Kill(self.order.launch.key));
            }
        }
    }

    fn check_running(&self, recipe: &BuildRecipe, elapsed: Duration) -> Result<(), PrepareError> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(PrepareError::node_error("it was cancelled"));
        }
        let timeout = Duration::from_millis(recipe.timeout_ms);
        if elapsed > timeout {
            let timeout = humantime::format_duration(timeout);
            return Err(PrepareError::job_error(format!(
                "it took longer than {timeout} (`setup.timeout`)"
            )));
        }
        self.preparer.cache.keep_disk_reserve()
    }

    fn check_exit(
        &self,
        exit: &TaskExit,
        account: Option<&UnixAccount>,
    ) -> Result<(), PrepareError> {
        if exit.code == 0 {
            return Ok(());
        }
        // A full disk explains any failure.
        self.preparer.cache.keep_disk_reserve()?;
        let mut output = Vec::new();
        for name in ["stdout.log", "stderr.log"] {
            let log = self
                .context
                .layout
                .task_dir(self.order.launch.key)
                .join(name);
            let read = || -> io::Result<Vec<u8>> { read_tail(open_regular(&log)?) };
            output.extend(as_account(account, read).flatten().unwrap_or_default());
        }
        let output = String::from_utf8_lossy(&output);
        let cause = format!("{}\n{}", without_pip_advice(&output), exit.reason);
        let reason = format!("exit code {}: {}", exit.code, output_tail(cause.as_bytes()));
        if exit.node_fault || matches!(exit.code, EXIT_MISSING_TOOL | EXIT_SIGKILL | EXIT_SIGTERM) {
            Err(PrepareError::node_error(reason))
        } else {
            Err(PrepareError::job_error(reason))
        }
    }
}
