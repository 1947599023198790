//! Datasets: fetched by the operator's program, then read-only for every account. For private copies, see [`s3`](super::s3).

use std::fs::File;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_agent_core::PrepareError;
use berth_agent_protocol::LaunchTask;
use berth_types::UnixAccount;
use berth_types::object_store::dataset::{USER_SEPARATOR, is_s3};

use super::NodeCache;
use super::store::{CacheStore, ItemGuard, disk_error};
use super::version::{DatasetVersion, MAX_SCANNED_ENTRIES};
use crate::impersonate::as_account;
use crate::task::directories::{self, set_mode};

/// Prefix of a dataset's name in the cache.
pub(super) const PREFIX: &str = "dataset:";

/// Separates the source from the optional version in a dataset's name.
pub(super) const VERSION_SEPARATOR: char = '\0';
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Extracts the source from a dataset's name in the cache.
pub(super) fn source_of(name: &str) -> Option<&str> {
    name.strip_prefix(PREFIX)?.split(VERSION_SEPARATOR).next()
}

pub(crate) struct DatasetCopy {
    pub(crate) dir: PathBuf,
    /// Set if the copy may be stale.
    pub(crate) warning: Option<String>,
}

impl NodeCache {
    /// Returns a dataset, fetching it if needed. The copy stays for as long as `task_mount` exists.
    pub(crate) fn dataset(
        &self,
        launch: &LaunchTask,
        source: &str,
        account: Option<&UnixAccount>,
        task_mount: &Path,
    ) -> Result<DatasetCopy, PrepareError> {
        // A parameter's value could otherwise spell the name of a private copy.
        if source.contains([USER_SEPARATOR, VERSION_SEPARATOR]) {
            return Err(PrepareError::job_error(
                "its source has a control character: remove it",
            ));
        }
        if self.config.s3_datasets && is_s3(source) {
            return self.s3_dataset(launch, source, account, task_mount);
        }

        // Only a path can be scanned for changes; a URL has no version.
        let version = if source.starts_with('/') {
            let scan = || DatasetVersion::scan(source.as_ref(), MAX_SCANNED_ENTRIES);
            as_account(self.fetch_account.as_ref(), scan).flatten().ok()
        } else {
            None
        };
        let name = match &version {
            Some(version) => format!("{PREFIX}{source}{VERSION_SEPARATOR}{}", version.fingerprint),
            // Without a version to compare, any cached copy of the source will do.
            None => {
                let cached = self
                    .store
                    .names()
                    .find(|name| source_of(name) == Some(source));
                cached.unwrap_or_else(|| format!("{PREFIX}{source}"))
            }
        };

        let entry = self
            .store
            .lock_item_while(name, || check_task_alive(task_mount))?;
        let mut warning = None;
        if entry.touch_if_present() {
            warning = staleness_warning(&entry.path(), version.as_ref());
        } else {
            self.store
                .with_scratch(|scratch| self.fetch(source, &entry, scratch, task_mount))?;
        }
        lend(&entry, task_mount)?;
        Ok(DatasetCopy {
            dir: entry.path(),
            warning,
        })
    }

    /// Runs the operator's program and stores its result. Aborts if the task ends or the data outgrows the store.
    fn fetch(
        &self,
        source: &str,
        entry: &ItemGuard<'_>,
        scratch: &Path,
        task_mount: &Path,
    ) -> Result<(), PrepareError> {
        let program =
            self.config.fetch_dataset.as_ref().ok_or_else(|| {
                PrepareError::node_error("this node has no `store.fetch_dataset`")
            })?;
        let dir = scratch.join("data");
        std::fs::create_dir(&dir).map_err(disk_error)?;
        let mut command = Self::command(program, scratch);
        command
            .arg(source)
            .arg(&dir)
            .env("BERTH_STORE_BYTES", self.config.size_bytes.to_string());
        let may_continue = || {
            let mut bytes = 0;
            // Files may disappear during the walk.
            let _ = directories::walk(&dir, &mut |_, metadata| {
                bytes += metadata.blocks() * BLOCK_BYTES;
                Ok(())
            });
            check_task_alive(task_mount)?;
            self.store.check_size(bytes)
        };

        let account = self.fetch_account.as_ref();
        let stdin = "";
        self.run_as(account, command, scratch, stdin, &may_continue)?;
        let bytes = seal(scratch, &dir).map_err(disk_error)?;
        entry.commit_dataset(&dir, bytes)?;
        set_mode(&entry.path(), 0o555).map_err(disk_error)
    }
}

impl CacheStore {
    /// The names of the cached items, most recently used first.
    pub(super) fn names(&self) -> impl Iterator<Item = String> {
        self.list().into_iter().map(|item| item.name)
    }

    /// Runs `work` in a temporary directory, in which it may leave read-only directories.
    pub(super) fn with_scratch<T, E: From<PrepareError>>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, E>,
    ) -> Result<T, E> {
        let scratch = self.temp_dir()?;
        let result = work(scratch.path());
        // Leftovers are removed at the next start.
        let _ = directories::remove(scratch.path());
        result
    }
}

impl ItemGuard<'_> {
    pub(super) fn commit_dataset(&self, dir: &Path, bytes: u64) -> Result<(), PrepareError> {
        let no_sha256 = String::new();
        self.commit(dir, no_sha256, bytes)?;
        // Do not log the source: a URL may contain a token.
        tracing::info!(id = self.id, "a dataset was fetched");
        Ok(())
    }
}

/// Keeps an item from eviction until the task ends.
pub(super) fn lend(entry: &ItemGuard<'_>, task_mount: &Path) -> Result<(), PrepareError> {
    let link = task_mount.join(&entry.id);
    if !link.exists() {
        symlink(entry.path(), link).map_err(disk_error)?;
    }
    Ok(())
}

pub(super) fn stale_copy_text(time: SystemTime, detail: &str) -> String {
    let time = humantime::format_rfc3339_seconds(time);
    format!("is this node's copy of {time}, {detail}")
}

/// Returns a warning unless the copy was compared with its whole source.
fn staleness_warning(copy: &Path, source: Option<&DatasetVersion>) -> Option<String> {
    let compared = match source {
        Some(version) if version.is_complete => return None,
        Some(_) => {
            format!("of which only {MAX_SCANNED_ENTRIES} files were compared with the source")
        }
        None => "which cannot be compared with the source".to_owned(),
    };
    let ctime = u64::try_from(copy.metadata().ok()?.ctime()).ok()?;
    let fetched_at = UNIX_EPOCH + Duration::from_secs(ctime);
    let detail = format!("{compared}; give a new version a new name");
    Some(stale_copy_text(fetched_at, &detail))
}

/// Fails once the task has ended, which removes its mount.
pub(super) fn check_task_alive(task_mount: &Path) -> Result<(), PrepareError> {
    if !task_mount.exists() {
        return Err(PrepareError::job_error("its task has ended"));
    }
    Ok(())
}

/// Makes a tree agent-owned, read-only and durable. Returns its size in bytes.
fn seal(scratch: &Path, dir: &Path) -> std::io::Result<u64> {
    let agent_uid = Some(rustix::process::geteuid().as_raw());
    let mut bytes = 0;
    // Take the parent back before checking `dir`, which the fetching account could replace with a symlink.
    lchown(scratch, agent_uid, None)?;
    if !dir.symlink_metadata()?.is_dir() {
        return Err(std::io::ErrorKind::NotADirectory.into());
    }
    directories::walk(dir, &mut |path, metadata| {
        bytes += metadata.blocks() * BLOCK_BYTES;
        lchown(path, agent_uid, None)?;
        let is_executable = metadata.mode() & libc::S_IXUSR != 0;
        if metadata.is_symlink() {
            Ok(())
        } else if path == dir {
            // The root must stay writable until it has been moved.
            set_mode(path, 0o755)
        } else if metadata.is_dir() || is_executable {
            set_mode(path, 0o555)
        } else {
            set_mode(path, 0o444)
        }
    })?;
    rustix::fs::syncfs(File::open(dir)?)?;
    Ok(bytes)
}
