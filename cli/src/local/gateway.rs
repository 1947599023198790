//! The gateway of a local cluster. It keeps its port from one start to the next.

use std::net::TcpListener;
use std::path::Path;
use std::process::Child;

use super::layout::{self, Place};
use super::process::{ProcessId, spawn};
use crate::failure::Failure;

/// Two clusters that start together could both find a fixed port free.
const ANY: &str = "127.0.0.1:0";

pub(crate) fn place(dir: &Path) -> Place {
    Place {
        dir: dir.join("gateway"),
    }
}

/// Starts it. Returns its URL.
pub(super) fn start(dir: &Path) -> Result<(String, Child), Failure> {
    let place = place(dir);
    layout::make_private(&place.dir)?;
    let file = place.dir.join("address");
    let before = std::fs::read_to_string(&file).unwrap_or_else(|_| ANY.to_owned());
    let free = TcpListener::bind(before.trim()).or_else(|_| TcpListener::bind(ANY));
    let address = free?.local_addr()?.to_string();
    std::fs::write(&file, &address).map_err(|error| Failure::file(&file, error))?;
    let args = [
        "gateway",
        "--listen",
        &address,
        "--dir",
        &dir.to_string_lossy(),
    ];
    let child = spawn(&std::env::current_exe()?, &args, &place.log())?;
    if let Some(id) = i32::try_from(child.id()).ok().and_then(ProcessId::of) {
        id.save(&place.pid())?;
    }
    Ok((format!("http://{address}"), child))
}
