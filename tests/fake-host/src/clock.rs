//! Skews the wall clock of a single process, even while it runs.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Environment variable that names the file with the clock offset, in milliseconds.
pub(crate) const OFFSET_FILE_ENV: &str = "FAKE_CLOCK";

/// Controls a process's wall-clock offset, which applies from its next read. Monotonic clocks are unaffected, as on a
/// real machine.
#[derive(Clone, Debug)]
pub struct SkewedClock {
    offset_file: PathBuf,
}

impl SkewedClock {
    /// Keeps the offset file in `dir`. The offset starts at zero.
    pub fn new(dir: &Path) -> Self {
        Self {
            offset_file: dir.join("clock-ahead-ms"),
        }
    }

    /// Makes `command` use this clock. Fails if the shared library has not been built.
    pub fn attach_to(&self, command: &mut Command) -> io::Result<()> {
        command.env(crate::PRELOAD_ENV, crate::library_path()?);
        command.env(OFFSET_FILE_ENV, &self.offset_file);
        Ok(())
    }

    /// Sets the offset from the host's clock. Positive values are ahead.
    pub fn set_offset(&self, offset_ms: i64) -> io::Result<()> {
        // Replace the file atomically, since the process reads it whenever it reads the clock.
        let temp_file = self.offset_file.with_extension("part");
        std::fs::write(&temp_file, offset_ms.to_string())?;
        std::fs::rename(&temp_file, &self.offset_file)
    }
}
