//! The process of one task of a step: spawning it, forwarding its output, and collecting its exit status.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_host::terminal;
use berth_proto::step::CHUNK_BYTES;
use berth_proto::v1::{PlannedTask, TaskPlan, TerminalSize, from_tasks};
use berth_slurm::environment::EnvMap;
use berth_types::StepExit;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::sync::mpsc::UnboundedSender;

use super::super::host::CommandHost;
use super::mpi::MpiServer;
use super::{LauncherEvent, environment, send_to_srun};
use crate::step::streams::create_output_file;

pub(super) const TASK_PID: &str = "SLURM_TASK_PID";
const SCRIPT_CONTEXT: &str = "SLURM_SCRIPT_CONTEXT";
/// The longest pause in output after a task exits. Other processes may keep its pipes open for ever.
const DRAIN_TIMEOUT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};
const MAX_CHUNKS_AFTER_EXIT: u32 = 32;

pub(super) struct SpawnedTask {
    pub(super) pid: Pid,
    /// Set once the process has been waited for, after which its pid may be reused.
    is_reaped: Arc<AtomicBool>,
    terminal: Option<OwnedFd>,
    pub(super) input: Option<File>,
}

/// Starts all tasks, and returns them by rank. A task that cannot start exits at once, with the errno as its code.
pub(super) fn start_all(
    host: &CommandHost,
    plan: &TaskPlan,
    mpi: &mut MpiServer,
    events: &UnboundedSender<LauncherEvent>,
) -> BTreeMap<u32, SpawnedTask> {
    rustix::process::umask(rustix::fs::Mode::from_bits_truncate(plan.umask));
    super::super::rlimits::raise(|name| plan.limits.get(name).copied());
    if let Err(error) = std::env::set_current_dir(&plan.work_dir)
        && !plan.in_image
    {
        host.error(&format!(
            "couldn't chdir to `{}': {error}: going to /tmp instead",
            plan.work_dir
        ));
        let _ = std::env::set_current_dir("/tmp");
    }
    let mut processes = BTreeMap::new();
    let mut opened = BTreeSet::new();
    for task in &plan.tasks {
        let env = environment::for_task(&host.env, plan, task);
        match spawn_task(plan, task, env, (mpi, &mut opened), events.clone()) {
            Ok(process) => _ = processes.insert(task.rank, process),
            Err((context, error)) => {
                host.error(&format!("{context}: {error}"));
                let code = error.raw_os_error().map_or(1, i32::unsigned_abs);
                let _ = events.send(LauncherEvent::Exited(
                    task.rank,
                    StepExit {
                        code,
                        ..StepExit::default()
                    },
                ));
            }
        }
    }
    processes
}

fn spawn_task<'a>(
    plan: &TaskPlan,
    task: &'a PlannedTask,
    mut env: EnvMap,
    (mpi, opened): (&mut MpiServer, &mut BTreeSet<&'a str>),
    events: UnboundedSender<LauncherEvent>,
) -> Result<SpawnedTask, (String, io::Error)> {
    let failed = |context: &str| {
        let context = context.to_owned();
        move |error| (context, error)
    };
    if !plan.prolog.is_empty() {
        run_prolog(&plan.prolog, task.rank, &mut env).map_err(failed(&plan.prolog))?;
    }
    let (name, args) = task
        .command
        .split_first()
        .ok_or(("no command".to_owned(), io::ErrorKind::NotFound.into()))?;
    let mut command = Command::new(find_executable(name, &env));
    // The descriptor must stay open until the task has inherited it.
    let _mpi_fd = mpi
        .register_task(task.rank, &mut env)
        .map_err(failed("MPI"))?;
    for warning in berth_host::limits::apply(&mut command, |name| env.remove(name)) {
        crate::console::note(&format!("srun: warning: {warning}"));
    }
    command.args(args).env_clear().envs(&env);
    let terminal = connect_stdio(&mut command, task, plan.append, opened)?;
    let mut child = berth_host::exec_with_pid(&mut command, name, TASK_PID)
        .and_then(|()| command.spawn())
        .map_err(failed(&format!("execve(): {name}")))?;
    drop(command);
    let copy = || terminal.as_ref().and_then(|pty| pty.try_clone().ok());
    let outputs = [
        child.stdout.take().map(OwnedFd::from).or_else(copy),
        child.stderr.take().map(OwnedFd::from),
    ];
    let process = SpawnedTask {
        pid: Pid::from_child(&child),
        is_reaped: Arc::default(),
        input: child
            .stdin
            .take()
            .map(OwnedFd::from)
            .or_else(copy)
            .map(File::from),
        terminal,
    };
    let mut epilog = Command::new(&plan.epilog);
    epilog
        .env_clear()
        .envs(env)
        .env(SCRIPT_CONTEXT, "epilog_task")
        .env(TASK_PID, child.id().to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let rank = task.rank;
    let is_reaped = Arc::clone(&process.is_reaped);
    let epilog = Some(epilog).filter(|_| !plan.epilog.is_empty());
    // `srun` has already validated the timeout.
    let timeout = super::epilog_timeout(&plan.env).unwrap_or_default();
    std::thread::spawn(move || {
        let exit = wait_for_exit(child, rank, outputs, &is_reaped);
        // As in Slurm, a failing epilog does not change the task's exit code.
        if let Some(Err(reason)) = epilog.map(|epilog| run_epilog(epilog, timeout)) {
            crate::console::note(&format!("srun: error: TaskEpilog failed {reason}"));
        }
        events.send(LauncherEvent::Exited(rank, exit))
    });
    Ok(process)
}

/// Runs a task epilog. A timeout kills only the epilog itself; its children end with the step.
fn run_epilog(mut command: Command, timeout: Option<Duration>) -> Result<(), String> {
    let failed = |error| format!("to run: {error}");
    let mut child = command.spawn().map_err(failed)?;
    let start = Instant::now();
    let mut killed = String::new();
    while let Some(timeout) = timeout
        && child.try_wait().map_err(failed)?.is_none()
    {
        if start.elapsed() >= timeout {
            child.kill().map_err(failed)?;
            killed = format!(", killed after {} s", timeout.as_secs_f64());
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    match child.wait().map_err(failed)?.into_raw() {
        0 => Ok(()),
        status => Err(format!("status={status}{killed}")),
    }
}

/// A task whose prolog fails does not start.
fn run_prolog(file: &str, rank: u32, env: &mut EnvMap) -> io::Result<()> {
    let output = Command::new(file)
        .env_clear()
        .envs(&*env)
        .env(SCRIPT_CONTEXT, "prolog_task")
        .stderr(Stdio::inherit())
        .output()?;
    let text = environment::apply_prolog_output(&String::from_utf8_lossy(&output.stdout), env);
    send_to_srun(rank, from_tasks::Kind::Output(text.into()));
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "TaskProlog failed, {}",
            output.status
        )))
    }
}

/// Slurm also looks in the working directory, after `PATH`.
fn find_executable(name: &str, env: &EnvMap) -> std::path::PathBuf {
    let dirs = env
        .get("PATH")
        .into_iter()
        .flat_map(|path| path.split(':'))
        .chain(["."]);
    let mut files = dirs
        .filter(|_| !name.contains('/'))
        .map(|dir| std::path::Path::new(if dir.is_empty() { "." } else { dir }).join(name));
    let is_executable = |file: &std::path::PathBuf| {
        file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok()
    };
    files.find(is_executable).unwrap_or_else(|| name.into())
}

/// Sets up a command's standard streams. Returns the master side of its terminal, if it has one.
fn connect_stdio<'a>(
    command: &mut Command,
    task: &'a PlannedTask,
    append: bool,
    opened: &mut BTreeSet<&'a str>,
) -> Result<Option<OwnedFd>, (String, io::Error)> {
    if let Some(size) = task.terminal {
        let master = terminal::open((size.rows, size.columns))
            .and_then(|(master, slave)| terminal::attach(command, slave).map(|()| master));
        terminal::start_new_session(command, true);
        return master
            .map(Some)
            .map_err(|error| ("its terminal".to_owned(), error));
    }
    let mut stream = |file: &'a str, is_input: bool| {
        match (file, is_input) {
            ("", _) => Ok(Stdio::piped()),
            (_, true) => File::open(file).map(Stdio::from),
            (_, false) => create_output_file(file, !opened.insert(file) || append).map(Stdio::from),
        }
        .map_err(|error| (format!("Could not open {file}"), error))
    };
    command
        .stdin(stream(&task.input, true)?)
        .stdout(stream(&task.output, false)?)
        .stderr(stream(&task.error, false)?);
    Ok(None)
}

fn wait_for_exit(
    mut child: Child,
    rank: u32,
    outputs: [Option<OwnedFd>; 2],
    is_reaped: &AtomicBool,
) -> StepExit {
    let kinds = [from_tasks::Kind::Output, from_tasks::Kind::Error];
    let status = std::thread::scope(|scope| {
        for (output, kind) in outputs
            .into_iter()
            .zip(kinds)
            .filter_map(|(output, kind)| Some((output?, kind)))
        {
            scope.spawn(move || {
                forward_output(output.into(), is_reaped, |data| {
                    send_to_srun(rank, kind(data))
                })
            });
        }
        let status = child.wait();
        is_reaped.store(true, Ordering::Release);
        status
    });
    let number = |value: Option<i32>| value.map_or(0, i32::unsigned_abs);
    let (code, signal) = status.map_or((1, 0), |status| {
        (number(status.code()), number(status.signal()))
    });
    StepExit {
        code,
        signal,
        ..StepExit::default()
    }
}

fn forward_output(mut output: File, is_reaped: &AtomicBool, send: impl Fn(Bytes)) {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut late_chunks = 0;
    while late_chunks < MAX_CHUNKS_AFTER_EXIT {
        let was_reaped = is_reaped.load(Ordering::Acquire);
        match poll(
            &mut [PollFd::new(&output, PollFlags::IN)],
            Some(&DRAIN_TIMEOUT),
        ) {
            Ok(0) if was_reaped => return,
            Ok(0) | Err(_) => continue,
            Ok(_) => late_chunks += u32::from(was_reaped),
        }
        match output.read(&mut chunk) {
            Ok(bytes @ 1..) => send(Bytes::copy_from_slice(&chunk[..bytes])),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => return,
        }
    }
}

impl SpawnedTask {
    /// Signals the task itself, but not its children.
    pub(super) fn signal(&self, number: u32) {
        let signal = i32::try_from(number).ok().and_then(Signal::from_named_raw);
        if let Some(signal) = signal
            && !self.is_reaped.load(Ordering::Acquire)
        {
            // The task may have just exited.
            let _ = kill_process(self.pid, signal);
        }
    }

    /// Forwards `SIGTERM` to a task with a terminal, whose separate session misses signals to this process group. Adds
    /// `SIGHUP`, because a shell ignores `SIGTERM`.
    pub(super) fn forward_to_session(&self, signal: Signal) {
        if self.terminal.is_some()
            && signal == Signal::TERM
            && !self.is_reaped.load(Ordering::Acquire)
        {
            let _ = [Signal::HUP, signal].map(|signal| kill_process_group(self.pid, signal));
        }
    }

    pub(super) fn resize(&self, size: TerminalSize) {
        let _ = self
            .terminal
            .as_ref()
            .map(|pty| terminal::resize(pty, (size.rows, size.columns)));
    }
}
