//! The program of a step: its start, its input, its output and its end.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use berth_host::terminal;
use berth_proto::step::CHUNK_BYTES;
use berth_proto::v1::{Begin, TerminalSize};
use bytes::Bytes;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot};

use super::environment;
use crate::cgroup::enter::die_with_us;
use crate::keeper::spawn::exit_record;
use crate::launch::container::{self, Container};
use crate::launch::program;

/// The shell's code for a program that cannot be run.
const NOT_EXECUTABLE: i32 = 126;
/// Where there is no other.
const SHELL: &str = "/bin/sh";

/// What is heard of a program.
#[derive(Debug)]
pub(super) enum News {
    /// It has printed this, to standard error if `error`.
    Printed { data: Bytes, error: bool },
    /// It has taken so much of its input.
    Typed(u64),
}

/// What to run, found out before.
pub(super) struct Order {
    program: PathBuf,
    command: Vec<String>,
    work_dir: PathBuf,
    env: Option<std::collections::BTreeMap<String, String>>,
    terminal: Option<TerminalSize>,
}

/// Why there is nothing to run.
pub(super) type NotStarted = End;

impl Order {
    /// A task's own program.
    pub(super) fn of_task(program: PathBuf, command: Vec<String>, terminal: TerminalSize) -> Self {
        Self {
            program,
            command,
            work_dir: PathBuf::new(),
            env: None,
            terminal: Some(terminal),
        }
    }

    /// What a caller wants.
    pub(super) fn of(begin: Begin) -> Result<Self, NotStarted> {
        let mut env = environment(&begin);
        let asked = Path::new(&begin.work_dir);
        let work_dir = match begin.work_dir.is_empty() || !asked.is_dir() {
            true => std::env::current_dir().unwrap_or_default(),
            false => asked.to_owned(),
        };
        let mut command = begin.command;
        if let Ok(told) = std::env::var(container::TOLD) {
            let image: Container = serde_json::from_str(&told)
                .map_err(|e| (NOT_EXECUTABLE, format!("its container is not known: {e}")))?;
            if command.is_empty() {
                command = container::SHELL.map(String::from).into();
            }
            let path = env.get("PATH").map_or("", String::as_str);
            command = crate::launch::host_libc::command(command, &image.mounts, path);
            let is_inside = image
                .mounts
                .iter()
                .any(|mount| asked.starts_with(&mount.target));
            let inside = if is_inside {
                asked.to_owned()
            } else {
                std::env::current_dir().unwrap_or_default()
            };
            (command, env) = image.wrap(
                &command,
                env,
                &inside.to_string_lossy(),
                begin.terminal.is_some(),
                None,
            );
        }
        if command.is_empty() {
            let shell = env.get("SHELL").filter(|shell| Path::new(shell).exists());
            command.push(shell.map_or(SHELL, String::as_str).to_owned());
        }
        let path = env.get("PATH").map(String::as_str).unwrap_or_default();
        let program = program::find(&command[0], path, &work_dir);
        let program = program.map_err(|problem| (problem.code, problem.reason))?;
        Ok(Self {
            program,
            command,
            work_dir,
            env: Some(env),
            terminal: begin.terminal,
        })
    }
}

/// Exit code and words.
pub(super) type End = (i32, String);

/// A program that runs.
#[derive(Debug)]
pub(super) struct Program {
    group: Option<Pid>,
    terminal: Option<Arc<OwnedFd>>,
    input: Option<mpsc::UnboundedSender<Bytes>>,
    was_asked: bool,
}

/// What a program tells.
#[derive(Debug)]
pub(super) struct Told {
    /// Closed once all output has been read.
    pub(super) news: mpsc::Receiver<News>,
    pub(super) end: oneshot::Receiver<End>,
}

impl Program {
    /// Starts it.
    pub(super) fn start(order: Order) -> Result<(Self, Told), NotStarted> {
        let name = order.program.display().to_string();
        Self::try_start(order).map_err(|error| {
            let text = format!("cannot run {name}: {error}");
            (NOT_EXECUTABLE, text)
        })
    }

    fn try_start(order: Order) -> io::Result<(Self, Told)> {
        let mut command = Command::new(&order.program);
        if let Some((name, args)) = order.command.split_first() {
            std::os::unix::process::CommandExt::arg0(&mut command, name);
            command.args(args);
        }
        if let Some(env) = order.env {
            command.env_clear().envs(env);
        }
        if !order.work_dir.as_os_str().is_empty() {
            command.current_dir(order.work_dir);
        }
        let mut ours = None;
        match &order.terminal {
            Some(size) => {
                let (this, theirs) = terminal::open((size.rows, size.columns))?;
                terminal::attach(&mut command, theirs)?;
                ours = Some(this);
            }
            None => {
                command
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .stderr(Stdio::piped());
            }
        }
        terminal::own_session(&mut command, ours.is_some());
        die_with_us(&mut command);
        let mut command = tokio::process::Command::from(command);
        let mut child = command.spawn()?;
        // Its copies of the terminal's other side would keep that open.
        drop(command);
        let group = child.id().and_then(|id| i32::try_from(id).ok());
        let (tell, news) = mpsc::channel(1);
        let (input, typed) = mpsc::unbounded_channel();
        let terminal = match ours {
            Some(ours) => {
                let terminal = Arc::new(ours);
                let (reader, writer) = (Arc::clone(&terminal), Arc::clone(&terminal));
                let weak = tell.downgrade();
                // They may wait in a call for ever, and end with the process.
                std::thread::spawn(move || read_terminal(&reader, &tell));
                std::thread::spawn(move || type_into_terminal(&writer, typed, &weak));
                Some(terminal)
            }
            None => {
                if let Some(stdout) = child.stdout.take() {
                    tokio::spawn(read(stdout, false, tell.clone()));
                }
                if let Some(stderr) = child.stderr.take() {
                    tokio::spawn(read(stderr, true, tell.clone()));
                }
                if let Some(stdin) = child.stdin.take() {
                    tokio::spawn(write(stdin, typed, tell.downgrade()));
                }
                None
            }
        };
        let end = end_of(child);
        let program = Self {
            group: group.and_then(Pid::from_raw),
            terminal,
            input: Some(input),
            was_asked: false,
        };
        Ok((program, Told { news, end }))
    }

    pub(super) fn has_terminal(&self) -> bool {
        self.terminal.is_some()
    }

    pub(super) fn type_in(&self, data: Bytes) {
        if let Some(input) = &self.input {
            // A program that has closed its input misses it.
            let _ = input.send(data);
        }
    }

    /// Nothing more will be typed.
    pub(super) fn close_input(&mut self) {
        if self.terminal.is_none() {
            self.input = None;
        }
    }

    pub(super) fn resize(&self, size: &TerminalSize) {
        if let Some(terminal) = &self.terminal {
            // The program then draws for another size.
            let _ = terminal::resize(terminal, (size.rows, size.columns));
        }
    }

    /// Sends a signal to the program and whatever it has started in its group.
    pub(super) fn signal(&mut self, number: i32) {
        let signal = Signal::from_named_raw(number);
        // Its caller and its node both ask when the job is stopped. A second time would begin its saving anew.
        if signal == Some(Signal::TERM) && std::mem::replace(&mut self.was_asked, true) {
            return;
        }
        if let (Some(group), Some(signal)) = (self.group, signal) {
            // It may be over.
            let _ = kill_process_group(group, signal);
        }
    }

    /// Asks it to end. A shell at a terminal ends for nothing but the loss of that.
    pub(super) fn stop(&mut self) {
        if self.terminal.is_some() {
            self.signal(Signal::HUP.as_raw());
            self.signal(Signal::CONT.as_raw());
        }
        self.signal(Signal::TERM.as_raw());
    }
}

fn end_of(child: Child) -> oneshot::Receiver<End> {
    let (over, end) = oneshot::channel();
    tokio::spawn(async move {
        // Who holds the step may have ended first.
        let _ = over.send(ended(child).await);
    });
    end
}

async fn ended(mut child: Child) -> End {
    match child.wait().await {
        Ok(status) => {
            let record = exit_record(status, 0);
            (record.code, record.reason)
        }
        Err(error) => (-1, format!("its end is not known: {error}")),
    }
}

async fn read(mut from: impl AsyncRead + Unpin, error: bool, tell: mpsc::Sender<News>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut chunk).await {
        let data = Bytes::copy_from_slice(&chunk[..bytes]);
        if tell.send(News::Printed { data, error }).await.is_err() {
            return;
        }
    }
}

async fn write(
    mut to: impl AsyncWrite + Unpin,
    mut typed: mpsc::UnboundedReceiver<Bytes>,
    tell: mpsc::WeakSender<News>,
) {
    while let Some(data) = typed.recv().await {
        // What a program does not read any more is done with as well.
        let _ = to.write_all(&data).await;
        let Some(tell) = tell.upgrade() else { return };
        let _ = tell.send(News::Typed(data.len() as u64)).await;
    }
}

/// Ends when nobody has the other side open any more, which the system tells as an error.
fn read_terminal(terminal: &OwnedFd, tell: &mpsc::Sender<News>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match rustix::io::read(terminal, &mut chunk) {
            Ok(bytes @ 1..) => {
                let data = Bytes::copy_from_slice(&chunk[..bytes]);
                let news = News::Printed { data, error: false };
                if tell.blocking_send(news).is_err() {
                    return;
                }
            }
            Err(Errno::INTR) => {}
            Ok(_) | Err(_) => return,
        }
    }
}

fn type_into_terminal(
    terminal: &OwnedFd,
    mut typed: mpsc::UnboundedReceiver<Bytes>,
    tell: &mpsc::WeakSender<News>,
) {
    while let Some(data) = typed.blocking_recv() {
        let mut left = &data[..];
        while !left.is_empty() {
            match rustix::io::write(terminal, left) {
                Ok(written) => left = &left[written..],
                Err(Errno::INTR) => {}
                Err(_) => return,
            }
        }
        let Some(tell) = tell.upgrade() else { return };
        if tell.blocking_send(News::Typed(data.len() as u64)).is_err() {
            return;
        }
    }
}
