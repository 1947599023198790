//! A directory on a file server that does not answer: asking for the status of anything in it does not come back.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const VARIABLE: &str = "BERTH_FAKE_MOUNT";
/// Extensions of files beside the directory: it hangs; somebody waits for it.
const HANGS: &str = "hangs";
const AWAITED: &str = "awaited";

/// A directory that hangs from the start.
#[derive(Debug)]
pub struct HangingMount(PathBuf);

impl HangingMount {
    /// Makes the directory, whose path must be absolute.
    ///
    /// # Errors
    /// If its parent cannot be written.
    pub fn new(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.with_extension(HANGS), "")?;
        Ok(Self(dir.to_owned()))
    }

    /// Has it hang for a program.
    ///
    /// # Errors
    /// If the library was not built.
    pub fn hold(&self, program: &mut Command) -> io::Result<()> {
        program.env(crate::PRELOAD, crate::library()?);
        program.env(VARIABLE, &self.0);
        Ok(())
    }

    /// True once a call has hung.
    pub fn is_awaited(&self) -> bool {
        self.0.with_extension(AWAITED).exists()
    }

    /// The server answers again.
    ///
    /// # Errors
    /// If it did so before.
    pub fn go_on(&self) -> io::Result<()> {
        std::fs::remove_file(self.0.with_extension(HANGS))
    }
}

/// In the program: returns once this path may be looked at.
pub(crate) fn wait_for(path: &CStr) {
    let path = Path::new(OsStr::from_bytes(path.to_bytes()));
    let dir = std::env::var_os(VARIABLE).map(PathBuf::from);
    let Some(dir) = dir.filter(|dir| path.starts_with(dir)) else {
        return;
    };
    let _ = std::fs::write(dir.with_extension(AWAITED), "");
    while dir.with_extension(HANGS).exists() {
        std::thread::sleep(Duration::from_millis(10));
    }
}
