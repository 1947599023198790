//! The file by which step hosts know that their node has a leader, and callers in a job know where it is.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use berth_agent_protocol::step::LEADER_FILE;

/// How often an agent that has a leader rewrites the file. A dead agent cannot remove it, so its age is what counts.
pub(crate) const EVERY: Duration = Duration::from_secs(10);

/// Replaces the file, without a flush: after a reboot nobody needs it.
pub(crate) fn publish(task_socket: &Path, address: &str) -> io::Result<()> {
    let file = task_socket.with_file_name(LEADER_FILE);
    let new = file.with_extension("new");
    fs::write(&new, address)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o644))?;
    fs::rename(new, file)
}

/// For a process of a task: true if its agent has had a leader a moment ago.
pub(super) fn is_in_contact() -> bool {
    let socket = std::env::var_os("BERTH_SOCKET").unwrap_or_default();
    let written = fs::metadata(Path::new(&socket).with_file_name(LEADER_FILE))
        .and_then(|file| file.modified());
    written.is_ok_and(|at| at.elapsed().unwrap_or_else(|ahead| ahead.duration()) < 3 * EVERY)
}
