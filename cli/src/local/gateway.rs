//! The gateway of a local cluster. It keeps its port from one start to the next.

use std::net::TcpListener;
use std::path::Path;
use std::process::Child;

use super::layout::{self, DaemonPaths};
use super::process::{ProcessId, spawn};
use crate::failure::CliError;

/// Two clusters that start together could both find a fixed port free.
const EPHEMERAL_ADDRESS: &str = "127.0.0.1:0";

pub(crate) fn paths(dir: &Path) -> DaemonPaths {
    DaemonPaths {
        dir: dir.join("gateway"),
    }
}

/// Starts the gateway. Returns its URL and process.
pub(super) fn start(dir: &Path) -> Result<(String, Child), CliError> {
    let paths = paths(dir);
    layout::create_private_dir(&paths.dir)?;
    let file = paths.dir.join("address");
    let previous = std::fs::read_to_string(&file).unwrap_or_else(|_| EPHEMERAL_ADDRESS.to_owned());
    let listener =
        TcpListener::bind(previous.trim()).or_else(|_| TcpListener::bind(EPHEMERAL_ADDRESS));
    let address = listener?.local_addr()?.to_string();
    std::fs::write(&file, &address).map_err(|error| CliError::file(&file, error))?;
    let args = [
        "gateway",
        "--listen",
        &address,
        "--dir",
        &dir.to_string_lossy(),
    ];
    let child = spawn(&std::env::current_exe()?, &args, &paths.log())?;
    if let Some(id) = i32::try_from(child.id()).ok().and_then(ProcessId::from_pid) {
        id.save(&paths.pid())?;
    }
    Ok((format!("http://{address}"), child))
}
