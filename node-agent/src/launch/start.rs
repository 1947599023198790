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

use crate::acting::acting;
use crate::attach::pipes::Target;
use crate::attach::ports;
use crate::attach::steps::{self, Beside, Refusal};
use crate::daemon::agent::Agent;
use crate::entry::relay;
use crate::gpu::inventory::Gpus;
use crate::keeper::orphans::environment_of;
use crate::keeper::protocol::{Request, SpawnRequest};
use crate::launch::accounts::login_env;
use crate::launch::container::{self, IMAGE_PATH};
use crate::launch::devices;
use crate::launch::prepare::may;
use crate::launch::program;
use crate::launch::python;
use crate::launch::setup::{BERTH_INSIDE, secret_variables};
use crate::task::directories;
use crate::task::manifest::TaskManifest;

type Env = BTreeMap<String, String>;

impl Agent {
    /// How a task that is ready is started, or how it ends instead.
    pub(crate) fn task_order(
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
        let has_manifest = self.preparer.needs_manifest(launch);
        let manifest = has_manifest
            .then(|| self.complete_manifest(launch, work_dir))
            .transpose()
            .map_err(of_node)?
            .unwrap_or_default();
        let mut env = self.environment(launch, prepared, &manifest);
        let is_fed = env.remove(run::INPUT).is_some() && key.rank == Rank(0);
        let terminal = env.remove(run::TERMINAL).filter(|_| key.rank == Rank(0));
        let mut args = launch.command.to_vec();
        if let Some(container) = &manifest.container {
            self.keep_for_steps(key, &env).map_err(of_node)?;
            (args, env) = container.wrap(&args, env, work_dir, terminal.is_some());
        }
        let (wanted, path) = (
            args.first().map_or("", String::as_str),
            env.get("PATH").map_or("", String::as_str),
        );
        let found = acting(manifest.account(), || {
            program::find(wanted, path, work_dir.as_ref())
        })
        .map_err(of_node)?;
        let mut program = found.map_err(|problem| ends(problem.code, problem.reason, false))?;
        if let Some(terminal) = &terminal {
            (args, program) = (
                self.at_terminal(terminal, &manifest, &program, &args),
                self.program.clone(),
            );
        } else if is_fed && !has_manifest {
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
            entry: has_manifest.then_some(manifest.entry),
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
    fn complete_manifest(&self, launch: &LaunchTask, work_dir: &str) -> io::Result<TaskManifest> {
        let mut manifest = TaskManifest::of(&self.layout, launch.key)?;
        if self.preparer.accounts.are_separate() && manifest.account().is_none() {
            return Err(io::Error::other("its account is not known any more"));
        }
        work_dir.clone_into(&mut manifest.entry.work_dir);
        if let (Ok(()), Some(gpus)) = (self.hides_devices, &self.gpus) {
            let own: Option<Vec<u32>> = seen_gpus(launch)
                .into_iter()
                .map(|gpu| gpus.minor(gpu))
                .collect();
            manifest.entry.hidden = devices::others(&own.ok_or_else(|| {
                io::Error::other("the driver has not told the device files of its GPUs")
            })?);
            manifest.entry.cover = self.layout.cover().display().to_string();
            manifest.save(&self.layout, launch.key)?;
        }
        Ok(manifest)
    }

    /// The whole environment of a task.
    fn environment(
        &self,
        launch: &LaunchTask,
        prepared: &Prepared,
        manifest: &TaskManifest,
    ) -> Env {
        let mut base = self.base_env.clone();
        base.extend(login_env(manifest.account()));
        if manifest.container.is_some() {
            base.retain(|name, _| ["HOME", "USER", "LOGNAME", "TZ"].contains(&name.as_str()));
            base.insert("PATH".into(), IMAGE_PATH.into());
        }
        let masters = &self.core.masters().addresses;
        if !masters.is_empty() && !launch.env.contains_key("BERTH_DIR") {
            base.insert("BERTH_ADDR".into(), masters.join(","));
        }
        base.extend(
            manifest
                .env
                .clone()
                .into_iter()
                .chain(secret_variables(launch).unwrap_or_default()),
        );
        // CUDA numbers only the GPUs that it can open.
        let sees_all = manifest.entry.hidden.is_empty() && manifest.container.is_none();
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
        let programs = manifest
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
        manifest: &TaskManifest,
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
            Some((env, manifest.entry.work_dir.clone()))
        };
        let found = manifest.container.as_ref().map_or_else(
            || {
                environment_of(
                    pid,
                    key,
                    manifest
                        .uid()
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
    pub(crate) fn target(&mut self, request: &v1::OpenPipe) -> Result<Target, Refusal> {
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
        let manifest = TaskManifest::of(&self.layout, key).map_err(of_node)?;
        if self.preparer.accounts.are_separate()
            && manifest.account().is_none()
            && self.core.first_process(key).is_none()
        {
            return Err(not_found("the task does not run here"));
        }
        match &request.target {
            Some(v1::open_pipe::Target::Port(port)) => {
                let port = u16::try_from(*port).map_err(|_| not_found("there is no such port"))?;
                ports::find(key.job, manifest.uid(), port, &self.layout.tasks()).map(Target::Port)
            }
            Some(v1::open_pipe::Target::Step(step)) => {
                directories::give(&self.layout.steps(manifest.uid()), manifest.account())
                    .map_err(of_node)?;
                let task = Beside {
                    key,
                    manifest: &manifest,
                    found: self.inherited(key, &manifest),
                };
                let order = acting(manifest.account(), || {
                    steps::order(&self.layout, &self.program, self.idle, task, step)
                })
                .map_err(of_node)??;
                if let Some(why) = order.as_ref().and_then(|_| self.refusal_of_step(&manifest)) {
                    return Err(Refusal::new(PipeError::Node, why));
                }
                self.keeper_requests
                    .extend(order.map(|order| Request::SpawnBeside(Box::new(order))));
                Ok(Target::Step(
                    self.layout.step_socket(manifest.uid(), &step.id),
                    manifest.uid(),
                ))
            }
            None => Err(not_found("neither a step nor a port is named")),
        }
    }

    /// Why no step can start beside a task.
    fn refusal_of_step(&self, manifest: &TaskManifest) -> Option<String> {
        if !self.starts_steps {
            let text = "tasks of this node are held by a program of an older version: once none runs there, restart \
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

    /// Arguments with which this binary runs a task's program at a terminal. `told` is [`run::TERMINAL`].
    fn at_terminal(
        &self,
        told: &str,
        manifest: &TaskManifest,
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
        let socket = self.layout.step_socket(manifest.uid(), id);
        // If it cannot be made, the step says so.
        let _ = directories::give(&self.layout.steps(manifest.uid()), manifest.account());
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
