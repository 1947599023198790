//! Size limits for the job files that masters read. Most parts of a request are copied into each of its jobs.

use berth_job::jobfile::JobDocument;
use berth_proto::v1;
use berth_types::ValidationError;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use prost::Message;

/// Well above the text that a valid job can have.
const MAX_JOB_BYTES: usize = 64 << 10;
const MAX_PATH_BYTES: usize = 4_096;
const MAX_LAUNCHERS: usize = 32;
const MAX_OVERRIDES: usize = 256;
const MAX_ENTRIES: usize = 1_024;

type LimitResult = Result<(), Vec<ValidationError>>;

pub(super) fn at_most(field: &str, count: usize, max: usize, unit: &str) -> LimitResult {
    if count <= max {
        return Ok(());
    }
    Err(vec![ValidationError::new(
        field,
        format!("{count} {unit}"),
        format!("at most {max}"),
    )])
}

fn launcher_bytes(sent: &v1::Submitter) -> usize {
    sent.launchers
        .iter()
        .map(|(name, text)| name.len() + text.len())
        .sum()
}

pub(super) fn check_request(sent: &v1::Submitter, overrides: &[String]) -> LimitResult {
    let override_bytes = overrides.iter().map(String::len).sum();
    let home_bytes = sent.env.get("HOME").map_or(0, String::len);
    at_most("overrides", overrides.len(), MAX_OVERRIDES, "assignments")?;
    at_most("overrides", override_bytes, MAX_JOB_BYTES, "bytes")?;
    at_most(
        "submitter.directory",
        sent.directory.len(),
        MAX_PATH_BYTES,
        "bytes",
    )?;
    at_most("submitter.env", sent.env.len(), MAX_ENTRIES, "variables")?;
    at_most("submitter.env.HOME", home_bytes, MAX_PATH_BYTES, "bytes")?;
    at_most(
        "submitter.launchers",
        sent.launchers.len(),
        MAX_LAUNCHERS,
        "files",
    )?;
    at_most(
        "submitter.launchers",
        launcher_bytes(sent),
        MAX_JOB_BYTES,
        "bytes",
    )?;
    at_most(
        "submitter.uploads",
        sent.uploads.len(),
        MAX_ENTRIES,
        "archives",
    )?;
    for upload in &sent.uploads {
        at_most(
            "submitter.uploads",
            upload.encoded_len(),
            MAX_PATH_BYTES,
            "bytes in one entry",
        )?;
    }
    Ok(())
}

pub(super) fn check_document(document: &JobDocument, sent: &v1::Submitter) -> LimitResult {
    let mut total = 0;
    for bytes in document.job_sizes() {
        at_most("text", bytes, MAX_JOB_BYTES, "bytes in one job")?;
        total += bytes + launcher_bytes(sent);
    }
    at_most(
        "text",
        total,
        MAX_WORKFLOW_BYTES,
        "bytes with each job's shared keys and launchers",
    )
}
