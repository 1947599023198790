//! The files that a job names for its output, made ready with its account's rights. Everything here blocks.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use berth_agent_core::PrepareFault;
use berth_agent_core::env::placeholders;
use berth_agent_protocol::LaunchTask;
use berth_types::output_pattern::Placeholders;
use berth_types::{Setup, TaskKey};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fgetxattr, fsetxattr, fstatvfs};
use rustix::io::Errno;

use crate::impersonate::{acting, append_to};
use crate::layout::Layout;
use crate::task::manifest::TaskManifest;

/// Says which job has emptied a file last.
const EMPTIED_BY: &str = "user.berth.job";
/// A disk that cannot give so much is full.
const FIRST_BYTES: u64 = 4096;

/// Puts the job's files in the place of the agent's own. Relative paths start at `base`.
pub(crate) fn open(
    launch: &LaunchTask,
    setup: &Setup,
    base: &Path,
    manifest: &mut TaskManifest,
) -> Result<(), PrepareFault> {
    // Only the script writes there.
    if launch.batch.is_some() && berth_proto::env_vars::only_waits(launch) {
        return Ok(());
    }
    let task = placeholders(launch);
    let error = if setup.error.is_empty() {
        &setup.output
    } else {
        &setup.error
    };
    for (stream, pattern) in [&setup.output, error]
        .into_iter()
        .enumerate()
        .filter(|(_, pattern)| !pattern.is_empty())
    {
        let name = task.fill(pattern).map_err(PrepareFault::of_job)?;
        let path = base.join(&name);
        let is_same = |other: Placeholders<'_>| other.fill(pattern).as_ref() == Ok(&name);
        let is_first = task.rank == 0
            || !is_same(Placeholders { rank: 0, ..task })
            || launch.local_rank == 0
                && !is_same(Placeholders {
                    node: "",
                    node_rank: u32::MAX,
                    ..task
                });
        let replaces = !setup.append && !launch.env.contains_key("BERTH_COPY");
        let ready = acting(manifest.account(), || {
            // Nobody can make a directory beforehand whose name has the job's number.
            if let Some(dir) = path.parent() {
                let mode = 0o777 & !manifest.entry.umask;
                DirBuilder::new().recursive(true).mode(mode).create(dir)?;
            }
            let file = create(&path, manifest.account().map(|_| manifest.entry.umask))?;
            if !file.metadata()?.is_file() {
                return Ok((0, String::new()));
            }
            if replaces {
                empty_once(
                    &file,
                    &format!("{} {}", task.array, launch.submitted_ms),
                    is_first && launch.restart_count == 0,
                )?;
            }
            Ok((room_behind(&file)?, emptied_by(&file)))
        });
        (manifest.output_from[stream], manifest.emptied_by[stream]) =
            ready.flatten().map_err(|error| {
                PrepareFault::of_job(format!(
                    "cannot write output to {}: {error}",
                    path.display()
                ))
            })?;
        if let Some(output) = &mut manifest.entry.output {
            output[stream] = path.display().to_string();
        }
    }
    Ok(())
}

/// Notes where the output of a task that has ended stops: later attempts and jobs may append to the same files.
pub(crate) fn close(layout: &Layout, key: TaskKey) {
    let Ok(mut manifest) = TaskManifest::of(layout, key) else {
        return;
    };
    let is_own = |file: &String| Path::new(file).starts_with(layout.task_dir(key));
    let named = manifest
        .entry
        .output
        .as_ref()
        .filter(|files| !files.iter().all(is_own));
    let Some(files) = named.filter(|_| manifest.output_to == [None; 2]) else {
        return;
    };
    let length = |file: &String| Some(std::fs::metadata(file).ok()?.len());
    if let Ok(lengths) = acting(manifest.account(), || files.each_ref().map(length)) {
        manifest.output_to = lengths;
        // Without it, readers get the files to their ends.
        let _ = manifest.save(layout, key);
    }
}

fn create(path: &Path, umask: Option<u32>) -> io::Result<File> {
    let (is_new, mode) = (!path.exists(), 0o666 & !umask.unwrap_or(0));
    let file = append_to(path, mode)?;
    if is_new && umask.is_some() {
        // The agent's own umask has counted, too. Not every file system has modes.
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
    Ok(file)
}

/// Ranks that share a file start at different times, and none may delete what another has written. Where the file system has no
/// extended attributes, the first rank empties it, as under Slurm.
fn empty_once(file: &File, job: &str, is_first: bool) -> io::Result<()> {
    // Held until the file is closed. Bounded, since anybody who reads the file can hold it.
    for _ in 0..500 {
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) => {
                std::thread::sleep(std::time::Duration::from_millis(10))
            }
            _ => break,
        }
    }
    if emptied_by(file) == job {
        return Ok(());
    }
    match fsetxattr(file, EMPTIED_BY, job.as_bytes(), XattrFlags::empty()).is_ok() || is_first {
        true => file.set_len(0),
        false => Ok(()),
    }
}

/// Empty if no job has, or the file system does not keep it.
pub(crate) fn emptied_by(file: &File) -> String {
    let mut job = [0; 64];
    let bytes = fgetxattr(file, EMPTIED_BY, &mut job).unwrap_or(0);
    String::from_utf8_lossy(&job[..bytes]).into_owned()
}

/// The file's length, if more can be written.
fn room_behind(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    match fallocate(file, FallocateFlags::KEEP_SIZE, length, FIRST_BYTES) {
        Err(full @ (Errno::NOSPC | Errno::DQUOT)) => Err(full.into()),
        Err(_) if fstatvfs(file).is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0) => {
            Err(Errno::NOSPC.into())
        }
        _ => Ok(length),
    }
}
