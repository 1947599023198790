//! The stdin host: a process that forwards input from the caller, such as `berth run`, to a pipe that the task reads.
//!
//! ```text
//! keeper --starts--> berth-agent enter --becomes--> the program
//!                                                     ^ pipe
//! caller --> masters --> agent --socket--> berth-agent input
//! ```
//! The host is a process of the task, so agents and masters may restart meanwhile. It is not the program's parent:
//! signals, exit status and output are those of any other task.
//!
//! The program sees EOF only if the caller sends it. If the caller is gone, the pipe stays open, so that a program
//! which does not need the rest runs on; one that waits for it is killed with its task.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_proto::v1::{self, from_step, to_step};
use bytes::{Buf, Bytes};
use rustix::process::{Signal, getpgrp, kill_current_process_group, kill_process};
use tokio::io::Interest;
use tokio::net::UnixListener;
use tokio::net::unix::pipe::Sender;
use tokio::time::{Instant, sleep_until};

use super::connection::{CallerConnection, is_trusted, next_message};
use super::pipe_readers::blocked_on;
use crate::exec_setup::ExecSetup;
use crate::layout::INPUT_SOCKET;

/// The running binary, even if an upgrade has replaced its file or the account cannot reach its path.
const SELF_EXE: &str = "/proc/self/exe";
/// How long to wait for the caller's first connection.
const FIRST_CALLER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a caller that has left: it may only be switching masters.
const CALLER_LEFT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait after a broken connection: enough to upgrade an agent, or to bring masters back.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// Initial and maximum interval between checks for a program that is blocked on input from a lost caller.
const MIN_CHECK_BACKOFF: Duration = Duration::from_millis(500);
const MAX_CHECK_BACKOFF: Duration = Duration::from_secs(30);

/// Starts the host with the task's `setup`, and returns the read end of the pipe.
pub(crate) fn start(
    setup: &ExecSetup,
    task_dir: &Path,
    env: &[(String, String)],
) -> io::Result<Stdio> {
    let (reader, writer) = io::pipe()?;
    if let Some(account) = &setup.account {
        // Otherwise the program could not open `/dev/stdin`.
        std::os::unix::fs::fchown(&reader, Some(account.uid), Some(account.gid))?;
    }
    let mut listen = Command::new(SELF_EXE);
    listen.args(["input", "--listen"]).stdin(writer);
    listen.env_clear().envs(env.iter().cloned());
    let setup = ExecSetup {
        // The host binds its socket in its working directory.
        work_dir: task_dir.display().to_string(),
        ..setup.clone()
    };
    setup.apply(&mut listen)?;
    let status = listen.status()?;
    if !status.success() {
        return Err(io::Error::other(format!("its host ended with {status}")));
    }
    Ok(reader.into())
}

/// Binds the socket in the working directory, spawns the actual host and returns. This intermediate process ensures
/// that the task's program has no child that it did not start.
#[allow(unsafe_code)]
pub fn listen() -> io::Result<()> {
    // Rename the socket into place only once it listens, since a refused connection means that the input has ended.
    let temp = Path::new(INPUT_SOCKET).with_extension("new");
    let _ = std::fs::remove_file(&temp);
    let listener = std::os::unix::net::UnixListener::bind(&temp)?;
    std::fs::rename(temp, INPUT_SOCKET)?;
    // The host must survive SIGTERM, or a stopping program would see a false EOF. Set here, so that it is inherited
    // from the start.
    // SAFETY: `SIG_IGN` installs no handler.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
    let mut host = Command::new(SELF_EXE);
    host.arg0("berth-agent")
        .arg("input")
        .stdout(OwnedFd::from(listener));
    host.spawn().map(drop)
}

/// Serves until the input ends or the pipe has no readers. Expects the pipe as stdin and the listening socket as
/// stdout.
pub fn serve() -> io::Result<()> {
    let pipe = io::stdin().as_fd().try_clone_to_owned()?;
    let listener = io::stdout().as_fd().try_clone_to_owned()?;
    let listener = std::os::unix::net::UnixListener::from(listener);
    listener.set_nonblocking(true)?;
    // Close the duplicates, or the program would never see EOF, and callers would wait on a socket that nothing serves.
    let null = File::open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let host = StdinHost::new(Sender::from_owned_fd(pipe)?);
        host.run(listener).await;
        Ok(())
    })
}

struct StdinHost {
    pipe: Sender,
    caller: Option<CallerConnection>,
    /// Input not yet written to the pipe. No more is accepted meanwhile, which applies backpressure.
    pending: Bytes,
    /// Total input received, including `pending`.
    received_bytes: u64,
    received_eof: bool,
    /// How long to wait for the current caller if it disconnects.
    timeout: Duration,
    /// While no caller is connected, when to check whether the program is blocked on input.
    next_check: Instant,
    /// The interval before `next_check`; `None` until the caller is considered lost.
    backoff: Option<Duration>,
}

impl StdinHost {
    fn new(pipe: Sender) -> Self {
        Self {
            pipe,
            caller: None,
            pending: Bytes::new(),
            received_bytes: 0,
            received_eof: false,
            timeout: RECONNECT_TIMEOUT,
            next_check: Instant::now() + FIRST_CALLER_TIMEOUT,
            backoff: None,
        }
    }

    async fn run(mut self, listener: UnixListener) {
        while !(self.received_eof && self.pending.is_empty()) {
            let can_receive = self.pending.is_empty();
            tokio::select! {
                accepted = listener.accept() => {
                    if let Ok((stream, _)) = accepted && is_trusted(&stream) {
                        self.caller = Some(CallerConnection::new(stream));
                        self.timeout = RECONNECT_TIMEOUT;
                        self.backoff = None;
                    }
                }
                message = next_message(&mut self.caller), if can_receive => self.on_message(message),
                _ = self.pipe.writable(), if !can_receive => match self.pipe.try_write(&self.pending) {
                    Ok(written) => self.pending.advance(written),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(_) => break,
                },
                // The pipe's last reader has closed it.
                _ = self.pipe.ready(Interest::ERROR) => break,
                () = sleep_until(self.next_check), if self.caller.is_none() => self.on_caller_gone(),
            }
        }
        // Close the pipe last: once the program sees EOF its task may end, which kills this process.
        drop(listener);
        if let Some(caller) = self.caller {
            caller.send(from_step::Kind::Ended(v1::Ended::default()));
            caller.close().await;
        }
        drop(self.pipe);
    }

    fn on_message(&mut self, message: Option<to_step::Kind>) {
        let reply = match message {
            Some(to_step::Kind::Resume(_)) => from_step::Kind::Ready(v1::Ready {
                // The offset from which the caller must resend its input.
                typed: self.received_bytes,
                begun: true,
                ..v1::Ready::default()
            }),
            Some(to_step::Kind::Typed(input)) if input.offset <= self.received_bytes => {
                self.accept_input(input);
                from_step::Kind::Typed(self.received_bytes)
            }
            // Disconnect on a gap in the input. After reconnecting, `Ready` tells the caller where to resume.
            Some(to_step::Kind::Typed(_)) | None => {
                self.caller = None;
                self.next_check = Instant::now() + self.timeout;
                return;
            }
            Some(to_step::Kind::Left(_)) => {
                self.timeout = CALLER_LEFT_TIMEOUT;
                return;
            }
            Some(_) => return,
        };
        if let Some(caller) = &self.caller {
            caller.send(reply);
        }
    }

    /// Accepts a chunk, skipping any bytes that were already received before a reconnect.
    fn accept_input(&mut self, mut input: v1::Typed) {
        let duplicate = usize::try_from(self.received_bytes - input.offset).unwrap_or(usize::MAX);
        self.pending = input.data.split_off(duplicate.min(input.data.len()));
        self.received_bytes += self.pending.len() as u64;
        self.received_eof = input.last;
    }

    /// Kills the task if it is blocked on input that will never come. Otherwise warns once, and checks again later.
    fn on_caller_gone(&mut self) {
        let bytes = self.received_bytes;
        let readers = blocked_on(&self.pipe);
        if !readers.is_empty() {
            log_to_task(&format!(
                "standard input is cut off after {bytes} bytes, since its sender is gone: the task waits for more, and is killed"
            ));
            // Kill the task's first process first, so that it cannot react to a reader's death.
            for process in std::iter::once(getpgrp()).chain(readers) {
                let _ = kill_process(process, Signal::KILL);
            }
            let _ = kill_current_process_group(Signal::KILL);
        }
        if self.backoff.is_none() {
            log_to_task(&format!(
                "the sender of standard input is gone after {bytes} bytes: the task runs on, and gets no more input and no end of it"
            ));
        }
        let backoff = self.backoff.map_or(MIN_CHECK_BACKOFF, |backoff| {
            (backoff * 2).min(MAX_CHECK_BACKOFF)
        });
        self.backoff = Some(backoff);
        self.next_check = Instant::now() + backoff;
    }
}

/// Writes to stderr, which is shared with the task.
fn log_to_task(text: &str) {
    let _ = io::stderr().write_all(format!("berth: {text}\n").as_bytes());
}
