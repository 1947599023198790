//! A test cluster's temporary directory, which is removed on success and kept on failure.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;

use crate::{process, procfs};

/// Kills the processes that belong to `$GUARDED` once this process exits for any reason, which closes the script's
/// standard input. Matches processes as [`procfs::belonging_to`] does.
const REAPER_SCRIPT: &str = r#"
cat > /dev/null
ours() {
    grep -qza "^BERTH_.*$GUARDED" "$1/environ" && return 0
    case $(cat "$1/comm") in berth*) grep -qzaF -- "$GUARDED" "$1/cmdline" ;; *) return 1 ;; esac
}
for round in 1 2 3; do
    for entry in /proc/[0-9]*; do
        if ours "$entry"; then kill -9 "${entry#/proc/}"; fi
    done
done 2> /dev/null
"#;

const MAX_KILL_PASSES: u32 = 50;

/// A temporary directory. No process that belongs to it outlives this value.
#[derive(Debug)]
pub struct ScratchDir {
    path: PathBuf,
    keep: bool,
    reaper: Child,
}

impl ScratchDir {
    /// Creates a directory in `parent`, or in the system's temporary directory.
    pub fn new(parent: Option<&Path>) -> anyhow::Result<Self> {
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
        std::fs::create_dir_all(&parent)
            .with_context(|| format!("cannot make {}", parent.display()))?;
        let path = tempfile::Builder::new()
            .prefix("berth-cluster-")
            .tempdir_in(&parent)
            .with_context(|| format!("cannot make a directory in {}", parent.display()))?
            .keep();
        let path = path.canonicalize().context("the directory is gone")?;
        let reaper = Command::new("sh")
            .args(["-c", REAPER_SCRIPT])
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("GUARDED", &path)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // The reaper must survive signals to our process group, such as from Ctrl-C or `timeout`.
            .process_group(0)
            .spawn()
            .context("cannot start sh")?;
        Ok(Self {
            path,
            keep: false,
            reaper,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the files after drop, for diagnosis.
    pub fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // A dying keeper may still spawn a task, so repeat until no process is left.
        for _ in 0..MAX_KILL_PASSES {
            let remaining = procfs::belonging_to(&self.path);
            if remaining.is_empty() {
                break;
            }
            for survivor in remaining {
                process::kill(survivor.pid);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        process::kill(self.reaper.id().cast_signed());
        let _ = self.reaper.wait();
        if !self.keep && !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spawn_sleeper(dir: &Path) -> Child {
        Command::new("sleep")
            .arg("300")
            .env("BERTH_SOCKET", dir.join("socket"))
            .spawn()
            .unwrap()
    }

    #[test]
    fn drop_kills_processes_and_removes_files() {
        let scratch = ScratchDir::new(None).unwrap();
        let mut child = spawn_sleeper(scratch.path());
        let path = scratch.path().to_path_buf();
        drop(scratch);
        assert_eq!(child.wait().unwrap().code(), None, "must end by a signal");
        assert!(!path.exists());
    }

    #[test]
    fn reaper_kills_processes_when_owner_dies() {
        let mut scratch = ScratchDir::new(None).unwrap();
        let mut child = spawn_sleeper(scratch.path());
        // Simulate this process being killed: the pipe closes, but `drop` does not run.
        drop(scratch.reaper.stdin.take());
        assert_eq!(child.wait().unwrap().code(), None, "must end by a signal");
        assert!(scratch.path().exists());
    }
}
