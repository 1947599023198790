//! The order to the keeper that starts a task or a step: program, environment, and the way in.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use berth_agent_core::env::{LocalEnv, seen_gpus, task_env};
use berth_agent_core::{Prepared, TaskMemo};
use berth_proto::v1::PipeError;
use berth_proto::{run, step, v1};
use berth_types::{LaunchTask, Rank, TaskExit, TaskKey};
use rustix::fs::Access;

use super::accounts::login_env;
use super::agent::Agent;
use super::gpus::Gpus;
use super::pipes::Target;
use super::prepare::may;
use super::setup::{BERTH_INSIDE, secret_variables};
use super::steps::{self, Beside, Refusal};
use super::{devices, directories, ports};
use crate::acting::acting;
use crate::container::{self, IMAGE_PATH};
use crate::entry::relay;
use crate::keeper::orphans::environment_of;
use crate::keeper::protocol::{Request, SpawnRequest};
use crate::note::Note;
use crate::{program, python};

type Env = BTreeMap<String, String>;

impl Agent {
    /// How a task that is ready is started, or how it ends instead.
    pub(super) fn task_order(
        &self,
        launch: &LaunchTask,
        prepared: &Prepared,
        memo: &TaskMemo,
    ) -> Result<SpawnRequest, TaskExit> {
        let (key, work_dir) = (launch.key, &prepared.work_dir);
        let ends = |code, reason, node_fault| TaskExit {
            code,
            at_ms: self.clock.now_ms(),
            reason,
            node_fault,
        };
        let of_node =
            |error: io::Error| ends(-1, format!("the node cannot start it: {error}"), true);
        let has_note = self.preparer.needs_note(launch);
        let note = has_note
            .then(|| self.complete_note(launch, work_dir))
            .transpose()
            .map_err(of_node)?
            .unwrap_or_default();
        let mut env = self.environment(launch, prepared, &note);
        let is_fed = env.remove(run::INPUT).is_some() && key.rank == Rank(0);
        let terminal = env.remove(run::TERMINAL).filter(|_| key.rank == Rank(0));
        let mut args = launch.command.to_vec();
        if let Some(container) = &note.container {
            self.keep_for_steps(key, &env).map_err(of_node)?;
            (args, env) = container.wrap(&args, env, work_dir, terminal.is_some());
        }
        let (wanted, path) = (
            args.first().map_or("", String::as_str),
            env.get("PATH").map_or("", String::as_str),
        );
        let found = acting(note.account(), || {
            program::find(wanted, path, work_dir.as_ref())
        })
        .map_err(of_node)?;
        let mut program = found.map_err(|problem| ends(problem.code, problem.reason, false))?;
        if let Some(terminal) = &terminal {
            (args, program) = (
                self.at_terminal(terminal, &note, &program, &args),
                self.program.clone(),
            );
        } else if is_fed && !has_note {
            (args, program) = (self.door.feed(&program, &args), self.program.clone());
        }
        let request = SpawnRequest {
            key,
            program: program.display().to_string(),
            args,
            env: env.into_iter().collect(),
            work_dir: work_dir.clone(),
            task_dir: self.layout.task_dir(key).display().to_string(),
            fence: memo.fence,
            memo: serde_json::to_vec(memo).expect("plain data is JSON"),
            entry: has_note.then_some(note.entry),
        };
        Ok(match is_fed && terminal.is_none() {
            true => relay::through(
                &self.program,
                &self.layout,
                request,
                Some(self.door.clone()),
            ),
            false => request,
        })
    }

    /// Adds what is known only now.
    fn complete_note(&self, launch: &LaunchTask, work_dir: &str) -> io::Result<Note> {
        let mut note = Note::of(&self.layout, launch.key)?;
        if self.preparer.accounts.are_separate() && note.account().is_none() {
            return Err(io::Error::other("its account is not known any more"));
        }
        work_dir.clone_into(&mut note.entry.work_dir);
        if let (Ok(()), Some(gpus)) = (self.hides_devices, &self.gpus) {
            let own: Option<Vec<u32>> = seen_gpus(launch)
                .into_iter()
                .map(|gpu| gpus.minor(gpu))
                .collect();
            note.entry.hidden = devices::others(&own.ok_or_else(|| {
                io::Error::other("the driver has not told the device files of its GPUs")
            })?);
            note.entry.cover = self.layout.cover().display().to_string();
            note.save(&self.layout, launch.key)?;
        }
        Ok(note)
    }

    /// The whole environment of a task.
    fn environment(&self, launch: &LaunchTask, prepared: &Prepared, note: &Note) -> Env {
        let mut base = self.base_env.clone();
        base.extend(login_env(note.account()));
        if note.container.is_some() {
            base.retain(|name, _| ["HOME", "USER", "LOGNAME", "TZ"].contains(&name.as_str()));
            base.insert("PATH".into(), IMAGE_PATH.into());
        }
        let masters = &self.core.masters().addresses;
        if !masters.is_empty() && !launch.env.contains_key("BERTH_DIR") {
            base.insert("BERTH_ADDR".into(), masters.join(","));
        }
        base.extend(
            note.env
                .clone()
                .into_iter()
                .chain(secret_variables(launch).unwrap_or_default()),
        );
        // CUDA numbers only the GPUs that it can open.
        let sees_all = note.entry.hidden.is_empty() && note.container.is_none();
        let local = LocalEnv {
            base,
            socket: self.layout.task_socket().display().to_string(),
            checkpoint_dir: prepared.checkpoint_dir.clone(),
            resume_from: prepared
                .resume
                .as_ref()
                .map(|r| r.path.clone())
                .unwrap_or_default(),
            task_dir: self.layout.task_dir(launch.key).display().to_string(),
            gpu_uuids: self.gpu_uuids(),
            gpu_numbers: self
                .gpus
                .as_ref()
                .filter(|_| sees_all)
                .and_then(Gpus::cuda_numbers)
                .unwrap_or_default(),
        };
        let mut env = task_env(launch, &local);
        python::offer(&self.layout.python(), &mut env);
        // Whatever `PATH` a job brings, `berth` works in it where the node has it.
        let programs = note
            .container
            .as_ref()
            .map_or(self.program.parent(), |_| Some(BERTH_INSIDE.as_ref()));
        if let (Some(path), Some(dir)) = (env.get_mut("PATH"), programs) {
            path.push(':');
            path.push_str(&dir.to_string_lossy());
        }
        env
    }

    /// No process of a container has the environment from which it was made. It may have secrets, so it lies with them.
    fn kept_environment(&self, key: TaskKey) -> PathBuf {
        self.preparer.secrets.of(key).join("environment")
    }

    fn keep_for_steps(&self, key: TaskKey, env: &Env) -> io::Result<()> {
        let mut file = std::fs::File::options()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(self.kept_environment(key))?;
        file.write_all(&serde_json::to_vec(&Vec::from_iter(env))?)
    }

    /// What a step inherits of a running task: environment and working directory.
    fn inherited(
        &self,
        key: TaskKey,
        note: &Note,
    ) -> Result<(Vec<(String, String)>, String), Refusal> {
        let not_here = || {
            Refusal::new(
                PipeError::NotFound,
                format!("task {} of job {} does not run here", key.rank, key.job),
            )
        };
        let pid = self.core.first_process(key).ok_or_else(not_here)?;
        let kept = |container| {
            let mut env: Vec<_> =
                serde_json::from_slice(&std::fs::read(self.kept_environment(key)).ok()?).ok()?;
            env.push((
                container::TOLD.to_owned(),
                serde_json::to_string(container).ok()?,
            ));
            Some((env, note.entry.work_dir.clone()))
        };
        let found = note.container.as_ref().map_or_else(
            || {
                environment_of(
                    pid,
                    key,
                    note.uid()
                        .or(self.preparer.accounts.are_separate().then_some(0)),
                    &self.layout.tasks(),
                )
            },
            kept,
        );
        found.ok_or_else(|| {
            Refusal::new(
                PipeError::Node,
                "the environment of its first process cannot be read",
            )
        })
    }

    /// Where a pipe leads. A step that is not there yet is started.
    pub(super) fn target(&mut self, request: &v1::OpenPipe) -> Result<Target, Refusal> {
        let not_found = |text: &str| Refusal::new(PipeError::NotFound, text);
        let of_node = |error: io::Error| {
            Refusal::new(
                PipeError::Node,
                format!("the task's files cannot be used: {error}"),
            )
        };
        let Some(Ok(key)) = request.key.map(TaskKey::try_from) else {
            return Err(not_found("no task is named"));
        };
        let note = Note::of(&self.layout, key).map_err(of_node)?;
        if self.preparer.accounts.are_separate()
            && note.account().is_none()
            && self.core.first_process(key).is_none()
        {
            return Err(not_found("the task does not run here"));
        }
        match &request.target {
            Some(v1::open_pipe::Target::Port(port)) => {
                let port = u16::try_from(*port).map_err(|_| not_found("there is no such port"))?;
                ports::find(key.job, note.uid(), port, &self.layout.tasks()).map(Target::Port)
            }
            Some(v1::open_pipe::Target::Step(step)) => {
                directories::give(&self.layout.steps(note.uid()), note.account())
                    .map_err(of_node)?;
                let task = Beside {
                    key,
                    note: &note,
                    found: self.inherited(key, &note),
                };
                let order = acting(note.account(), || {
                    steps::order(&self.layout, &self.program, self.idle, task, step)
                })
                .map_err(of_node)??;
                if let Some(why) = order.as_ref().and_then(|_| self.refusal_of_step(&note)) {
                    return Err(Refusal::new(PipeError::Node, why));
                }
                self.keeper_requests
                    .extend(order.map(|order| Request::SpawnBeside(Box::new(order))));
                Ok(Target::Step(
                    self.layout.step_socket(note.uid(), &step.id),
                    note.uid(),
                ))
            }
            None => Err(not_found("neither a step nor a port is named")),
        }
    }

    /// Why no step can start beside a task.
    fn refusal_of_step(&self, note: &Note) -> Option<String> {
        if !self.starts_steps {
            let text = "tasks of this node are held by a program of an older version: once none runs there, restart \
                        it with `berth-agent keeper-stop`";
            return Some(text.to_owned());
        }
        let program = self.program.display().to_string();
        let account = note.account()?;
        let may_run = acting(Some(account), || may(&program, Access::EXEC_OK)).flatten();
        let closed = |error| format!("accounts cannot run {program}, which holds steps: {error}");
        let locked = self.preparer.accounts.refusal_of(account);
        locked.or_else(|| may_run.err().map(closed))
    }

    /// Arguments with which this binary runs a task's program at a terminal. `told` is [`run::TERMINAL`].
    fn at_terminal(
        &self,
        told: &str,
        note: &Note,
        program: &Path,
        command: &[String],
    ) -> Vec<String> {
        let mut told = told.split_whitespace();
        let id = told
            .next()
            .filter(|id| step::is_id(id))
            .unwrap_or("task00000");
        let mut cells = |default: u16| {
            let cells = told.next().and_then(|cells| cells.parse().ok());
            cells.unwrap_or(default).to_string()
        };
        let socket = self.layout.step_socket(note.uid(), id);
        // If it cannot be made, the step says so.
        let _ = directories::give(&self.layout.steps(note.uid()), note.account());
        let idle = format!("{}s", self.idle.as_secs());
        let mut args = vec!["berth-agent".to_owned(), "step".to_owned()];
        args.extend(["--socket".to_owned(), socket.display().to_string()]);
        args.extend(["--idle".to_owned(), idle, "--terminal".to_owned()]);
        args.extend([cells(24), cells(80)]);
        args.extend(["--program".to_owned(), program.display().to_string()]);
        args.push("--".to_owned());
        args.extend_from_slice(command);
        args
    }
}
