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
        let mut dir = std::env::current_exe().context("cannot tell where this program is")?;
        dir.pop();
        if dir.ends_with("deps") {
            dir.pop();
        }
        Ok(Self {
            berth: require_binary(&dir, "berth")?,
            scheduler: require_binary(&dir, "berth-scheduler")?,
            agent: require_binary(&dir, "berth-agent")?,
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
