//! The guard: ends `fence` tasks when nobody else on the node does.
//!
//! Masters start a `fence` job elsewhere once the lease of a lost node is over, so nothing of it may run there by then, whatever has
//! become of agent and keeper. The guard is a process of its own that knows the `fence` tasks and their lease, and nothing else:
//!
//! ```text
//! keeper --tasks, lease--> guard --the keeper is gone, or the lease is over--> kills them
//! agent  -------lease------^        (it also renews the lease, so that a keeper which waits for its disk costs nothing)
//! ```
//! The keeper starts it with the first such task and anew if it dies. Should both die at once, the kernel ends the tasks' first
//! processes with the keeper.
//!
//! It has one thread, which takes everything that was said before it judges: however long it stood still, a renewal that was said in
//! time counts. What it decides is in `known`, the keeper's side in `post`.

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
use crate::keeper::orphans::{self, Started};
use crate::layout::Layout;
pub(crate) use handle::Guard;
use message::Word;
use state::Known;

/// How often the clock is looked at: a machine that was suspended learns on waking up that the lease is over.
const LOOK: Duration = Duration::from_millis(500);
/// First pause between kills of what does not go away; it doubles up to [`LOOK`].
const AGAIN: Duration = Duration::from_millis(20);

/// Guards the `fence` tasks of this data directory until its keeper, at the other end of standard input, is gone and they as well.
pub fn run(root: &Path) {
    // Fails only for a group leader.
    let _ = rustix::process::setsid();
    let layout = Layout::new(root.to_path_buf());
    let mut ears = Ears::open(&layout.guard_socket());
    let killer = Killer::new(&layout);
    let mut known = Known::default();
    // Between kills, once there are any.
    let mut killing = None;
    let mut looked_ms = boot_ms();
    loop {
        let pause = killing.unwrap_or(LOOK);
        let idle = known.tasks.is_empty();
        ears.wait((!idle).then_some(pause));
        // Taken before listening, so that all that was said until then is heard.
        let now_ms = boot_ms();
        if !idle && killing.is_none() {
            known.on_look(looked_ms, pause, now_ms);
        }
        looked_ms = now_ms;
        if !ears.listen(&mut known) {
            return killer.end(&known.tasks);
        }
        if !known.lease_is_over(now_ms) {
            killing = None;
            continue;
        }
        if killing.is_none() {
            let tasks = known.tasks.len();
            tracing::warn!(
                tasks,
                "the lease is over, and `fence` tasks still run: they are killed"
            );
        }
        // They stay on the list until the keeper says that they are gone.
        killer.kill(&known.tasks);
        killing = Some(longer(killing));
    }
}

/// The next pause between kills.
fn longer(pause: Option<Duration>) -> Duration {
    pause.map_or(AGAIN, |pause| (pause * 2).min(LOOK))
}

/// Ends tasks.
struct Killer {
    tasks_dir: PathBuf,
    /// What has the tasks' control groups; the keeper made it before it had tasks. Read at the start, since the disk may hang when it
    /// is needed.
    groups: Option<PathBuf>,
}

impl Killer {
    fn new(layout: &Layout) -> Self {
        let groups = std::fs::read_to_string(layout.keeper_group()).unwrap_or_default();
        Self {
            tasks_dir: layout.tasks(),
            groups: (!groups.trim().is_empty()).then(|| PathBuf::from(groups.trim())),
        }
    }

    /// Kills these tasks, with all that they started. True if anything was left of them.
    fn kill(&self, tasks: &BTreeMap<TaskKey, Started>) -> bool {
        if let Some(groups) = &self.groups {
            tasks.keys().for_each(|key| tree::kill(groups, *key));
        }
        orphans::end_tasks(&self.tasks_dir, tasks)
    }

    /// Kills them until nothing is left.
    fn end(&self, tasks: &BTreeMap<TaskKey, Started>) {
        let mut pause = None;
        while self.kill(tasks) {
            let next = longer(pause);
            std::thread::sleep(next);
            pause = Some(next);
        }
    }
}

/// Where the guard hears from.
struct Ears {
    agent: Option<UnixDatagram>,
    /// Of the keeper, up to the end of a line.
    half_said: Vec<u8>,
}

impl Ears {
    fn open(path: &Path) -> Self {
        // Of an earlier guard: the keeper has one at a time.
        let _ = std::fs::remove_file(path);
        let agent = UnixDatagram::bind(path).and_then(|socket| {
            socket.set_nonblocking(true)?;
            Ok(socket)
        });
        if let Err(error) = &agent {
            // The keeper passes the lease on as well.
            tracing::warn!(%error, "the guard cannot listen on {}", path.display());
        }
        // A pipe can always be set so.
        let _ = rustix::io::ioctl_fionbio(std::io::stdin(), true);
        Self {
            agent: agent.ok(),
            half_said: Vec::new(),
        }
    }

    /// Waits for a word, for so long at most.
    fn wait(&self, pause: Option<Duration>) {
        let keeper = std::io::stdin();
        let mut ears = vec![PollFd::new(&keeper, PollFlags::IN)];
        ears.extend(self.agent.iter().map(|a| PollFd::new(a, PollFlags::IN)));
        let pause = pause.and_then(|pause| Timespec::try_from(pause).ok());
        // If it is interrupted, there is nothing to hear and it waits again.
        let _ = poll(&mut ears, pause.as_ref());
    }

    /// Takes all that was said. False once the keeper is gone.
    fn listen(&mut self, known: &mut Known) -> bool {
        let there = self.listen_to_keeper(known);
        let mut bytes = [0; 32];
        while let Some(Ok(length)) = self.agent.as_ref().map(|agent| agent.recv(&mut bytes)) {
            let text = bytes.get(..length).map(String::from_utf8_lossy);
            if let Some(word) = text.and_then(|text| Word::parse(&text)) {
                known.on_agent(word);
            }
        }
        there
    }

    fn listen_to_keeper(&mut self, known: &mut Known) -> bool {
        let mut bytes = [0; 4_096];
        let there = loop {
            match rustix::io::read(std::io::stdin(), &mut bytes) {
                Ok(0) => break false,
                Ok(length) => self.half_said.extend(&bytes[..length]),
                Err(Errno::INTR) => {}
                Err(error) => break error == Errno::AGAIN,
            }
        };
        let whole = self.half_said.iter().rposition(|byte| *byte == b'\n');
        let lines: Vec<u8> = self
            .half_said
            .drain(..whole.map_or(0, |at| at + 1))
            .collect();
        for line in String::from_utf8_lossy(&lines).lines() {
            match Word::parse(line) {
                Some(word) => known.on_keeper(word),
                None => tracing::error!(
                    line,
                    "the guard received an unknown message from the keeper"
                ),
            }
        }
        there
    }
}

/// Tells the guard until when the lease lasts, from the agent. Without a guard nobody has to hear it.
pub fn renew(layout: &Layout, until_ms: u64) {
    let told = UnixDatagram::unbound().and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.send_to(
            Word::Until(until_ms).to_string().as_bytes(),
            layout.guard_socket(),
        )
    });
    drop(told);
}
