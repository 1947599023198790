//! The keeper's side of the guard: starts it, sends it updates, and replaces it if it dies or stops reading. Nothing
//! here blocks for long, because the keeper has other tasks to serve.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use berth_types::TaskKey;

use super::message::GuardMessage;
use crate::clock::boot_ms;
use crate::keeper::orphans::ProcessStart;

/// A guard is replaced if its pipe stays full for this long.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a killed guard is waited for.
const REAP_TIMEOUT: Duration = Duration::from_secs(1);
const REAP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The keeper's handle to the guard, with the state needed to restart it.
#[derive(Debug, Default)]
pub(crate) struct GuardHandle {
    process: Option<GuardProcess>,
    /// Guards that were killed but have not exited.
    unreaped: Vec<Child>,
    tasks: BTreeMap<TaskKey, ProcessStart>,
    /// The lease expiry, in milliseconds since boot.
    until_ms: u64,
}

impl GuardHandle {
    /// Registers a `fence` task, starting the guard if necessary. `root` is the agent's data directory.
    pub(crate) fn on_task_started(&mut self, root: &Path, key: TaskKey, started: ProcessStart) {
        self.tasks.insert(key, started);
        if self.is_responsive() {
            let message = GuardMessage::TaskStarted(key, started);
            self.send(std::iter::once(message).chain(self.current_lease()));
        } else {
            self.start(root);
        }
    }

    pub(crate) fn on_task_exited(&mut self, key: TaskKey) {
        if self.tasks.remove(&key).is_some() {
            self.send([GuardMessage::TaskExited(key)]);
        }
    }

    /// Renews the lease until `until_ms`, in milliseconds since boot.
    pub(crate) fn renew(&mut self, root: &Path, until_ms: u64) {
        self.until_ms = until_ms;
        if self.tasks.is_empty() {
            return;
        }
        if !self.is_responsive() {
            self.start(root);
        }
        self.send([GuardMessage::LeaseUntil(until_ms)]);
    }

    /// Stops the guard. Call when the keeper exits, after all tasks have ended.
    pub(crate) fn finish(&mut self) {
        self.kill_process();
        let deadline = Instant::now() + REAP_TIMEOUT;
        while !self.unreaped.is_empty() && Instant::now() < deadline {
            std::thread::sleep(REAP_POLL_INTERVAL);
            self.reap();
        }
    }

    /// The lease, unless it has expired. A new task may start before its lease arrives, and must not inherit a stale
    /// one.
    fn current_lease(&self) -> Option<GuardMessage> {
        (self.until_ms > boot_ms()).then_some(GuardMessage::LeaseUntil(self.until_ms))
    }

    fn is_responsive(&mut self) -> bool {
        let process = self.process.as_mut();
        process.is_some_and(|process| process.is_alive() && !process.is_stuck())
    }

    fn kill_process(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may be gone already.
            let _ = process.child.kill();
            self.unreaped.push(process.child);
        }
        self.reap();
    }

    fn reap(&mut self) {
        self.unreaped
            .retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// Replaces any guard with a new one, and sends it all tasks and the lease. Uses the running executable, even if
    /// the file at its path has been replaced.
    fn start(&mut self, root: &Path) {
        if self.process.is_some() {
            tracing::warn!(
                "the guard of `fence` tasks is gone or does not listen: another one starts"
            );
        }
        self.kill_process();
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("berth-guard")
            .args(["guard", "--dir"])
            .arg(root);
        match GuardProcess::start(&mut command) {
            Ok(process) => self.process = Some(process),
            Err(error) => {
                tracing::error!(%error, "`fence` tasks have no guard: nobody ends them if the keeper dies");
                return;
            }
        }
        let tasks = self
            .tasks
            .iter()
            .map(|(key, started)| GuardMessage::TaskStarted(*key, *started));
        let messages: Vec<GuardMessage> = tasks.chain(self.current_lease()).collect();
        self.send(messages);
    }

    fn send(&mut self, messages: impl IntoIterator<Item = GuardMessage>) {
        if let Some(process) = &mut self.process {
            let messages = messages.into_iter().map(|message| message.to_string());
            process.send(&messages.collect::<String>());
        }
    }
}

/// A child process whose stdin is written without blocking.
#[derive(Debug)]
struct GuardProcess {
    child: Child,
    /// Bytes that did not fit in the pipe.
    unsent: Vec<u8>,
    /// Since when the pipe has been full.
    blocked_since: Option<Instant>,
}

impl GuardProcess {
    fn start(command: &mut Command) -> std::io::Result<Self> {
        let child = command.stdin(Stdio::piped()).spawn()?;
        if let Some(stdin) = &child.stdin {
            rustix::io::ioctl_fionbio(stdin, true)?;
        }
        Ok(Self {
            child,
            unsent: Vec::new(),
            blocked_since: None,
        })
    }

    fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn is_stuck(&mut self) -> bool {
        // The pipe may have drained since the last write.
        self.flush();
        self.blocked_since
            .is_some_and(|since| since.elapsed() >= BLOCKED_TIMEOUT)
    }

    fn send(&mut self, lines: &str) {
        self.unsent.extend(lines.as_bytes());
        self.flush();
    }

    /// Writes as much of `unsent` as the pipe takes.
    fn flush(&mut self) {
        let Some(stdin) = &mut self.child.stdin else {
            return;
        };
        while !self.unsent.is_empty() {
            match stdin.write(&self.unsent) {
                Ok(written) => {
                    self.unsent.drain(..written);
                    self.blocked_since = None;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.blocked_since.get_or_insert_with(Instant::now);
                    return;
                }
                // The guard has died. The next lease renewal restarts it.
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_that_does_not_read_never_blocks_keeper() {
        let mut process = GuardProcess::start(Command::new("sleep").arg("60")).unwrap();
        let lines = GuardMessage::LeaseUntil(1).to_string().repeat(100);
        // 10,000 lines overflow the pipe's 64 KiB.
        for _ in 0..100 {
            process.send(&lines);
        }
        assert!(process.blocked_since.is_some() && process.is_alive());
        let mut guard = GuardHandle {
            process: Some(process),
            ..GuardHandle::default()
        };
        guard.finish();
        assert!(guard.unreaped.is_empty());
    }

    #[test]
    fn overflow_is_sent_once_pipe_drains() {
        let dir = tempfile::tempdir().unwrap();
        let gate = dir.path().join("gate");
        let received = dir.path().join("received");
        // The child reads nothing until the file `gate` exists.
        let script = format!(
            "until [ -e {} ]; do sleep 0.01; done; exec cat > {}",
            gate.display(),
            received.display()
        );
        let mut process = GuardProcess::start(Command::new("sh").args(["-c", &script])).unwrap();
        let lines: String = (0..20_000)
            .map(|n| GuardMessage::LeaseUntil(n).to_string())
            .collect();
        process.send(&lines);
        assert!(!process.unsent.is_empty());
        std::fs::write(gate, "").unwrap();
        // Keep flushing for up to a minute.
        for _ in 0..60_000 {
            if process.unsent.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
            process.flush();
        }
        assert!(!process.is_stuck());
        drop(process.child.stdin.take());
        assert!(process.child.wait().unwrap().success());
        assert!(std::fs::read_to_string(received).unwrap() == lines);
    }
}
