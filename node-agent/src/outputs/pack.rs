//! Packs what `berth logs` and `berth fetch` would read of a task, under the task's account. All of it blocks.

use std::io::{self, Read, Seek, SeekFrom, Write};

use berth_agent_core::{is_build, is_standby};
use berth_object_store::outputs::ArchiveWriter;
use berth_proto::v1::LogStream;
use berth_types::{Rank, TaskKey};

use crate::impersonate::as_account;
use crate::layout::DataLayout;
use crate::task::manifest::TaskManifest;
use crate::task::{logs, results, retention};

/// The tasks that have a directory, in order.
pub(super) fn tasks_on_disk(layout: &DataLayout) -> Vec<TaskKey> {
    let mut keys: Vec<TaskKey> = retention::scan_task_dirs(layout)
        .into_iter()
        .map(|(_, key)| key)
        .collect();
    keys.retain(|key| !is_standby(*key) && !is_build(*key));
    keys.sort_unstable();
    keys
}

/// Those of them that belong to the attempt of `key`.
pub(super) fn attempt_on_disk(layout: &DataLayout, key: TaskKey) -> Vec<TaskKey> {
    let mut ranks: Vec<u32> =
        retention::numeric_names(&layout.job_dir(key.job).join(key.epoch.to_string()));
    ranks.sort_unstable();
    ranks
        .into_iter()
        .map(|rank| TaskKey {
            rank: Rank(rank),
            ..key
        })
        .filter(|key| !is_standby(*key) && !is_build(*key))
        .collect()
}

/// Fails only if `out` does.
pub(super) fn write_archive(
    layout: &DataLayout,
    key: TaskKey,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut archive = ArchiveWriter::new(out);
    for (stream, name) in [
        (LogStream::Stdout, "stdout.log"),
        (LogStream::Stderr, "stderr.log"),
    ] {
        match logs::open_range(layout, key, stream, &layout.task_dir(key).join(name)) {
            Ok((mut file, range)) => archive.add(stream.into(), |out| {
                let bytes = file
                    .metadata()?
                    .len()
                    .min(range.end)
                    .saturating_sub(range.start);
                file.seek(SeekFrom::Start(range.start))?;
                io::copy(&mut file.take(bytes), out).map(drop)
            })?,
            Err(Some(reason)) => archive.add(stream.into(), |_| Err(io::Error::other(reason)))?,
            Err(None) => {}
        }
    }
    if let Ok(manifest) = TaskManifest::load(layout, key)
        && !manifest.download.is_empty()
    {
        let stream = i32::from(LogStream::Results);
        match rank_with_same_results(layout, key, &manifest) {
            Some(rank) => archive.refer(stream, rank),
            None => archive.add(stream, |out| {
                as_account(manifest.account(), || {
                    results::write_archive(&manifest, out)
                })?
            })?,
        }
    }
    archive.finish()
}

/// The tasks on a node usually share a working directory, which only the first one's archive holds.
fn rank_with_same_results(
    layout: &DataLayout,
    key: TaskKey,
    manifest: &TaskManifest,
) -> Option<Rank> {
    let first = *attempt_on_disk(layout, key).first()?;
    let other = TaskManifest::load(layout, first).ok()?;
    let is_same = other.exec_setup.work_dir == manifest.exec_setup.work_dir
        && other.download == manifest.download;
    (first != key && is_same).then_some(first.rank)
}
