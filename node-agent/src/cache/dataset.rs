//! Datasets: fetched by the operator's program, then read-only for every account.

use std::fs::File;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use berth_agent_core::PrepareFault;

use super::NodeCache;
use super::store::{Turn, of_disk};
use super::version::{MAX_COMPARED, Version};
use crate::impersonate::acting;
use crate::task::directories::{self, set_mode};

/// Begins the name of a dataset in the store.
pub(super) const PREFIX: &str = "dataset:";

/// Stands between its source and its version there, if it has one.
const VERSION: char = '\0';

/// The source of the dataset with this name in the store.
pub(super) fn source_of(name: &str) -> Option<&str> {
    name.strip_prefix(PREFIX)?.split(VERSION).next()
}

impl NodeCache {
    /// Where a dataset lies, for as long as the task mount lasts; and what to say if the source may have changed since it came.
    pub(crate) fn dataset(
        &self,
        source: &str,
        task_mount: &Path,
    ) -> Result<(PathBuf, Option<String>), PrepareFault> {
        let look = || {
            acting(self.account.as_ref(), || {
                Version::of(source.as_ref(), MAX_COMPARED)
            })
        };
        let version = source
            .starts_with('/')
            .then(look)
            .and_then(|found| found.flatten().ok());
        let name = match &version {
            Some(version) => format!("{PREFIX}{source}{VERSION}{}", version.stamp),
            None => {
                let mut names = self.items.list().into_iter().map(|item| item.name);
                let last = names.find(|name| source_of(name) == Some(source));
                last.unwrap_or_else(|| format!("{PREFIX}{source}"))
            }
        };
        let turn = self.items.turn_while(name, || is_wanted(task_mount))?;
        let mut doubt = None;
        if turn.is_here() {
            doubt = doubt_of(&turn.path(), version.as_ref());
        } else {
            self.fetch(source, &turn, task_mount)?;
            // A URL may have a token.
            tracing::info!(id = turn.id, "a dataset was fetched");
        }
        let link = task_mount.join(&turn.id);
        if !link.exists() {
            symlink(turn.path(), link).map_err(of_disk)?;
        }
        Ok((turn.path(), doubt))
    }

    fn fetch(&self, source: &str, turn: &Turn<'_>, task_mount: &Path) -> Result<(), PrepareFault> {
        let program = self
            .keys
            .fetch_dataset
            .as_ref()
            .ok_or_else(|| PrepareFault::of_node("this node has no `store.fetch_dataset`"))?;
        let scratch = self.items.scratch()?;
        let dir = scratch.path().join("data");
        std::fs::create_dir(&dir).map_err(of_disk)?;
        let mut command = Self::command(program, scratch.path());
        command
            .arg(source)
            .arg(&dir)
            .env("BERTH_STORE_BYTES", self.keys.size_bytes.to_string());
        let check = || {
            let mut bytes = 0;
            // Files may go while they are counted.
            let _ = directories::walk(&dir, &mut |_, found| {
                bytes += found.blocks() * 512;
                Ok(())
            });
            is_wanted(task_mount).and(self.items.check_size(bytes))
        };
        let kept = self
            .run_as(self.account.as_ref(), command, (scratch.path(), ""), &check)
            .and_then(|_| {
                let bytes = seal(scratch.path(), &dir).map_err(of_disk)?;
                turn.keep(&dir, String::new(), bytes)?;
                set_mode(&turn.path(), 0o555).map_err(of_disk)
            });
        // It may have read-only directories. What is left goes at the next start.
        let _ = directories::remove(scratch.path());
        kept
    }
}

/// What to say of a copy that was not compared with all of its source.
fn doubt_of(copy: &Path, source: Option<&Version>) -> Option<String> {
    let compared = match source {
        Some(version) if version.is_whole => return None,
        Some(_) => format!("of which only {MAX_COMPARED} files were compared with the source"),
        None => "which cannot be compared with the source".to_owned(),
    };
    let made = UNIX_EPOCH + Duration::from_secs(copy.metadata().ok()?.ctime().try_into().ok()?);
    let made = humantime::format_rfc3339_seconds(made);
    Some(format!(
        "is this node's copy of {made}, {compared}; give a new version a new name"
    ))
}

/// A task mount ends with its task.
fn is_wanted(task_mount: &Path) -> Result<(), PrepareFault> {
    task_mount
        .metadata()
        .map(drop)
        .map_err(|_| PrepareFault::of_job("its task has ended"))
}

/// Makes a tree the agent's, read-only and durable. Returns its size.
fn seal(scratch: &Path, dir: &Path) -> std::io::Result<u64> {
    let (own, mut bytes) = (Some(rustix::process::geteuid().as_raw()), 0);
    lchown(scratch, own, None)?;
    if !dir.symlink_metadata()?.is_dir() {
        return Err(std::io::ErrorKind::NotADirectory.into());
    }
    directories::walk(dir, &mut |path, found| {
        bytes += found.blocks() * 512;
        lchown(path, own, None)?;
        match found {
            _ if found.is_symlink() => Ok(()),
            // It has yet to be moved.
            _ if path == dir => set_mode(path, 0o755),
            _ if found.is_dir() || found.mode() & 0o100 != 0 => set_mode(path, 0o555),
            _ => set_mode(path, 0o444),
        }
    })?;
    rustix::fs::syncfs(File::open(dir)?)?;
    Ok(bytes)
}
