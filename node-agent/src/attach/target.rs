//! Where a pipe leads. A step that is not there yet is started. Everything here blocks.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::v1::{self, PipeError};
use berth_types::TaskKey;
use rustix::fs::Access;

use super::ports;
use super::steps::{self, Beside, Refusal};
use crate::daemon::event::{Event, EventSender};
use crate::impersonate::acting;
use crate::keeper::orphans::environment_of;
use crate::launch::container;
use crate::launch::prepare::{Preparer, may};
use crate::task::directories;
use crate::task::manifest::TaskManifest;

/// The other end of a pipe. Accounts are those that must be listening there.
#[derive(Debug)]
pub(super) enum Target {
    /// Its socket.
    Step(PathBuf, Option<u32>),
    /// The directory of the task that reads it.
    Input(PathBuf, Option<u32>),
    Port(SocketAddr),
}

/// A caller's request, with what the event loop knew when it came.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) request: v1::OpenPipe,
    /// The task's first process, if it runs.
    pub(crate) pid: Option<u32>,
    pub(crate) preparer: Arc<Preparer>,
    /// This binary.
    pub(crate) program: PathBuf,
    pub(crate) terminal_idle: Duration,
    /// False for a keeper of an older version.
    pub(crate) keeper_starts_steps: bool,
    pub(crate) out: EventSender,
}

fn not_found(text: &str) -> Refusal {
    Refusal::new(PipeError::NotFound, text)
}

fn of_node(error: io::Error) -> Refusal {
    let text = format!("the task's files cannot be used: {error}");
    Refusal::new(PipeError::Node, text)
}

impl Lookup {
    pub(super) fn key(&self) -> Option<TaskKey> {
        TaskKey::try_from(self.request.key?).ok()
    }

    pub(super) fn target(&self) -> Result<Target, Refusal> {
        let layout = &self.preparer.layout;
        let key = self.key().ok_or_else(|| not_found("no task is named"))?;
        let manifest = TaskManifest::of(layout, key).map_err(of_node)?;
        let uid = manifest.uid();
        if self.preparer.accounts.are_separate() && uid.is_none() && self.pid.is_none() {
            return Err(not_found("the task does not run here"));
        }
        let is_input = |id| manifest.input.as_ref().is_some_and(|input| input.id == id);
        match &self.request.target {
            Some(v1::open_pipe::Target::Port(port)) => {
                let port = u16::try_from(*port).map_err(|_| not_found("there is no such port"))?;
                ports::find(key.job, uid, port, &layout.tasks()).map(Target::Port)
            }
            Some(v1::open_pipe::Target::Step(step)) if is_input(step.id.as_str()) => {
                Ok(Target::Input(layout.task_dir(key), uid))
            }
            Some(v1::open_pipe::Target::Step(step)) => {
                self.start_step(key, &manifest, step)?;
                Ok(Target::Step(layout.step_socket(uid, &step.id), uid))
            }
            None => Err(not_found("neither a step nor a port is named")),
        }
    }

    /// Unless it is there.
    fn start_step(
        &self,
        key: TaskKey,
        manifest: &TaskManifest,
        step: &v1::StepOf,
    ) -> Result<(), Refusal> {
        let (layout, account) = (&self.preparer.layout, manifest.account());
        directories::give(&layout.steps(manifest.uid()), account).map_err(of_node)?;
        let task = Beside {
            key,
            manifest,
            found: self.inherited(key, manifest),
        };
        let image = step
            .image
            .as_ref()
            .filter(|_| step.start && task.found.is_ok());
        let container = image
            .map(|image| self.container_of(key, image, manifest))
            .transpose()?;
        let visible = task
            .found
            .iter()
            .flat_map(|(env, _)| env)
            .find(|(name, _)| name == steps::GPUS);
        let visible = visible.map(|(_, names)| names.clone()).unwrap_or_default();
        let order = || steps::order(layout, &self.program, self.terminal_idle, task, step);
        let Some(mut order) = acting(account, order).map_err(of_node)?? else {
            return Ok(());
        };
        if let Some(why) = self.refusal_of_step(manifest) {
            return Err(Refusal::new(PipeError::Node, why));
        }
        if let Some(container) = container {
            order.env = self
                .preparer
                .step_environment(&container, order.env, &visible);
        }
        self.out.send(Event::StartStep(Box::new(order)));
        Ok(())
    }

    fn container_of(
        &self,
        key: TaskKey,
        image: &v1::StepImage,
        manifest: &TaskManifest,
    ) -> Result<container::Container, Refusal> {
        let found = self
            .preparer
            .step_container(key, image, manifest)
            .map_err(|why| not_found(&why))?;
        found.ok_or_else(|| Refusal::new(PipeError::Busy, "its image is being fetched"))
    }

    /// What a step inherits of a running task: environment and working directory.
    fn inherited(
        &self,
        key: TaskKey,
        manifest: &TaskManifest,
    ) -> Result<(Vec<(String, String)>, String), Refusal> {
        let not_here = format!("task {} of job {} does not run here", key.rank, key.job);
        let pid = self.pid.ok_or_else(|| not_found(&not_here))?;
        let of_image = |container| {
            let file = std::fs::read(self.preparer.image_env_file(key)).ok()?;
            let mut env: Vec<_> = serde_json::from_slice(&file).ok()?;
            let container = serde_json::to_string(container).ok()?;
            env.push((container::TOLD.to_owned(), container));
            Some((env, manifest.entry.work_dir.clone()))
        };
        let root = self.preparer.accounts.are_separate().then_some(0);
        let tasks = self.preparer.layout.tasks();
        let found = match &manifest.container {
            Some(container) => of_image(container),
            // A process that is in the middle of an exec has none.
            None => [0, 2, 10, 50, 200].into_iter().find_map(|pause_ms| {
                std::thread::sleep(Duration::from_millis(pause_ms));
                environment_of(pid, key, manifest.uid().or(root), &tasks)
            }),
        };
        let unread = "the environment of its first process cannot be read";
        found.ok_or_else(|| Refusal::new(PipeError::Node, unread))
    }

    /// Why no step can start beside a task.
    fn refusal_of_step(&self, manifest: &TaskManifest) -> Option<String> {
        if !self.keeper_starts_steps {
            let text = "tasks of this node run under a keeper of an older version: once none runs there, restart \
                        it with `berth-agent keeper-stop`";
            return Some(text.to_owned());
        }
        let program = self.program.display().to_string();
        let account = manifest.account()?;
        let may_run = acting(Some(account), || may(&program, Access::EXEC_OK)).flatten();
        let closed = |error| format!("accounts cannot run {program}, which holds steps: {error}");
        let locked = self.preparer.accounts.refusal_of(account);
        locked.or_else(|| may_run.err().map(closed))
    }
}
