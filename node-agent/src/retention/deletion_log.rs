//! Remembers which files were deleted early for lack of space, so that readers learn why they are missing.
//!
//! Each line is `TIME_MS JOB WHAT`. Only the newest few thousand are kept, and none for longer than `keep_for`.

use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;

use berth_agent_core::retention::{FileKind, FileSet};
use berth_types::{JobId, TaskKey};

use crate::impersonate::append_to;
use crate::layout::DataLayout;

const MAX_FILE_BYTES: u64 = 64 << 10;

/// The older file first.
fn paths(layout: &DataLayout) -> [PathBuf; 2] {
    let newer = layout.deletion_log();
    [newer.with_extension("old"), newer]
}

/// `None` for files that no command reads.
fn name_of(kind: &FileKind) -> Option<String> {
    match kind {
        FileKind::Task(epoch, rank) => Some(format!("{epoch}/{rank}")),
        FileKind::Upload => Some("upload".to_owned()),
        FileKind::Checkpoints => Some("checkpoints".to_owned()),
        FileKind::UploadLeftovers
        | FileKind::MovedOutputs
        | FileKind::OlderCheckpoints
        | FileKind::Copies
        | FileKind::MovedCheckpoint(_)
        | FileKind::Cached(..) => None,
    }
}

pub(super) fn append(layout: &DataLayout, set: &FileSet, now_ms: u64) -> io::Result<()> {
    let Some(name) = name_of(&set.kind) else {
        return Ok(());
    };
    let [older, newer] = paths(layout);
    if newer
        .metadata()
        .is_ok_and(|file| file.len() >= MAX_FILE_BYTES)
    {
        fs::rename(&newer, older)?;
    }
    append_to(&newer, 0o600)?.write_all(format!("{now_ms} {} {name}\n", set.job).as_bytes())
}

pub(super) fn expire(layout: &DataLayout, cutoff_ms: u64) {
    for path in paths(layout) {
        if super::tally::status(&path, false).is_some_and(|file| file.modified_ms < cutoff_ms) {
            let _ = fs::remove_file(path);
        }
    }
}

fn deleted_ms(layout: &DataLayout, job: JobId, kind: &FileKind) -> Option<u64> {
    let ending = format!(" {job} {}", name_of(kind)?);
    paths(layout).iter().rev().find_map(|path| {
        let text = fs::read_to_string(path).ok()?;
        text.lines()
            .rev()
            .find_map(|line| line.strip_suffix(&ending)?.parse().ok())
    })
}

/// The sentence for files that were deleted at this time. `what` is in the plural.
pub(super) fn sentence(what: &str, at_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(at_ms);
    let time = humantime::format_rfc3339_seconds(time);
    format!("{what} were deleted at {time}, because their node's disk was short of space")
}

/// Says that a job's files were deleted early, if they were. Blocks.
pub(crate) fn explain(
    layout: &DataLayout,
    job: JobId,
    kind: &FileKind,
    what: &str,
) -> Option<String> {
    Some(sentence(what, deleted_ms(layout, job, kind)?))
}

/// Says why a task has no directory. `what` is the part that was asked for. Blocks.
pub(crate) fn explain_task(layout: &DataLayout, key: TaskKey, what: &str) -> Option<String> {
    let mut text = explain(
        layout,
        key.job,
        &FileSet::task(key).kind,
        &format!("this task's {what}"),
    )?;
    if deleted_ms(layout, key.job, &FileKind::Checkpoints).is_some() {
        text.push_str("; so were the job's checkpoints there");
    }
    Some(text)
}
