//! `berth-agent shutdown`: empties the node while its agent, mounts and network are still up.
//!
//! The agent cannot distinguish a machine shutdown from its own restart, so this command is run by a systemd unit that
//! is stopped only at shutdown. It talks to the agent through marker files, which hold the boot ID and so expire at
//! reboot.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use crate::keeper::server::KeeperError;
use crate::keeper::stop;
use crate::layout::DataLayout;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between SIGTERM and SIGKILL for tasks that no agent has stopped.
const GRACE: Duration = Duration::from_secs(30);
/// Time for other nodes to start fetching a final checkpoint.
const LINGER: Duration = Duration::from_secs(3);

pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn is_marker_set(file: &Path) -> bool {
    std::fs::read_to_string(file).is_ok_and(|boot| boot == boot_id())
}

fn is_agent_running(layout: &DataLayout) -> bool {
    let lock = std::fs::File::open(layout.agent_lock());
    lock.is_ok_and(|lock| flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

/// Asks the agent to empty the node, and waits up to `timeout`. If the node is not empty by then, stops the keeper and
/// the remaining tasks.
pub fn run(dir: &Path, timeout: Duration) -> Result<(), KeeperError> {
    if !dir.exists() {
        return Ok(());
    }
    let layout = DataLayout::new(dir);
    let deadline = Instant::now() + timeout;
    // Clear the markers of any earlier request.
    cancel(dir);
    // If a full disk prevents the write, the tasks are still signalled below.
    let is_requested = std::fs::write(layout.shutdown_marker(), boot_id()).is_ok();
    if is_requested {
        while is_agent_running(&layout)
            && !is_marker_set(&layout.vacated_marker())
            && Instant::now() < deadline
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    if !is_marker_set(&layout.vacated_marker()) {
        stop::stop(dir, GRACE)?;
    }
    Ok(())
}

/// Withdraws any shutdown request.
pub fn cancel(dir: &Path) {
    let layout = DataLayout::new(dir);
    for file in [layout.shutdown_marker(), layout.vacated_marker()] {
        // The file usually does not exist.
        let _ = std::fs::remove_file(file);
    }
}

/// The agent's side of the shutdown handshake.
#[derive(Debug, Default)]
pub(crate) struct ShutdownWatcher {
    /// When a task or a reader of checkpoints was last seen during a shutdown.
    busy_at: Option<Instant>,
}

impl ShutdownWatcher {
    /// Returns whether a shutdown is requested. Writes the `vacated` marker once the node has been idle for `LINGER`.
    pub(crate) fn poll(&mut self, layout: &DataLayout, is_idle: bool) -> bool {
        if !is_marker_set(&layout.shutdown_marker()) {
            self.busy_at = None;
            return false;
        }
        if !is_idle {
            self.busy_at = Some(Instant::now());
            return true;
        }
        let has_lingered = self.busy_at.is_none_or(|at| at.elapsed() >= LINGER);
        if has_lingered
            && !is_marker_set(&layout.vacated_marker())
            && let Err(error) = std::fs::write(layout.vacated_marker(), boot_id())
        {
            tracing::warn!(%error, "cannot tell that the node is empty");
        }
        true
    }
}
