//! `berth-agent shutdown`: empties the node while its agent, its mounts and the network are still there.
//!
//! The agent cannot tell the machine's shutdown from its own restart, so a unit that only a shutdown stops runs this command. They talk
//! through two files, which name the boot so that they mean nothing after it.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use crate::keeper::server::KeeperError;
use crate::keeper::stop;
use crate::layout::Layout;

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Time between SIGTERM and SIGKILL for tasks that no agent has stopped.
const GRACE: Duration = Duration::from_secs(30);
/// Other nodes begin to fetch a last checkpoint within so long.
const LINGER: Duration = Duration::from_secs(3);

pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn is_set(file: &Path) -> bool {
    std::fs::read_to_string(file).is_ok_and(|boot| boot == boot_id())
}

fn has_agent(layout: &Layout) -> bool {
    let lock = std::fs::File::open(layout.agent_lock());
    lock.is_ok_and(|lock| flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

/// Has the agent empty the node, for so long at most. Then ends the keeper with whatever is left.
///
/// # Errors
/// If the directory cannot be written, or processes do not end.
pub fn run(dir: &Path, limit: Duration) -> Result<(), KeeperError> {
    if !dir.exists() {
        return Ok(());
    }
    let (layout, deadline) = (Layout::new(dir), Instant::now() + limit);
    cancel(dir);
    // On a full disk the tasks still get their signal.
    if std::fs::write(layout.shutdown(), boot_id()).is_ok() {
        while has_agent(&layout) && !is_set(&layout.vacated()) && Instant::now() < deadline {
            std::thread::sleep(LOOK_EVERY);
        }
    }
    match is_set(&layout.vacated()) {
        true => Ok(()),
        false => stop::stop(dir, GRACE).map(drop),
    }
}

/// The machine does not shut down, or no longer.
pub fn cancel(dir: &Path) {
    let layout = Layout::new(dir);
    for file in [layout.shutdown(), layout.vacated()] {
        // Usually there is none.
        let _ = std::fs::remove_file(file);
    }
}

/// The agent's side.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// When a task or a reader of checkpoints was last seen during a shutdown.
    busy_at: Option<Instant>,
}

impl Watch {
    /// True if the machine shuts down. Tells the command once the node has been empty for a moment.
    pub(crate) fn look(&mut self, layout: &Layout, is_empty: bool) -> bool {
        if !is_set(&layout.shutdown()) {
            self.busy_at = None;
            return false;
        }
        if !is_empty {
            self.busy_at = Some(Instant::now());
        } else if self.busy_at.is_none_or(|at| at.elapsed() >= LINGER)
            && !is_set(&layout.vacated())
            && let Err(error) = std::fs::write(layout.vacated(), boot_id())
        {
            tracing::warn!(%error, "cannot tell that the node is empty");
        }
        true
    }
}
