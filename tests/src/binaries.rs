//! Locates the daemons and the CLI next to the running executable.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

/// Paths of the binaries under test.
#[derive(Clone, Debug)]
pub struct TestBinaries {
    /// The CLI, `berth`.
    pub berth: PathBuf,
    /// The master, `berth-scheduler`.
    pub scheduler: PathBuf,
    /// The agent, `berth-agent`; also its keeper.
    pub agent: PathBuf,
}

impl TestBinaries {
    /// Searches the current executable's directory, or its parent for a test binary in `target/debug/deps`.
    ///
    /// # Errors
    /// If a binary has not been built.
    pub fn find() -> anyhow::Result<Self> {
        let exe = std::env::current_exe().context("cannot tell where this program is")?;
        let exe_dir = exe
            .parent()
            .context("this program's path has no directory")?;
        let dir = if exe_dir.file_name().is_some_and(|name| name == "deps") {
            exe_dir.parent().unwrap_or(exe_dir)
        } else {
            exe_dir
        };
        Ok(Self {
            berth: require_binary(dir, "berth")?,
            scheduler: require_binary(dir, "berth-scheduler")?,
            agent: require_binary(dir, "berth-agent")?,
        })
    }
}

fn require_binary(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path = dir.join(name);
    if !path.is_file() {
        bail!(
            "{} is missing. hint: `cargo build --bins` builds it",
            path.display()
        );
    }
    Ok(path)
}
