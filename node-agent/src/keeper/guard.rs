//! The guard: a watchdog process that kills `fence` tasks, which must never run twice at once, if nothing else on the
//! node does.
//!
//! Masters restart a `fence` job elsewhere once a lost node's lease has expired. By then none of its processes may be
//! running here, whatever has happened to the agent and the keeper. The guard knows only the `fence` tasks and their
//! lease:
//!
//! ```text
//! keeper --tasks, lease--> guard --the keeper is gone, or the lease is over--> kills them
//! agent  -------lease------^        (it also renews the lease, so that a keeper blocked on its disk does no harm)
//! ```
//! The keeper starts it with the first such task and again if it dies. Should both die at once, the kernel ends the
//! tasks' first processes with the keeper.
//!
//! The guard's single thread drains all messages before checking the lease: however long it was stalled, a renewal sent
//! in time counts. The decision logic is in `state`, and the keeper's side in `handle`.

mod handle;
mod message;
mod state;

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_types::TaskKey;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::cgroup::tree;
use crate::clock::boot_ms;
use crate::keeper::orphans::{self, ProcessStart};
use crate::layout::DataLayout;
pub(crate) use handle::GuardHandle;
use message::GuardMessage;
use state::GuardState;

/// How often the lease is checked, so that a suspended machine notices an expiry soon after waking.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Initial delay between kills of tasks that do not exit. Doubles up to [`CHECK_INTERVAL`].
const INITIAL_KILL_BACKOFF: Duration = Duration::from_millis(20);

/// Guards this data directory's `fence` tasks. Returns once the keeper has closed stdin and the tasks are dead.
pub fn run(root: &Path) {
    // Leave the keeper's session, so as to outlive it. Fails only if this process already leads a process group.
    let _ = rustix::process::setsid();
    let layout = DataLayout::new(root.to_path_buf());
    let mut inbox = GuardInbox::open(&layout.guard_socket());
    let killer = TaskKiller::new(&layout);
    let mut state = GuardState::default();
    // `Some` while tasks are being killed.
    let mut kill_backoff = None;
    let mut checked_ms = boot_ms();
    loop {
        let pause = kill_backoff.unwrap_or(CHECK_INTERVAL);
        let idle = state.tasks.is_empty();
        inbox.wait((!idle).then_some(pause));
        // Read the clock before draining, so that every message sent up to this time is seen.
        let now_ms = boot_ms();
        // A late wake-up earns a grace period, since renewals may have been dropped, unless killing has begun.
        if !idle && kill_backoff.is_none() {
            state.on_wake(checked_ms, pause, now_ms);
        }
        checked_ms = now_ms;
        let is_keeper_alive = inbox.drain(&mut state);
        if !is_keeper_alive {
            killer.kill_until_gone(&state.tasks);
            return;
        }

        if !state.is_lease_expired(now_ms) {
            kill_backoff = None;
            continue;
        }
        if kill_backoff.is_none() {
            let tasks = state.tasks.len();
            tracing::warn!(
                tasks,
                "the lease is over, and `fence` tasks still run: they are killed"
            );
        }
        // The tasks stay listed until the keeper reports their exit.
        killer.kill(&state.tasks);
        kill_backoff = Some(next_backoff(kill_backoff));
    }
}

fn next_backoff(pause: Option<Duration>) -> Duration {
    pause.map_or(INITIAL_KILL_BACKOFF, |pause| {
        (pause * 2).min(CHECK_INTERVAL)
    })
}

struct TaskKiller {
    tasks_dir: PathBuf,
    /// The parent of the task cgroups, which the keeper creates before any task. Read at start-up, since the disk may
    /// be hung when it is needed.
    parent_cgroup: Option<PathBuf>,
}

impl TaskKiller {
    fn new(layout: &DataLayout) -> Self {
        let saved = std::fs::read_to_string(layout.keeper_cgroup_file()).unwrap_or_default();
        let path = saved.trim();
        Self {
            tasks_dir: layout.tasks_dir(),
            parent_cgroup: (!path.is_empty()).then(|| PathBuf::from(path)),
        }
    }

    /// Kills these tasks and all their descendants. Returns whether any process was found.
    fn kill(&self, tasks: &BTreeMap<TaskKey, ProcessStart>) -> bool {
        if let Some(parent_cgroup) = &self.parent_cgroup {
            for key in tasks.keys() {
                tree::kill(parent_cgroup, *key);
            }
        }
        orphans::kill_tasks(&self.tasks_dir, tasks)
    }

    fn kill_until_gone(&self, tasks: &BTreeMap<TaskKey, ProcessStart>) {
        let mut pause = INITIAL_KILL_BACKOFF;
        while self.kill(tasks) {
            std::thread::sleep(pause);
            pause = next_backoff(Some(pause));
        }
    }
}

/// Receives messages from the keeper on stdin, and from the agent on a datagram socket.
struct GuardInbox {
    agent: Option<UnixDatagram>,
    /// Input from the keeper after the last newline.
    partial_line: Vec<u8>,
}

impl GuardInbox {
    fn open(path: &Path) -> Self {
        // An existing socket is stale, since the keeper runs one guard at a time.
        let _ = std::fs::remove_file(path);
        let agent = UnixDatagram::bind(path).and_then(|socket| {
            socket.set_nonblocking(true)?;
            Ok(socket)
        });
        if let Err(error) = &agent {
            // Not fatal: the keeper forwards the lease as well.
            tracing::warn!(%error, "the guard cannot listen on {}", path.display());
        }
        // Cannot fail for a pipe.
        let _ = rustix::io::ioctl_fionbio(std::io::stdin(), true);
        Self {
            agent: agent.ok(),
            partial_line: Vec::new(),
        }
    }

    /// Waits for a message or the timeout.
    fn wait(&self, timeout: Option<Duration>) {
        let keeper = std::io::stdin();
        let mut fds = vec![PollFd::new(&keeper, PollFlags::IN)];
        if let Some(agent) = &self.agent {
            fds.push(PollFd::new(agent, PollFlags::IN));
        }
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // After an interruption the caller finds no message and waits again.
        let _ = poll(&mut fds, timeout.as_ref());
    }

    /// Applies all pending messages. Returns false once the keeper is gone.
    fn drain(&mut self, state: &mut GuardState) -> bool {
        let keeper_alive = self.drain_keeper(state);
        // Large enough for a lease renewal, the only message that the agent sends.
        let mut bytes = [0; 32];
        while let Some(agent) = &self.agent
            && let Ok(length) = agent.recv(&mut bytes)
        {
            if let Some(message) = GuardMessage::parse(&String::from_utf8_lossy(&bytes[..length])) {
                state.on_agent_message(message);
            }
        }
        keeper_alive
    }

    /// Applies the keeper's complete lines. Returns false once the keeper is gone.
    fn drain_keeper(&mut self, state: &mut GuardState) -> bool {
        let mut bytes = [0; 4_096];
        let keeper_alive = loop {
            match rustix::io::read(std::io::stdin(), &mut bytes) {
                Ok(0) => break false,
                Ok(length) => self.partial_line.extend(&bytes[..length]),
                Err(Errno::INTR) => {}
                Err(error) => break error == Errno::AGAIN,
            }
        };

        let Some(last_newline) = self.partial_line.iter().rposition(|byte| *byte == b'\n') else {
            return keeper_alive;
        };
        let lines: Vec<u8> = self.partial_line.drain(..=last_newline).collect();
        for line in String::from_utf8_lossy(&lines).lines() {
            match GuardMessage::parse(line) {
                Some(message) => state.on_keeper_message(message),
                None => tracing::error!(
                    line,
                    "the guard received an unknown message from the keeper"
                ),
            }
        }
        keeper_alive
    }
}

/// Sends a lease renewal from the agent to the guard. Errors are ignored, since no guard may be running.
pub fn renew(layout: &DataLayout, until_ms: u64) {
    let message = GuardMessage::LeaseUntil(until_ms).to_string();
    let _ = UnixDatagram::unbound().and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.send_to(message.as_bytes(), layout.guard_socket())
    });
}
