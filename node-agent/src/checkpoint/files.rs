//! Checkpoints on disk: verifying what a task reported, the manifest beside the files, verifying again before a
//! resume, and deleting what is too old. All I/O here is blocking.

use std::fs::File;
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use berth_object_store::MAX_CHECKPOINT_FILES;
use berth_types::{CheckpointFile, CheckpointRecord, Epoch, JobId};
use sha2::{Digest, Sha256};
use thiserror::Error;

use super::hash_cache;
use crate::impersonate::{open_canonical, open_regular};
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

/// An unverified checkpoint as a task reported it, with all shards merged.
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
    write_manifest(&dir, &text).map_err(io_error("write the manifest"))?;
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

/// Opens a checkpoint file and checks its size. `dir` must be canonical.
pub(crate) fn open_file(dir: &Path, file: &CheckpointFile) -> Result<File, CheckpointError> {
    let relative = relative_path(file)?;
    let file_error = || io_error(format!("file `{}`", file.path));
    let real = dir.join(relative).canonicalize().map_err(file_error())?;
    if !real.starts_with(dir) || !real.is_file() {
        return Err(CheckpointError::InvalidPath(file.path.clone()));
    }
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
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(hex(&hasher.finalize()));
        }
        hasher.update(&buffer[..read]);
    }
}

/// Writes the manifest atomically, and makes the entry for `dir` in its parent durable.
pub(crate) fn write_manifest(dir: &Path, text: &[u8]) -> std::io::Result<()> {
    berth_host::write_atomically(&dir.join(MANIFEST_FILE), text)?;
    dir.parent().map_or(Ok(()), berth_host::sync_dir)
}

/// Returns the manifest's raw bytes, for hashing, and its parsed form.
pub(crate) fn read_manifest(dir: &Path) -> Result<(Vec<u8>, CheckpointManifest), CheckpointError> {
    let path = dir.join(MANIFEST_FILE);
    let file = open_regular(&path).map_err(io_error(path.display().to_string()))?;
    read_manifest_from(file, &path)
}

/// Reads the manifest in `dir` if this thread's effective user owns it. `dir` must be canonical.
pub(crate) fn read_manifest_if_owner(dir: &Path) -> Option<(Vec<u8>, CheckpointManifest)> {
    let path = dir.join(MANIFEST_FILE);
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
    let (text, manifest) = read_manifest(&dir)?;
    if hex(&Sha256::digest(&text)) != record.manifest_sha256 {
        return Err(CheckpointError::ManifestChanged);
    }
    for file in &manifest.files {
        open_verified(&dir, file)?;
    }
    Ok(())
}

/// Deletes all but the newest `keep` of a job's checkpoints at or before (`epoch`, `step`), and returns the number
/// deleted. `base` is the epoch's directory, a sibling of those of older epochs. Directories without a manifest were
/// never verified, and are left alone.
pub(crate) fn prune(base: &Path, job: JobId, epoch: Epoch, step: u64, keep: usize) -> usize {
    let Some(all_epochs) = base.parent() else {
        return 0;
    };
    let mut checkpoints = Vec::new();
    for epoch_dir in subdirectories(all_epochs) {
        let name = epoch_dir.file_name().unwrap_or_default();
        if !name.to_string_lossy().starts_with("epoch-") {
            continue;
        }
        for dir in subdirectories(&epoch_dir) {
            let Ok((_, manifest)) = read_manifest(&dir) else {
                continue;
            };
            let position = (manifest.epoch, manifest.step);
            if manifest.job == job.0 && position <= (epoch.0, step) {
                checkpoints.push((position, dir));
            }
        }
    }
    checkpoints.sort();

    let excess = checkpoints.len().saturating_sub(keep);
    let mut deleted = 0;
    for (_, dir) in checkpoints.into_iter().take(excess) {
        match crate::task::directories::remove(&dir) {
            Ok(()) => deleted += 1,
            Err(error) => {
                tracing::warn!(dir = %dir.display(), %error, "an old checkpoint cannot be deleted")
            }
        }
    }
    deleted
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
