//! Runs an operator's hook with a timeout. Its output is always drained, so a verbose hook neither blocks nor dies of `SIGPIPE`.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;

const TAIL_BYTES: usize = 4 << 10;
/// The most that a pipe holds by default (`fs.pipe-max-size`).
const MAX_PIPE_BYTES: usize = 1 << 20;

/// What becomes of standard output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stdout {
    /// It goes to `/dev/null`.
    Discard,
    /// It is interleaved with standard error.
    ToStderr,
    /// The last 4 KiB are kept.
    Tail,
    /// All is kept, and more than this many bytes are an error.
    AtMost(usize),
}

/// How to run a hook.
#[derive(Clone, Copy, Debug)]
pub struct Subprocess<'a> {
    /// The process is killed after this time.
    pub timeout: Duration,
    /// Standard input, which the process need not read.
    pub input: &'a [u8],
    /// What to keep of standard output.
    pub stdout: Stdout,
    /// Gives the process its own group, which is killed when the process ends or the future is dropped.
    pub kill_group: bool,
}

/// Why there is no exit status.
#[derive(Debug)]
pub enum RunError {
    /// The process could not be started or waited for.
    Io(io::Error),
    /// See [`Subprocess::timeout`].
    TimedOut,
    /// See [`Stdout::AtMost`].
    TooMuchOutput,
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The result of a run. It has the output even after a timeout.
#[derive(Debug)]
pub struct ProcessOutput {
    /// How the process ended.
    pub status: Result<ExitStatus, RunError>,
    /// What [`Subprocess::stdout`] keeps.
    pub stdout: Vec<u8>,
    /// The last 4 KiB of standard error.
    pub stderr: Vec<u8>,
}

struct KillGroupOnDrop(Pid);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

impl Subprocess<'_> {
    /// Runs `command` until it exits. Background processes that hold its pipes open do not delay the result.
    pub async fn run(self, command: Command) -> ProcessOutput {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let status = self.supervise(command, &mut stdout, &mut stderr).await;
        ProcessOutput {
            status,
            stdout,
            stderr,
        }
    }

    async fn supervise(
        self,
        mut command: Command,
        stdout: &mut Vec<u8>,
        stderr: &mut Vec<u8>,
    ) -> Result<ExitStatus, RunError> {
        let (mut stdout, stdout_writer) = Capture::open(stdout, self.stdout)?;
        let (mut stderr, stderr_writer) = Capture::open(stderr, Stdout::Tail)?;
        command.stdout(match self.stdout {
            Stdout::Discard => Stdio::null(),
            Stdout::ToStderr => stderr_writer.try_clone()?.into(),
            Stdout::Tail | Stdout::AtMost(_) => stdout_writer.into(),
        });
        command.stdin(match self.input {
            [] => Stdio::null(),
            _ => Stdio::piped(),
        });
        if self.kill_group {
            command.process_group(0);
        }
        let mut child = command.stderr(stderr_writer).kill_on_drop(true).spawn()?;
        let leader = child.id().filter(|_| self.kill_group);
        let group = leader
            .and_then(|pid| Pid::from_raw(pid.cast_signed()))
            .map(KillGroupOnDrop);
        let stdin = child.stdin.take();
        let write = async move {
            if let Some(mut stdin) = stdin {
                let _ = stdin.write_all(self.input).await;
            }
            Ok(())
        };
        let status = tokio::select! {
            status = tokio::time::timeout(self.timeout, child.wait()) => status,
            Err(error) = async { tokio::try_join!(write, stdout.follow(), stderr.follow()) } => return Err(error),
        };
        drop(group);
        stderr.read_buffered()?;
        stdout.read_buffered()?;
        Ok(status.map_err(|_| RunError::TimedOut)??)
    }
}

/// The reading end of an output stream.
struct Capture<'a> {
    pipe: Receiver,
    kept: &'a mut Vec<u8>,
    mode: Stdout,
}

impl<'a> Capture<'a> {
    fn open(kept: &'a mut Vec<u8>, mode: Stdout) -> io::Result<(Self, io::PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let pipe = Receiver::from_owned_fd(reader.into())?;
        Ok((Self { pipe, kept, mode }, writer))
    }

    async fn follow(&mut self) -> Result<(), RunError> {
        let mut chunk = vec![0; TAIL_BYTES];
        while let Ok(count @ 1..) = self.pipe.read(&mut chunk).await {
            self.keep(&chunk[..count])?;
        }
        Ok(())
    }

    /// Bypasses the runtime, which may learn of an exit before it learns of the last output.
    fn read_buffered(&mut self) -> Result<(), RunError> {
        let mut chunk = [0; TAIL_BYTES];
        for _ in 0..MAX_PIPE_BYTES / TAIL_BYTES {
            match rustix::io::read(&self.pipe, &mut chunk) {
                Ok(count @ 1..) => self.keep(&chunk[..count])?,
                _ => break,
            }
        }
        Ok(())
    }

    fn keep(&mut self, chunk: &[u8]) -> Result<(), RunError> {
        self.kept.extend_from_slice(chunk);
        match self.mode {
            Stdout::AtMost(max) if self.kept.len() > max => return Err(RunError::TooMuchOutput),
            Stdout::AtMost(_) => {}
            _ => drop(
                self.kept
                    .drain(..self.kept.len().saturating_sub(TAIL_BYTES)),
            ),
        }
        Ok(())
    }
}
