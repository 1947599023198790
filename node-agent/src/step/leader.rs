//! The leader file. It tells step hosts that their agent is connected to a leader, and gives clients inside a job the
//! leader's address.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use berth_agent_protocol::step::LEADER_FILE;

/// How often an agent that has a leader rewrites the file. A dead agent cannot remove it, so its age is what counts.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const MAX_AGE: Duration = REFRESH_INTERVAL.saturating_mul(3);

/// Atomically replaces the leader file. It is not synced, because it is useless after a reboot.
pub(crate) fn publish(task_socket: &Path, address: &str) -> io::Result<()> {
    let file = task_socket.with_file_name(LEADER_FILE);
    let temp_file = file.with_extension("new");
    fs::write(&temp_file, address)?;
    fs::set_permissions(&temp_file, fs::Permissions::from_mode(0o644))?;
    fs::rename(temp_file, file)
}

/// Whether the agent has refreshed the leader file recently. Call this from a process of a task.
pub(super) fn agent_has_leader() -> bool {
    let socket = std::env::var_os("BERTH_SOCKET").unwrap_or_default();
    let file = Path::new(&socket).with_file_name(LEADER_FILE);
    let Ok(modified) = fs::metadata(file).and_then(|metadata| metadata.modified()) else {
        return false;
    };
    // If the clock was set back, the file appears to be from the future, and its distance from now counts as its age.
    modified.elapsed().unwrap_or_else(|ahead| ahead.duration()) < MAX_AGE
}
