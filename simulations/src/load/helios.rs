//! Helios (SenseTime, SC 2021), in two variants with different columns: `cluster_log.csv` as published,
//!
//! ```text
//! job_id,user,vc,gpu_num,cpu_num,node_num,state,submit_time,start_time,end_time,duration,queue
//! ```
//!
//! and a reduced list, `job_id,arrival_s,service_sec,gpu_count`, which has no users or virtual clusters and caps
//! durations at two days.
//!
//! In the published log, each virtual cluster is a queue, as for [`philly`](super::philly). Jobs without GPUs are left
//! out. Job names are not published, but if a copy has a `jobname` column, jobs with the same name form a family.

use berth_world::workload_sim::{RecordedEnd, RecordedRun};

use super::builder::UNIX_CLOCK;
use super::philly::parse_date_ms;
use super::sacct::end_from_state;
use super::{ClusterLimits, LoadedTrace, LoggedTimes, RecordedJob, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputSource, TableDialect, TableReader};

/// The largest plausible job.
pub(super) const MAX_GPUS: u32 = 1 << 16;

/// Loads either variant.
pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.title();
    let table = TableReader::open(source, TableDialect::CSV)?;
    match table.optional_column("submit_time") {
        Some(_) => load_published(table, &name, limits),
        None => load_reduced(table, &name, limits),
    }
}

fn load_published(
    mut table: TableReader,
    name: &str,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    let id = table.column("job_id")?;
    let user = table.column("user")?;
    let vc = table.column("vc")?;
    let gpu_count = table.column("gpu_num")?;
    let state = table.column("state")?;
    let submitted = table.column("submit_time")?;
    let duration = table.column("duration")?;
    let job_name = table.optional_column("jobname");
    // Despite its name, this column holds the time in the queue.
    let wait = table.optional_column("queue");

    let mut builder = TraceBuilder::new(limits).with_error_columns("job_id", "gpu_num");
    while let Some(row) = table.next_row()? {
        let gpus = row.count(&gpu_count, MAX_GPUS)?;
        if gpus == 0 {
            builder.skip("a job without GPUs");
            continue;
        }
        let family = match &job_name {
            Some(column) => row.text(column)?,
            None => "",
        };
        let job = RecordedJob {
            key: row.text(&id)?.to_owned(),
            submit_ms: parse_date_ms(&row, &submitted)?,
            user: row.text(&user)?.to_owned(),
            queue: row.text(&vc)?.to_owned(),
            accounting: None,
            is_virtual_cluster: true,
            workers: limits.split_gpus(gpus),
            // The family becomes the job's name, which cannot contain a slash.
            family: family.replace('/', "_"),
            times: LoggedTimes {
                // The wait is only reported for comparison, so an unreadable one does not reject the job.
                wait_ms: wait
                    .as_ref()
                    .and_then(|column| row.seconds_as_ms(column).ok()),
                ..LoggedTimes::default()
            },
            truth: RecordedRun {
                run_ms: row.seconds_as_ms(&duration)?,
                end: end_from_state(row.text(&state)?),
            },
        };
        builder.push_recorded(row.location(), job)?;
    }
    Ok(builder.finish(name, TimeOrigin::FirstSubmission, UNIX_CLOCK))
}

/// Loads a reduced list, from Helios or another trace.
pub(super) fn load_reduced(
    mut table: TableReader,
    name: &str,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    let id = table.column("job_id")?;
    let arrival = table.column("arrival_s")?;
    let duration = table.column("service_sec")?;
    let gpus = table.column("gpu_count")?;
    let mut builder = TraceBuilder::new(limits).with_error_columns("job_id", "gpu_count");
    while let Some(row) = table.next_row()? {
        let job = RecordedJob {
            key: row.text(&id)?.to_owned(),
            submit_ms: row.seconds_as_ms(&arrival)?,
            user: "unknown".into(),
            queue: "default".into(),
            accounting: None,
            is_virtual_cluster: false,
            workers: limits.split_gpus(row.count(&gpus, MAX_GPUS)?),
            family: String::new(),
            times: LoggedTimes::default(),
            truth: RecordedRun {
                run_ms: row.seconds_as_ms(&duration)?,
                end: RecordedEnd::Completed,
            },
        };
        builder.push_recorded(row.location(), job)?;
    }
    Ok(builder.finish(name, TimeOrigin::FirstSubmission, None))
}
