//! This process: the signals that end it, and the binaries installed beside it.

use std::path::PathBuf;

use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Failure, exit};

/// From now on a wish that this process ends (Ctrl-C, SIGTERM, a closed terminal) does not end it by itself. The future
/// returns when there is one, with the code to end with.
pub fn asked_to_end() -> Result<impl Future<Output = u8>, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => exit::INTERRUPTED,
            _ = terminate.recv() => exit::CANCELLED,
            _ = hang_up.recv() => exit::HUNG_UP,
        }
    })
}

/// Finds a program beside this one, or in `PATH`.
pub fn find_program(name: &str) -> Result<PathBuf, Failure> {
    let beside = std::env::current_exe().ok().and_then(|exe| {
        // Through symbolic links: an installed `berth` may be a link to where the others are.
        let exe = exe.canonicalize().unwrap_or(exe);
        Some(exe.parent()?.join(name))
    });
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(name));
    beside
        .into_iter()
        .chain(in_path)
        .find(|p| p.is_file())
        .ok_or_else(|| {
            Failure::local(
                format!("`{name}` is neither beside `berth` nor in PATH"),
                "install it from the same packages as `berth`, or build it with `cargo build --bins`",
            )
        })
}
