//! Resolves the destination of a pipe, starting the step if necessary. All functions here block.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::v1::{self, PipeError};
use berth_types::{BusyCause, TaskKey};
use rustix::fs::Access;

use super::ports;
use super::steps::{self, AttachError, ParentTask};
use crate::daemon::event::{AgentEvent, EventSender};
use crate::impersonate::as_account;
use crate::keeper::orphans::task_environment;
use crate::launch::container;
use crate::launch::prepare::{TaskPreparer, check_access};
use crate::task::directories;
use crate::task::manifest::TaskManifest;

/// The pause before each attempt to read a process's environment, which is empty in the middle of an exec.
const ENV_READ_PAUSES_MS: [u64; 5] = [0, 2, 10, 50, 200];

/// The destination of a pipe. `uid` is the account that must be listening; `None` for the agent's own.
#[derive(Debug)]
pub(super) enum PipeTarget {
    Step {
        socket: PathBuf,
        uid: Option<u32>,
    },
    /// The task's standard input.
    Input {
        task_dir: PathBuf,
        uid: Option<u32>,
    },
    Port(SocketAddr),
}

/// A caller's request, with a snapshot of the event loop's state at its arrival.
#[derive(Clone, Debug)]
pub(crate) struct TargetLookup {
    pub(crate) request: v1::OpenPipe,
    /// The task's root process, if it is running.
    pub(crate) pid: Option<u32>,
    pub(crate) preparer: Arc<TaskPreparer>,
    /// Path of the agent's binary.
    pub(crate) program: PathBuf,
    /// The idle timeout for a step's terminal.
    pub(crate) terminal_idle: Duration,
    /// False for a keeper of an older version.
    pub(crate) keeper_starts_steps: bool,
    pub(crate) events: EventSender,
}

fn not_found(text: &str) -> AttachError {
    AttachError::new(PipeError::NotFound, text)
}

fn file_error(error: io::Error) -> AttachError {
    let text = format!("the task's files cannot be used: {error}");
    AttachError::new(PipeError::Node, text)
}

impl TargetLookup {
    pub(super) fn key(&self) -> Option<TaskKey> {
        TaskKey::try_from(self.request.key?).ok()
    }

    pub(super) fn resolve(&self) -> Result<PipeTarget, AttachError> {
        let layout = &self.preparer.layout;
        let key = self.key().ok_or_else(|| not_found("no task is named"))?;
        let manifest = TaskManifest::load(layout, key).map_err(file_error)?;
        let uid = manifest.uid();
        // An unknown task has a default manifest without a uid, which would bypass the ownership checks below.
        if self.preparer.accounts.is_per_user() && uid.is_none() && self.pid.is_none() {
            return Err(not_found("the task does not run here"));
        }
        let is_input = |id| manifest.input.as_ref().is_some_and(|input| input.id == id);
        match &self.request.target {
            Some(v1::open_pipe::Target::Port(port)) => {
                let port = u16::try_from(*port).map_err(|_| not_found("there is no such port"))?;
                ports::find_listener(key.job, uid, port, &layout.tasks_dir()).map(PipeTarget::Port)
            }
            Some(v1::open_pipe::Target::Step(step)) if is_input(step.id.as_str()) => {
                let task_dir = layout.task_dir(key);
                Ok(PipeTarget::Input { task_dir, uid })
            }
            Some(v1::open_pipe::Target::Step(step)) => {
                self.start_step(key, &manifest, step)?;
                let socket = layout.step_socket(uid, &step.id);
                Ok(PipeTarget::Step { socket, uid })
            }
            None => Err(not_found("neither a step nor a port is named")),
        }
    }

    /// Starts the step, unless it already exists.
    fn start_step(
        &self,
        key: TaskKey,
        manifest: &TaskManifest,
        step: &v1::StepOf,
    ) -> Result<(), AttachError> {
        let layout = &self.preparer.layout;
        let account = manifest.account();
        directories::create_owned(&layout.steps_dir(manifest.uid()), account)
            .map_err(file_error)?;
        let task = ParentTask {
            key,
            manifest,
            inherited: self.inherited_env(key, manifest),
        };
        // A step with its own image needs the task's GPU list, which `spawn_request` narrows to the step's share.
        let mut container = None;
        let mut task_gpus = String::new();
        if let Some(image) = &step.image
            && step.start
            && let Ok((env, _)) = &task.inherited
        {
            container = Some(self.step_container(key, image, manifest)?);
            if let Some((_, gpus)) = env.iter().find(|(name, _)| name == steps::VISIBLE_GPUS_VAR) {
                task_gpus.clone_from(gpus);
            }
        }

        let build = || steps::spawn_request(layout, &self.program, self.terminal_idle, task, step);
        let Some(mut request) = as_account(account, build).map_err(file_error)?? else {
            return Ok(());
        };
        // Checked only now, so that a caller can always reconnect to an existing step.
        if let Some(reason) = self.step_start_error(manifest) {
            return Err(AttachError::new(PipeError::Node, reason));
        }
        if let Some(container) = container {
            request.env = self
                .preparer
                .step_environment(&container, request.env, &task_gpus);
        }
        self.events.send(AgentEvent::StartStep(Box::new(request)));
        Ok(())
    }

    fn step_container(
        &self,
        key: TaskKey,
        image: &v1::StepImage,
        manifest: &TaskManifest,
    ) -> Result<container::ContainerSpec, AttachError> {
        match self.preparer.step_container(key, image, manifest) {
            Ok(Some(container)) => Ok(container),
            Ok(None) => Err(AttachError::new(
                PipeError::Busy,
                BusyCause::FETCHING_MESSAGE,
            )),
            Err(reason) => Err(not_found(&reason)),
        }
    }

    /// The environment and working directory that a step inherits from a running task.
    fn inherited_env(
        &self,
        key: TaskKey,
        manifest: &TaskManifest,
    ) -> Result<(Vec<(String, String)>, String), AttachError> {
        let not_here = format!("task {} of job {} does not run here", key.rank, key.job);
        let pid = self.pid.ok_or_else(|| not_found(&not_here))?;
        let from_image = |container| {
            let file = std::fs::read(self.preparer.image_env_file(key)).ok()?;
            let mut env: Vec<_> = serde_json::from_slice(&file).ok()?;
            let container = serde_json::to_string(container).ok()?;
            env.push((container::CONTAINER_VARIABLE.to_owned(), container));
            Some((env, manifest.exec_setup.work_dir.clone()))
        };
        // With per-user accounts, a task without a uid runs as root. Another user's process must not pass for it.
        let root_uid = self.preparer.accounts.is_per_user().then_some(0);
        let tasks = self.preparer.layout.tasks_dir();
        let found = match &manifest.container {
            Some(container) => from_image(container),
            None => ENV_READ_PAUSES_MS.into_iter().find_map(|pause_ms| {
                std::thread::sleep(Duration::from_millis(pause_ms));
                task_environment(pid, key, manifest.uid().or(root_uid), &tasks)
            }),
        };
        let unreadable = "the environment of its first process cannot be read";
        found.ok_or_else(|| AttachError::new(PipeError::Node, unreadable))
    }

    /// Returns the reason, if any, why no step can start in this task. The agent's own account needs no checks.
    fn step_start_error(&self, manifest: &TaskManifest) -> Option<String> {
        if !self.keeper_starts_steps {
            let text = "tasks of this node run under a keeper of an older version: once none runs there, restart \
                        it with `berth-agent keeper-stop`";
            return Some(text.to_owned());
        }
        let program = self.program.display().to_string();
        let account = manifest.account()?;
        let may_run =
            as_account(Some(account), || check_access(&program, Access::EXEC_OK)).flatten();
        if let Some(reason) = self.preparer.accounts.refusal_reason(account) {
            return Some(reason);
        }
        may_run
            .err()
            .map(|error| format!("accounts cannot run {program}, which hosts steps: {error}"))
    }
}
