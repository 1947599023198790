//! Simulates an unresponsive file server: `statx` blocks on every path under a directory.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const MOUNT_ENV: &str = "BERTH_FAKE_MOUNT";
/// Extension of the file beside the directory that exists while the mount hangs.
const HANG_MARKER: &str = "hangs";
/// Extension of the file that records that a call has blocked.
const BLOCKED_MARKER: &str = "awaited";

/// A directory that hangs from the start.
#[derive(Debug)]
pub struct HangingMount {
    dir: PathBuf,
}

impl HangingMount {
    /// Creates `dir`, which must be an absolute path.
    pub fn new(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.with_extension(HANG_MARKER), "")?;
        Ok(Self { dir: dir.into() })
    }

    /// Makes the mount hang for `command`. Fails if the shared library has not been built.
    pub fn attach_to(&self, command: &mut Command) -> io::Result<()> {
        command.env(crate::PRELOAD_ENV, crate::library_path()?);
        command.env(MOUNT_ENV, &self.dir);
        Ok(())
    }

    /// True once the process has accessed a path on the mount.
    pub fn has_blocked_call(&self) -> bool {
        self.dir.with_extension(BLOCKED_MARKER).exists()
    }

    /// Unblocks the mount. Fails if it has already been resumed.
    pub fn resume(&self) -> io::Result<()> {
        std::fs::remove_file(self.dir.with_extension(HANG_MARKER))
    }
}

/// Runs in the process under test, and blocks while `path` is on a hanging mount.
pub(crate) fn block_while_hanging(path: &CStr) {
    let path = Path::new(OsStr::from_bytes(path.to_bytes()));
    let dir = std::env::var_os(MOUNT_ENV).map(PathBuf::from);
    let Some(dir) = dir.filter(|dir| path.starts_with(dir)) else {
        return;
    };
    let _ = std::fs::write(dir.with_extension(BLOCKED_MARKER), "");
    while dir.with_extension(HANG_MARKER).exists() {
        std::thread::sleep(Duration::from_millis(10));
    }
}
