//! Checkpoints on disk: verifying what a task reported, the manifest beside the files, verifying again before a
//! resume, and deleting what is too old. All I/O here is blocking.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use berth_agent_core::PruneOrder;
use berth_object_store::{MAX_CHECKPOINT_FILES, shard_manifest_file};
use berth_types::{CheckpointFile, CheckpointKey, CheckpointRecord, Epoch, JobId};
use sha2::{Digest, Sha256};
use thiserror::Error;

use super::hash_cache;
use crate::impersonate::{open_canonical, open_regular};
use crate::task::directories;
pub(crate) use berth_object_store::{CheckpointManifest, MANIFEST_FILE, MAX_MANIFEST_BYTES};
pub(crate) use berth_types::job_inputs::hex;

const READ_BUFFER_BYTES: usize = 1 << 20;

/// A checkpoint verification failure. The message is passed verbatim to the task or the scheduler.
#[derive(Debug, Error)]
pub(crate) enum CheckpointError {
    #[error("{path} is not inside this attempt's checkpoint directory {base}")]
    OutsideBase { path: String, base: String },
    #[error(
        "file path `{0}` is not relative to the checkpoint's directory, or leaves it through `..` or a link"
    )]
    InvalidPath(String),
    #[error("file `{0}` is listed twice or has a name that Berth uses")]
    NameConflict(String),
    #[error("{0} files: a checkpoint has 1 to {MAX_CHECKPOINT_FILES}")]
    FileCount(usize),
    #[error("file `{path}` has {found} bytes, not {expected}")]
    SizeMismatch {
        path: String,
        expected: u64,
        found: u64,
    },
    #[error("file `{path}` has SHA-256 {found}, not {expected}")]
    HashMismatch {
        path: String,
        expected: String,
        found: String,
    },
    #[error("the manifest was changed since it was recorded")]
    ManifestChanged,
    #[error("the manifest cannot be read: {0}")]
    InvalidManifest(String),
    #[error("{action}: {error}")]
    Io {
        action: String,
        error: std::io::Error,
    },
}

pub(crate) fn io_error(
    action: impl Into<String>,
) -> impl FnOnce(std::io::Error) -> CheckpointError {
    let action = action.into();
    move |error| CheckpointError::Io { action, error }
}

/// An unverified checkpoint or shard, as a task reported it.
#[derive(Clone, Debug)]
pub(crate) struct ReportedCheckpoint {
    pub(crate) job: JobId,
    pub(crate) epoch: Epoch,
    pub(crate) step: u64,
    /// The attempt's checkpoint directory.
    pub(crate) base: PathBuf,
    /// This checkpoint's directory, which must be inside `base`.
    pub(crate) path: PathBuf,
    pub(crate) files: Vec<CheckpointFile>,
    /// How long saving took.
    pub(crate) save_ms: u64,
    /// Set for one shard of a checkpoint on several nodes' disks.
    pub(crate) shard: Option<u32>,
}

/// Verifies a reported checkpoint, flushes its files and writes its manifest.
pub(crate) fn verify_reported(
    reported: ReportedCheckpoint,
) -> Result<CheckpointRecord, CheckpointError> {
    let mut files = reported.files;
    if files.is_empty() || files.len() > MAX_CHECKPOINT_FILES {
        return Err(CheckpointError::FileCount(files.len()));
    }
    let dir = resolve_inside(&reported.base, &reported.path)?;
    files.sort_by(|a, b| a.path.cmp(&b.path));
    if let Some(pair) = files.windows(2).find(|pair| pair[0].path == pair[1].path) {
        return Err(CheckpointError::NameConflict(pair[0].path.clone()));
    }
    // The whole prefix is reserved, because shard records are named after the manifest.
    if let Some(file) = files.iter().find(|f| f.path.starts_with(MANIFEST_FILE)) {
        return Err(CheckpointError::NameConflict(file.path.clone()));
    }
    for file in &files {
        open_verified(&dir, file)?
            .sync_all()
            .map_err(io_error(format!("flush `{}`", file.path)))?;
    }

    let manifest = CheckpointManifest::new(
        reported.job,
        reported.epoch,
        reported.step,
        reported.save_ms,
        files,
    );
    let text = manifest.to_bytes();
    write_manifest(&dir, reported.shard, &text).map_err(io_error("write the manifest"))?;
    Ok(CheckpointRecord {
        epoch: reported.epoch,
        step: reported.step,
        path: dir.display().to_string(),
        bytes: manifest.total_bytes(),
        manifest_sha256: hex(&Sha256::digest(&text)),
        save_ms: reported.save_ms,
    })
}

/// The real path of a checkpoint, which must be a directory inside `base`.
fn resolve_inside(base: &Path, path: &Path) -> Result<PathBuf, CheckpointError> {
    let outside = || CheckpointError::OutsideBase {
        path: path.display().to_string(),
        base: base.display().to_string(),
    };
    if !path.is_absolute() {
        return Err(outside());
    }
    let real_base = base
        .canonicalize()
        .map_err(io_error(base.display().to_string()))?;
    let real = path
        .canonicalize()
        .map_err(io_error(path.display().to_string()))?;
    if real.starts_with(&real_base) && real != real_base {
        Ok(real)
    } else {
        Err(outside())
    }
}

/// Returns a file's path within its checkpoint, rejecting empty or absolute paths and `..`.
pub(crate) fn relative_path(file: &CheckpointFile) -> Result<&Path, CheckpointError> {
    let relative = Path::new(&file.path);
    let plain = relative
        .components()
        .all(|c| matches!(c, Component::Normal(_)));
    if !plain || file.path.is_empty() {
        return Err(CheckpointError::InvalidPath(file.path.clone()));
    }
    Ok(relative)
}

/// Creates an empty file in a directory that only the agent can write. Several shards may hold the same file.
pub(crate) fn create_file(dir: &Path, file: &CheckpointFile) -> Result<File, CheckpointError> {
    let path = dir.join(relative_path(file)?);
    let write_error = || io_error(format!("write `{}`", file.path));
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(write_error())?;
    }
    File::create(&path).map_err(write_error())
}

/// Opens a checkpoint file and checks its size. `dir` must be canonical.
pub(crate) fn open_file(dir: &Path, file: &CheckpointFile) -> Result<File, CheckpointError> {
    let relative = relative_path(file)?;
    let file_error = || io_error(format!("file `{}`", file.path));
    let real = dir.join(relative).canonicalize().map_err(file_error())?;
    if !real.starts_with(dir) || !real.is_file() {
        return Err(CheckpointError::InvalidPath(file.path.clone()));
    }
    super::opened::count_own_open(dir);
    let handle = open_canonical(&real).map_err(file_error())?;
    let metadata = handle.metadata().map_err(file_error())?;
    if metadata.len() != file.bytes {
        return Err(CheckpointError::SizeMismatch {
            path: file.path.clone(),
            expected: file.bytes,
            found: metadata.len(),
        });
    }
    Ok(handle)
}

/// Opens a checkpoint file and checks both its size and its hash.
fn open_verified(dir: &Path, file: &CheckpointFile) -> Result<File, CheckpointError> {
    let handle = open_file(dir, file)?;
    let found = hash_cache::sha256(&handle).map_err(io_error(format!("read `{}`", file.path)))?;
    if found != file.sha256 {
        return Err(CheckpointError::HashMismatch {
            path: file.path.clone(),
            expected: file.sha256.clone(),
            found,
        });
    }
    Ok(handle)
}

/// The SHA-256, in hex, of the file from its current position to its end.
pub(crate) fn digest(mut file: &File) -> std::io::Result<String> {
    let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(hex(hasher.finish().as_ref()));
        }
        hasher.update(&buffer[..read]);
    }
}

/// The manifest of one shard, or of the whole checkpoint.
fn manifest_path(dir: &Path, shard: Option<u32>) -> PathBuf {
    match shard {
        Some(shard) => dir.join(shard_manifest_file(shard)),
        None => dir.join(MANIFEST_FILE),
    }
}

/// Writes the manifest atomically, and makes the entry for `dir` in its parent durable.
pub(crate) fn write_manifest(dir: &Path, shard: Option<u32>, text: &[u8]) -> std::io::Result<()> {
    berth_host::write_atomically(&manifest_path(dir, shard), text)?;
    dir.parent().map_or(Ok(()), berth_host::sync_dir)
}

/// Returns the manifest's raw bytes, for hashing, and its parsed form.
pub(crate) fn read_manifest(
    dir: &Path,
    shard: Option<u32>,
) -> Result<(Vec<u8>, CheckpointManifest), CheckpointError> {
    let path = manifest_path(dir, shard);
    let file = open_regular(&path).map_err(io_error(path.display().to_string()))?;
    read_manifest_from(file, &path)
}

/// Reads the manifest in `dir` if this thread's effective user owns it. `dir` must be canonical.
pub(crate) fn read_manifest_if_owner(
    dir: &Path,
    shard: Option<u32>,
) -> Option<(Vec<u8>, CheckpointManifest)> {
    let path = manifest_path(dir, shard);
    let file = open_canonical(&path).ok()?;
    if rustix::fs::fstat(&file).ok()?.st_uid != rustix::process::geteuid().as_raw() {
        return None;
    }
    read_manifest_from(file, &path).ok()
}

fn read_manifest_from(
    file: File,
    path: &Path,
) -> Result<(Vec<u8>, CheckpointManifest), CheckpointError> {
    let mut text = Vec::new();
    file.take(MAX_MANIFEST_BYTES)
        .read_to_end(&mut text)
        .map_err(io_error(path.display().to_string()))?;
    let manifest = parse_manifest(&text)?;
    Ok((text, manifest))
}

pub(crate) fn parse_manifest(text: &[u8]) -> Result<CheckpointManifest, CheckpointError> {
    CheckpointManifest::parse(text).map_err(|e| CheckpointError::InvalidManifest(e.to_string()))
}

/// Verifies that a checkpoint's manifest matches its record, and that every file matches the manifest.
pub(crate) fn verify_recorded(record: &CheckpointRecord) -> Result<(), CheckpointError> {
    let path = Path::new(&record.path);
    let dir = path.canonicalize().map_err(io_error(record.path.clone()))?;
    let (text, manifest) = read_manifest(&dir, None)?;
    if hex(&Sha256::digest(&text)) != record.manifest_sha256 {
        return Err(CheckpointError::ManifestChanged);
    }
    for file in &manifest.files {
        open_verified(&dir, file)?;
    }
    Ok(())
}

/// Deletes old checkpoints and shards, and returns their number.
pub(crate) fn prune(order: &PruneOrder) -> usize {
    let on_disk = verified_checkpoints(order.checkpoint_dir.as_ref());
    let surplus = order.surplus(on_disk.values().copied().collect());
    delete(&on_disk, &surplus)
}

/// Deletes this node's shards of a checkpoint. `base` is the epoch's directory.
pub(crate) fn discard(base: &Path, checkpoint: CheckpointKey) {
    delete(&verified_checkpoints(base), &[checkpoint]);
}

fn delete(on_disk: &BTreeMap<PathBuf, CheckpointKey>, keys: &[CheckpointKey]) -> usize {
    let mut deleted = 0;
    for (dir, _) in on_disk.iter().filter(|(_, key)| keys.contains(key)) {
        match directories::remove(dir) {
            Ok(()) => deleted += 1,
            Err(error) => {
                tracing::warn!(dir = %dir.display(), %error, "an old checkpoint cannot be deleted")
            }
        }
    }
    deleted
}

/// The checkpoints in the epoch's directory `base` and in those of other epochs beside it. Directories without a
/// manifest were never verified, and are left out.
fn verified_checkpoints(base: &Path) -> BTreeMap<PathBuf, CheckpointKey> {
    let mut checkpoints = BTreeMap::new();
    let Some(all_epochs) = base.parent() else {
        return checkpoints;
    };
    for epoch_dir in subdirectories(all_epochs) {
        let name = epoch_dir.file_name().unwrap_or_default();
        if !name.to_string_lossy().starts_with("epoch-") {
            continue;
        }
        for dir in subdirectories(&epoch_dir) {
            if let Some(manifest) = any_manifest(&dir) {
                let key = CheckpointKey {
                    job: JobId(manifest.job),
                    epoch: Epoch(manifest.epoch),
                    step: manifest.step,
                };
                checkpoints.insert(dir, key);
            }
        }
    }
    checkpoints
}

/// The manifest of the whole checkpoint in `dir`, or else of one of its shards.
fn any_manifest(dir: &Path) -> Option<CheckpointManifest> {
    if let Ok((_, manifest)) = read_manifest(dir, None) {
        return Some(manifest);
    }
    directories::entries(dir).find_map(|path| {
        let suffix = path.file_name()?.to_str()?.strip_prefix(MANIFEST_FILE)?;
        let shard = suffix.strip_prefix(".shard-")?.parse().ok()?;
        let (_, manifest) = read_manifest(dir, Some(shard)).ok()?;
        Some(manifest)
    })
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(|entry| {
            let entry = entry.ok()?;
            // Symlinks are not followed: their targets are not ours to delete.
            entry.file_type().ok()?.is_dir().then(|| entry.path())
        })
}

#[cfg(test)]
#[path = "files_tests.rs"]
pub(crate) mod tests;
