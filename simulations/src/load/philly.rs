//! Philly (Microsoft, ATC 2019), in three variants, detected from the content: `cluster_job_log` as published
//! ([`philly_log`]), and two tables, `timestamp,duration,num_gpus,gpu_time,cluster` (the subset that came with Pollux)
//! and `vc,submitted_time,num_gpus,duration_s` (jobs of 20 minutes or more, recovered from Gavel's traces).
//!
//! Each virtual cluster is a queue. If nodes carry the label `vc`, jobs are confined to their virtual cluster.

use berth_world::workload_sim::{RecordedEnd, RecordedRun};

use super::builder::UNIX_CLOCK;
use super::date::unix_seconds;
use super::helios::MAX_GPUS;
use super::{ClusterLimits, LoadedTrace, RecordedJob, TimeOrigin, TraceBuilder, philly_log};
use crate::input::{InputError, InputSource, TableColumn, TableDialect, TableReader, TableRow};

/// Loads any variant. The published log may still be inside its archive.
pub fn load(mut source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    source.enter_archive(&[philly_log::ARCHIVE_FILE])?;
    if source.begins_with(b'[')? {
        return philly_log::load(source, limits);
    }
    let name = source.title();
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let is_from_gavel = table.optional_column("duration_s").is_some();
    let [submitted_name, duration_name, vc_name] = if is_from_gavel {
        ["submitted_time", "duration_s", "vc"]
    } else {
        ["timestamp", "duration", "cluster"]
    };
    let submitted = table.column(submitted_name)?;
    let duration = table.column(duration_name)?;
    let vc = table.column(vc_name)?;
    let gpus = table.column("num_gpus")?;

    let mut builder = TraceBuilder::new(limits).with_error_columns("", "num_gpus");
    while let Some(row) = table.next_row()? {
        let location = row.location();
        let queue = row.text(&vc)?;
        let job = RecordedJob {
            // The tables have no job ids, so jobs are numbered by their row below the header.
            key: format!("{queue}-{}", location.line - 1),
            submit_ms: parse_date_ms(&row, &submitted)?,
            user: "unknown".into(),
            queue: queue.to_owned(),
            accounting: None,
            is_virtual_cluster: true,
            workers: limits.split_gpus(row.count(&gpus, MAX_GPUS)?),
            family: String::new(),
            times: Default::default(),
            truth: RecordedRun {
                run_ms: row.seconds_as_ms(&duration)?,
                end: RecordedEnd::Completed,
            },
        };
        builder.push_recorded(location, job)?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, UNIX_CLOCK))
}

/// Parses a date after 1970 as Unix milliseconds.
pub(super) fn parse_date_ms(row: &TableRow<'_>, column: &TableColumn) -> Result<u64, InputError> {
    let text = row.text(column)?;
    let seconds = unix_seconds(text).and_then(|s| u64::try_from(s).ok());
    seconds.map(|s| s * 1000).ok_or_else(|| {
        let message = format!("`{text}` is not a date");
        row.error(column, message, "such as 2017-10-09 07:01:55, after 1970")
    })
}
