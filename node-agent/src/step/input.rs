//! The step host of a task's standard input: what the caller types into the step, the task's program reads from a pipe.
//!
//! ```text
//! keeper --starts--> berth-agent enter --becomes--> the program <--pipe-- berth-agent input <--socket-- agent <-- masters <-- caller
//! ```
//! It is a process of the task, so agents and masters may restart meanwhile. It is not the program's parent: signals, exit status and
//! output are those of any other task.
//!
//! The program reads an end only where the caller has sent one. If the caller is gone, the pipe stays open, so that a program which
//! does not need the rest runs on; one that waits for it is killed with its task.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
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

use super::connection::{Caller, is_trusted, next};
use super::pipe_readers::blocked_on;
use crate::exec_setup::Entry;
use crate::layout::INPUT_SOCKET;

/// This binary, also after an upgrade has replaced its file, and where the account could not reach it.
const OWN: &str = "/proc/self/exe";
/// How long the caller may take to come for the first time.
const FIRST_CALLER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may be away after it has broken off: it may only have changed from one master to another.
const LEFT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same if the way to it has broken: long enough to upgrade an agent, or to bring masters back.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// First and longest pause between two looks for a program that waits for a caller who is gone.
const LOOK: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// Starts the host as a process of the task that `entry` is for, and returns the program's end of the pipe.
pub(crate) fn start(entry: &Entry, task_dir: &Path, env: &[(String, String)]) -> io::Result<Stdio> {
    let (reader, writer) = io::pipe()?;
    if let Some(account) = &entry.account {
        // Or the program could not open `/dev/stdin`.
        std::os::unix::fs::fchown(&reader, Some(account.uid), Some(account.gid))?;
    }
    let mut listen = Command::new(OWN);
    listen.args(["input", "--listen"]).stdin(writer);
    listen.env_clear().envs(env.iter().cloned());
    let entry = Entry {
        work_dir: task_dir.display().to_string(),
        ..entry.clone()
    };
    entry.apply(&mut listen)?;
    match listen.status()? {
        status if status.success() => Ok(reader.into()),
        status => Err(io::Error::other(format!("its host ended with {status}"))),
    }
}

/// Listens in the working directory, starts the host proper and ends: the task's program must not find a child that it did not start.
///
/// # Errors
/// If it cannot do one of them.
#[allow(unsafe_code)]
pub fn listen() -> io::Result<()> {
    // It gets its name once it listens, since a socket that refuses means that the input is over.
    let new = Path::new(INPUT_SOCKET).with_extension("new");
    let _ = std::fs::remove_file(&new);
    let listener = std::os::unix::net::UnixListener::bind(&new)?;
    std::fs::rename(new, INPUT_SOCKET)?;
    // A program that is asked to stop must not read an end because the host went first. The host inherits this from its very start.
    // SAFETY: it installs no handler.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
    let mut host = Command::new(OWN);
    std::os::unix::process::CommandExt::arg0(&mut host, "berth-agent");
    host.arg("input").stdout(OwnedFd::from(listener));
    host.spawn().map(drop)
}

/// Serves until the input has ended or nobody can read it any more. Standard input is the pipe, and standard output the listener.
///
/// # Errors
/// If they are not.
pub fn serve() -> io::Result<()> {
    let pipe = io::stdin().as_fd().try_clone_to_owned()?;
    let listener = io::stdout().as_fd().try_clone_to_owned()?;
    let listener = std::os::unix::net::UnixListener::from(listener);
    listener.set_nonblocking(true)?;
    // With second handles here, the program would never read an end, and callers would wait at a socket that nobody serves.
    let null = File::open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        Host::new(Sender::from_owned_fd(pipe)?).run(listener).await;
        Ok(())
    })
}

struct Host {
    pipe: Sender,
    caller: Option<Caller>,
    /// Taken from the caller, and not in the pipe yet. No more is taken meanwhile, which holds the caller back.
    pending: Bytes,
    /// With `pending`.
    taken_bytes: u64,
    /// The caller has sent the end.
    is_whole: bool,
    /// How long the present caller may be away, once it is.
    timeout: Duration,
    /// Without a caller: when to look whether the program waits for one.
    look_at: Instant,
    /// Once the caller counts as gone: the pause before that look.
    pause: Option<Duration>,
}

impl Host {
    fn new(pipe: Sender) -> Self {
        Self {
            pipe,
            caller: None,
            pending: Bytes::new(),
            taken_bytes: 0,
            is_whole: false,
            timeout: RECONNECT_TIMEOUT,
            look_at: Instant::now() + FIRST_CALLER_TIMEOUT,
            pause: None,
        }
    }

    async fn run(mut self, listener: UnixListener) {
        while !(self.is_whole && self.pending.is_empty()) {
            let has_room = self.pending.is_empty();
            tokio::select! {
                accepted = listener.accept() => {
                    if let Ok((stream, _)) = accepted && is_trusted(&stream) {
                        self.caller = Some(Caller::new(stream));
                        (self.timeout, self.pause) = (RECONNECT_TIMEOUT, None);
                    }
                }
                message = next(&mut self.caller), if has_room => self.on_message(message),
                _ = self.pipe.writable(), if !has_room => match self.pipe.try_write(&self.pending) {
                    Ok(written) => self.pending.advance(written),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(_) => break,
                },
                // Its last reader has closed it.
                _ = self.pipe.ready(Interest::ERROR) => break,
                () = sleep_until(self.look_at), if self.caller.is_none() => self.on_caller_gone(),
            }
        }
        // The pipe goes last: once the program has read the end, its task may be over, and this process killed with it.
        drop(listener);
        if let Some(caller) = self.caller {
            caller.tell(from_step::Kind::Ended(v1::Ended::default()));
            caller.close().await;
        }
        drop(self.pipe);
    }

    fn on_message(&mut self, message: Option<to_step::Kind>) {
        let answer = match message {
            Some(to_step::Kind::Resume(_)) => from_step::Kind::Ready(v1::Ready {
                typed: self.taken_bytes,
                begun: true,
                ..v1::Ready::default()
            }),
            Some(to_step::Kind::Typed(typed)) if typed.offset <= self.taken_bytes => {
                self.take(typed);
                from_step::Kind::Typed(self.taken_bytes)
            }
            // Input with a gap is not the caller's input. `Ready` tells it where to go on.
            Some(to_step::Kind::Typed(_)) | None => {
                self.caller = None;
                self.look_at = Instant::now() + self.timeout;
                return;
            }
            Some(to_step::Kind::Left(_)) => return self.timeout = LEFT_TIMEOUT,
            Some(_) => return,
        };
        if let Some(caller) = &self.caller {
            caller.tell(answer);
        }
    }

    /// What came before a connection broke may come again.
    fn take(&mut self, mut typed: v1::Typed) {
        let known = usize::try_from(self.taken_bytes - typed.offset).unwrap_or(usize::MAX);
        self.pending = typed.data.split_off(known.min(typed.data.len()));
        self.taken_bytes += self.pending.len() as u64;
        self.is_whole = typed.last;
    }

    fn on_caller_gone(&mut self) {
        let bytes = self.taken_bytes;
        let readers = blocked_on(&self.pipe);
        if !readers.is_empty() {
            say(&format!(
                "standard input is cut off after {bytes} bytes, since its sender is gone: the task waits for more, and is killed"
            ));
            // The task's first process goes first, so that it cannot act on a reader's end.
            for process in std::iter::once(getpgrp()).chain(readers) {
                let _ = kill_process(process, Signal::KILL);
            }
            let _ = kill_current_process_group(Signal::KILL);
        }
        if self.pause.is_none() {
            say(&format!(
                "the sender of standard input is gone after {bytes} bytes: the task runs on, and gets no more input and no end of it"
            ));
        }
        let pause = self.pause.map_or(LOOK.0, |pause| (pause * 2).min(LOOK.1));
        (self.pause, self.look_at) = (Some(pause), Instant::now() + pause);
    }
}

/// Standard error is the task's.
fn say(text: &str) {
    let _ = io::stderr().write_all(format!("berth: {text}\n").as_bytes());
}
