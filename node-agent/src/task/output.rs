//! Prepares a job's custom output files, acting as the job's account. All functions here block.

use std::fs::{DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use berth_agent_core::PrepareError;
use berth_agent_core::env::placeholders;
use berth_agent_protocol::LaunchTask;
use berth_types::output_pattern::OutputPlaceholders;
use berth_types::{JobEnvironment, TaskKey};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fgetxattr, fsetxattr, fstatvfs};
use rustix::io::Errno;

use crate::impersonate::{append_to, as_account};
use crate::layout::DataLayout;
use crate::task::manifest::{STDERR, STDOUT, TaskManifest};

/// Extended attribute that names the job that last truncated a file.
const EMPTIED_BY_XATTR: &str = "user.berth.job";
/// A disk counts as full if this much cannot be allocated.
const MIN_FREE_BYTES: u64 = 4096;
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Redirects the task's output from the default logs to the job's custom files. Relative paths are resolved against
/// `base`.
pub(crate) fn redirect(
    launch: &LaunchTask,
    setup: &JobEnvironment,
    base: &Path,
    manifest: &mut TaskManifest,
) -> Result<(), PrepareError> {
    // In a batch job, only the script writes to these files.
    if launch.batch.is_some() && berth_proto::env_vars::is_idle_worker(launch) {
        return Ok(());
    }
    let task = placeholders(launch);
    let error_pattern = if setup.error.is_empty() {
        &setup.output
    } else {
        &setup.error
    };
    // A speculative copy of a task must not erase the original's output.
    let truncates = !setup.append && !launch.env.contains_key("BERTH_COPY");
    for (stream, pattern) in [(STDOUT, &setup.output), (STDERR, error_pattern)] {
        if pattern.is_empty() {
            continue;
        }
        let path = base.join(task.fill(pattern).map_err(PrepareError::job_error)?);
        let prepared = as_account(manifest.account(), || {
            // Users cannot create the directory in advance if its name contains the job id.
            if let Some(dir) = path.parent() {
                let mode = 0o777 & !manifest.exec_setup.umask;
                DirBuilder::new().recursive(true).mode(mode).create(dir)?;
            }
            let file = create(&path, manifest.account().map(|_| manifest.exec_setup.umask))?;
            // A device such as `/dev/null` has no length, and is not truncated.
            if !file.metadata()?.is_file() {
                return Ok((0, String::new()));
            }
            if truncates {
                // All elements of an array count as one job. The time distinguishes jobs with the same ID.
                let job = format!("{} {}", task.array, launch.submitted_ms);
                let is_first = launch.restart_count == 0 && is_first_writer(launch, pattern);
                truncate_once(&file, &job, is_first)?;
            }
            Ok((length_if_not_full(&file)?, emptied_by(&file)))
        });

        let path = path.display().to_string();
        let (length, job) = prepared.flatten().map_err(|error| {
            PrepareError::job_error(format!("cannot write output to {path}: {error}"))
        })?;
        manifest.output_from[stream] = length;
        manifest.emptied_by[stream] = job;
        if let Some(output) = &mut manifest.exec_setup.output {
            output[stream] = path;
        }
    }
    Ok(())
}

/// Whether this task has the lowest rank among those that share the file which `pattern` names.
fn is_first_writer(launch: &LaunchTask, pattern: &str) -> bool {
    let task = placeholders(launch);
    // Find out what the name depends on by filling in another rank and another node.
    let has_other_file = |other: OutputPlaceholders<'_>| other.fill(pattern) != task.fill(pattern);
    let is_per_rank = has_other_file(OutputPlaceholders { rank: 0, ..task });
    let is_per_node = has_other_file(OutputPlaceholders {
        node: "",
        node_rank: u32::MAX,
        ..task
    });
    task.rank == 0 || is_per_rank || (is_per_node && launch.local_rank == 0)
}

/// Records where an ended task's output stops, because later attempts and jobs may append to the same files.
pub(crate) fn record_end_offsets(layout: &DataLayout, key: TaskKey) {
    let Ok(mut manifest) = TaskManifest::load(layout, key) else {
        return;
    };
    let Some(files) = &manifest.exec_setup.output else {
        return;
    };
    let is_default = |file: &String| Path::new(file).starts_with(layout.task_dir(key));
    let is_closed = manifest.output_to != [None; 2];
    if is_closed || files.iter().all(is_default) {
        return;
    }
    let length = |file: &String| Some(std::fs::metadata(file).ok()?.len());
    if let Ok(lengths) = as_account(manifest.account(), || files.each_ref().map(length)) {
        manifest.output_to = lengths;
        // If saving fails, readers get the files up to their ends.
        let _ = manifest.save(layout, key);
    }
}

fn create(path: &Path, umask: Option<u32>) -> io::Result<File> {
    let is_new = !path.exists();
    let mode = 0o666 & !umask.unwrap_or(0);
    let file = append_to(path, mode)?;
    if is_new && umask.is_some() {
        // Undo the agent's own umask. Best effort: not every file system supports modes.
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
    Ok(file)
}

/// Truncates `file` once per job. Ranks that share a file start at different times, and none may erase another's
/// output. Without extended attributes, the first rank truncates, as under Slurm.
fn truncate_once(file: &File, job: &str, is_first: bool) -> io::Result<()> {
    // The lock lasts until the file is closed. The wait is bounded, because any reader of the file can hold the lock.
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_DELAY),
            _ => break,
        }
    }
    if emptied_by(file) == job {
        return Ok(());
    }
    let is_marked = fsetxattr(file, EMPTIED_BY_XATTR, job.as_bytes(), XattrFlags::empty()).is_ok();
    if is_marked || is_first {
        file.set_len(0)?;
    }
    Ok(())
}

/// The job that last truncated `file`. Empty if there is none, or without extended attributes.
pub(crate) fn emptied_by(file: &File) -> String {
    let mut job = [0; 64];
    let bytes = fgetxattr(file, EMPTIED_BY_XATTR, &mut job).unwrap_or(0);
    String::from_utf8_lossy(&job[..bytes]).into_owned()
}

/// Returns the file's length, or an error if the disk or the quota is exhausted.
fn length_if_not_full(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    match fallocate(file, FallocateFlags::KEEP_SIZE, length, MIN_FREE_BYTES) {
        Err(full @ (Errno::NOSPC | Errno::DQUOT)) => Err(full.into()),
        // Not every file system supports `fallocate`. Virtual ones report no blocks at all, and are not full.
        Err(_) if fstatvfs(file).is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0) => {
            Err(Errno::NOSPC.into())
        }
        _ => Ok(length),
    }
}
