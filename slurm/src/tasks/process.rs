//! One task of a step: its start, its output and its end.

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
use berth_slurm::environment::Env;
use berth_types::StepExit;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::sync::mpsc::UnboundedSender;

use super::super::host::Host;
use super::mpi::Mpi;
use super::{Event, environment, tell};
use crate::step::streams::create;

pub(super) const TASK_PID: &str = "SLURM_TASK_PID";
const CONTEXT: &str = "SLURM_SCRIPT_CONTEXT";
/// How long output may pause after a task's end, and how many pieces of it may follow: others may have its files open for ever.
const LATE: (Timespec, u32) = (
    Timespec {
        tv_sec: 0,
        tv_nsec: 200_000_000,
    },
    32,
);

pub(super) struct Program {
    pub(super) pid: Pid,
    /// It has been waited for, so its number may be another's.
    is_over: Arc<AtomicBool>,
    terminal: Option<OwnedFd>,
    pub(super) input: Option<File>,
}

/// By rank. One that cannot start is over at once, with the number of the error as its code.
pub(super) fn start_all(
    host: &Host,
    plan: &TaskPlan,
    mpi: &mut Mpi,
    events: &UnboundedSender<Event>,
) -> BTreeMap<u32, Program> {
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
    let (mut programs, mut opened) = (BTreeMap::new(), BTreeSet::new());
    for task in &plan.tasks {
        let env = environment::of_task(&host.env, plan, task);
        match start(plan, task, env, (mpi, &mut opened), events.clone()) {
            Ok(program) => _ = programs.insert(task.rank, program),
            Err((what, error)) => {
                host.error(&format!("{what}: {error}"));
                let code = error.raw_os_error().map_or(1, i32::unsigned_abs);
                let _ = events.send(Event::Exited(
                    task.rank,
                    StepExit {
                        code,
                        ..StepExit::default()
                    },
                ));
            }
        }
    }
    programs
}

fn start<'a>(
    plan: &TaskPlan,
    task: &'a PlannedTask,
    mut env: Env,
    (mpi, opened): (&mut Mpi, &mut BTreeSet<&'a str>),
    events: UnboundedSender<Event>,
) -> Result<Program, (String, io::Error)> {
    let failed = |what: &str| {
        let what = what.to_owned();
        move |error| (what, error)
    };
    if !plan.prolog.is_empty() {
        run_prolog(&plan.prolog, task.rank, &mut env).map_err(failed(&plan.prolog))?;
    }
    let (name, args) = task
        .command
        .split_first()
        .ok_or(("no command".to_owned(), io::ErrorKind::NotFound.into()))?;
    let mut command = Command::new(find(name, &env));
    // It is open until the task has it.
    let _door = mpi.join(task.rank, &mut env).map_err(failed("MPI"))?;
    for warning in berth_host::limits::apply(&mut command, |name| env.remove(name)) {
        crate::console::note(&format!("srun: warning: {warning}"));
    }
    command.args(args).env_clear().envs(&env);
    let terminal = connect(&mut command, task, plan.append, opened)?;
    let mut child = berth_host::exec_with_pid(&mut command, name, TASK_PID)
        .and_then(|()| command.spawn())
        .map_err(failed(&format!("execve(): {name}")))?;
    drop(command);
    let copy = || terminal.as_ref().and_then(|own| own.try_clone().ok());
    let outputs = [
        child.stdout.take().map(OwnedFd::from).or_else(copy),
        child.stderr.take().map(OwnedFd::from),
    ];
    let program = Program {
        pid: Pid::from_child(&child),
        is_over: Arc::default(),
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
        .env(CONTEXT, "epilog_task")
        .env(TASK_PID, child.id().to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let (rank, is_over) = (task.rank, Arc::clone(&program.is_over));
    let epilog = Some(epilog).filter(|_| !plan.epilog.is_empty());
    // `srun` has checked it.
    let timeout = super::epilog_timeout(&plan.env).unwrap_or_default();
    std::thread::spawn(move || {
        let exit = see_through(child, rank, outputs, &is_over);
        // The task's exit code stays, as under Slurm.
        if let Some(Err(why)) = epilog.map(|epilog| run_epilog(epilog, timeout)) {
            crate::console::note(&format!("srun: error: TaskEpilog failed {why}"));
        }
        events.send(Event::Exited(rank, exit))
    });
    Ok(program)
}

/// Its children end with the step.
fn run_epilog(mut command: Command, timeout: Option<Duration>) -> Result<(), String> {
    let failed = |error| format!("to run: {error}");
    let (mut child, began) = (command.spawn().map_err(failed)?, Instant::now());
    let mut killed = String::new();
    while let Some(timeout) = timeout
        && child.try_wait().map_err(failed)?.is_none()
    {
        if began.elapsed() >= timeout {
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
fn run_prolog(file: &str, rank: u32, env: &mut Env) -> io::Result<()> {
    let printed = Command::new(file)
        .env_clear()
        .envs(&*env)
        .env(CONTEXT, "prolog_task")
        .stderr(Stdio::inherit())
        .output()?;
    let text = environment::follow_prolog(&String::from_utf8_lossy(&printed.stdout), env);
    tell(rank, from_tasks::Kind::Output(text.into()));
    match printed.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "TaskProlog failed, {}",
            printed.status
        ))),
    }
}

/// Slurm also looks in the working directory, after `PATH`.
fn find(name: &str, env: &Env) -> std::path::PathBuf {
    let dirs = env
        .get("PATH")
        .into_iter()
        .flat_map(|path| path.split(':'))
        .chain(["."]);
    let mut files = dirs
        .filter(|_| !name.contains('/'))
        .map(|dir| std::path::Path::new(if dir.is_empty() { "." } else { dir }).join(name));
    let runs = |file: &std::path::PathBuf| {
        file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok()
    };
    files.find(runs).unwrap_or_else(|| name.into())
}

/// Gives a command its standard streams. Returns this side of its terminal, if it has one.
fn connect<'a>(
    command: &mut Command,
    task: &'a PlannedTask,
    append: bool,
    opened: &mut BTreeSet<&'a str>,
) -> Result<Option<OwnedFd>, (String, io::Error)> {
    if let Some(size) = task.terminal {
        let ours = terminal::open((size.rows, size.columns))
            .and_then(|(ours, theirs)| terminal::attach(command, theirs).map(|()| ours));
        terminal::own_session(command, true);
        return ours
            .map(Some)
            .map_err(|error| ("its terminal".to_owned(), error));
    }
    let mut stream = |file: &'a str, is_input: bool| {
        match (file, is_input) {
            ("", _) => Ok(Stdio::piped()),
            (_, true) => File::open(file).map(Stdio::from),
            (_, false) => create(file, !opened.insert(file) || append).map(Stdio::from),
        }
        .map_err(|error| (format!("Could not open {file}"), error))
    };
    command
        .stdin(stream(&task.input, true)?)
        .stdout(stream(&task.output, false)?)
        .stderr(stream(&task.error, false)?);
    Ok(None)
}

fn see_through(
    mut child: Child,
    rank: u32,
    outputs: [Option<OwnedFd>; 2],
    is_over: &AtomicBool,
) -> StepExit {
    let kinds = [from_tasks::Kind::Output, from_tasks::Kind::Error];
    let status = std::thread::scope(|scope| {
        for (output, kind) in outputs
            .into_iter()
            .zip(kinds)
            .filter_map(|(output, kind)| Some((output?, kind)))
        {
            scope.spawn(move || pass_output(output.into(), is_over, |data| tell(rank, kind(data))));
        }
        let status = child.wait();
        is_over.store(true, Ordering::Release);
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

fn pass_output(mut output: File, is_over: &AtomicBool, pass: impl Fn(Bytes)) {
    let (mut chunk, mut late) = (vec![0; CHUNK_BYTES], 0);
    while late < LATE.1 {
        let was_over = is_over.load(Ordering::Acquire);
        match poll(&mut [PollFd::new(&output, PollFlags::IN)], Some(&LATE.0)) {
            Ok(0) if was_over => return,
            Ok(0) | Err(_) => continue,
            Ok(_) => late += u32::from(was_over),
        }
        match output.read(&mut chunk) {
            Ok(bytes @ 1..) => pass(Bytes::copy_from_slice(&chunk[..bytes])),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => return,
        }
    }
}

impl Program {
    /// For the task itself, and not its children.
    pub(super) fn signal(&self, number: u32) {
        let signal = i32::try_from(number).ok().and_then(Signal::from_named_raw);
        if let Some(signal) = signal.filter(|_| !self.is_over.load(Ordering::Acquire)) {
            // It may just have ended.
            let _ = kill_process(self.pid, signal);
        }
    }

    /// One with a terminal has a session of its own, which signals for this process group miss. A shell there ignores `SIGTERM`.
    pub(super) fn pass_to_session(&self, signal: Signal) {
        if self.terminal.is_some()
            && signal == Signal::TERM
            && !self.is_over.load(Ordering::Acquire)
        {
            let _ = [Signal::HUP, signal].map(|signal| kill_process_group(self.pid, signal));
        }
    }

    pub(super) fn resize(&self, size: TerminalSize) {
        let _ = self
            .terminal
            .as_ref()
            .map(|own| terminal::resize(own, (size.rows, size.columns)));
    }
}
