//! Berth's own table of recorded jobs, which `berth-sim generate` writes:
//!
//! ```text
//! job_id,submit_s,user,family,gpus,run_s,end,expected_s
//! 1,0.250,user3,family12,4,903.118,completed,3600
//! ```
//!
//! `gpus` is a whole number or a fraction below 1; `end` is `completed`, `failed` or `cancelled`; `expected_s` is the
//! user's estimate, 0 or empty for none. Times are in seconds. Submissions may have any origin and any order.
//!
//! Optional columns, whose cells may be empty: `time_limit_s`; `wait_s`, the recorded wait; and `max_gpus`, the most
//! GPUs that an elastic job can use. Its `run_s` is the duration on `gpus`, and more GPUs shorten it. `spot` is `true` or
//! `false`, and `deadline_s` counts from the submission.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::Arc;

use berth_types::{JobSpec, MILLI, WorkerResources};
use berth_world::workload_sim::generate::GeneratedJob;
use berth_world::workload_sim::{RecordedEnd, RecordedRun};

use super::helios::MAX_GPUS;
use super::limits::gpu_resources;
use super::{ClusterLimits, LoadedTrace, LoggedTimes, RecordedJob, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputSource, TableColumn, TableDialect, TableReader, TableRow};

const HEADER: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s";
const MAX_GPUS_COLUMN: &str = "max_gpus";

/// Rows between progress callbacks.
const PROGRESS_EVERY: u64 = 4_096;

pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.title();
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let id = &table.column("job_id")?;
    let submit = &table.column("submit_s")?;
    let user = &table.column("user")?;
    let family = &table.column("family")?;
    let gpus = &table.column("gpus")?;
    let run = &table.column("run_s")?;
    let state = &table.column("end")?;
    let expected = &table.column("expected_s")?;
    let max_column = table.optional_column(MAX_GPUS_COLUMN);
    let time_limit = table.optional_column("time_limit_s");
    let wait = table.optional_column("wait_s");
    let spot = table.optional_column("spot");
    let deadline = table.optional_column("deadline_s");

    let mut extras: HashMap<String, JobExtras> = HashMap::new();
    let mut builder = TraceBuilder::new(limits).with_error_columns("job_id", "gpus");
    while let Some(row) = table.next_row()? {
        let end = parse_end(&row, state)?;
        let mut workers = parse_workers(&row, gpus, limits)?;
        let max_workers = parse_max_gpus(&row, gpus, max_column.as_ref())?;
        if max_workers.is_some() {
            // An elastic job resizes one GPU at a time.
            workers = (row.count(gpus, MAX_GPUS)?, gpu_resources(MILLI));
        }
        let optional_ms = |column: Option<&TableColumn>| {
            column.map_or(Ok(None), |column| row.optional_seconds_as_ms(column))
        };
        let job = RecordedJob {
            key: row.text(id)?.to_owned(),
            submit_ms: row.seconds_as_ms(submit)?,
            family: row.text(family)?.to_owned(),
            user: row.text(user)?.to_owned(),
            queue: "default".into(),
            workers,
            accounting: None,
            is_virtual_cluster: false,
            times: LoggedTimes {
                expected_ms: optional_ms(Some(expected))?.unwrap_or(0),
                time_limit_ms: optional_ms(time_limit.as_ref())?.unwrap_or(0),
                wait_ms: optional_ms(wait.as_ref())?,
            },
            truth: RecordedRun {
                run_ms: row.seconds_as_ms(run)?,
                end,
            },
        };
        let extra = JobExtras {
            max_workers,
            spot: parse_spot(&row, spot.as_ref())?,
            deadline_ms: parse_deadline(&row, deadline.as_ref(), job.times.time_limit_ms)?,
        };
        if extra != JobExtras::default() {
            extras.insert(job.key.clone(), extra);
        }
        builder.push_recorded(row.location(), job)?;
    }

    let mut loaded = builder.finish(&name, TimeOrigin::Kept, None);
    for job in &mut loaded.trace.jobs {
        if let Some(extra) = extras.get(&job.key) {
            extra.apply(Arc::make_mut(&mut job.spec));
        }
    }
    Ok(loaded)
}

/// What the builder's jobs lack.
#[derive(Default, PartialEq)]
struct JobExtras {
    max_workers: Option<u32>,
    spot: bool,
    deadline_ms: u64,
}

impl JobExtras {
    fn apply(&self, spec: &mut JobSpec) {
        spec.spot = self.spot;
        spec.finish_by_ms = self.deadline_ms;
        for group in &mut spec.groups {
            group.max_workers = self.max_workers.unwrap_or(group.max_workers);
        }
    }
}

fn parse_spot(row: &TableRow<'_>, column: Option<&TableColumn>) -> Result<bool, InputError> {
    let Some(column) = column else {
        return Ok(false);
    };
    match row.text(column)? {
        "true" => Ok(true),
        "false" | "" => Ok(false),
        other => Err(row.error(
            column,
            format!("`{other}` is not a boolean"),
            "true or false",
        )),
    }
}

/// Returns 0 for none.
fn parse_deadline(
    row: &TableRow<'_>,
    column: Option<&TableColumn>,
    time_limit_ms: u64,
) -> Result<u64, InputError> {
    let Some(column) = column else { return Ok(0) };
    let deadline_ms = row.optional_seconds_as_ms(column)?.unwrap_or(0);
    if deadline_ms > 0 && time_limit_ms == 0 {
        let message = "a deadline needs a time limit".to_owned();
        return Err(row.error(column, message, "fill in `time_limit_s`"));
    }
    Ok(deadline_ms)
}

/// Returns `None` unless the job is elastic.
fn parse_max_gpus(
    row: &TableRow<'_>,
    gpus: &TableColumn,
    max_column: Option<&TableColumn>,
) -> Result<Option<u32>, InputError> {
    let Some(column) = max_column else {
        return Ok(None);
    };
    if row.text(column)?.is_empty() {
        return Ok(None);
    }
    let min = row.number(gpus)?;
    let max = row.number(column)?;
    if max == min {
        return Ok(None);
    }
    if min < 1.0 || max < min {
        let message = format!(
            "`{}` where the job needs {}",
            row.text(column)?,
            row.text(gpus)?
        );
        return Err(row.error(column, message, "as many as `gpus`, or more whole GPUs"));
    }
    row.count(column, MAX_GPUS).map(Some)
}

fn parse_end(row: &TableRow<'_>, column: &TableColumn) -> Result<RecordedEnd, InputError> {
    match row.text(column)? {
        "completed" => Ok(RecordedEnd::Completed),
        "failed" => Ok(RecordedEnd::Failed),
        "cancelled" => Ok(RecordedEnd::Cancelled),
        other => {
            let message = format!("`{other}` is not a final job state");
            Err(row.error(column, message, "completed, failed or cancelled"))
        }
    }
}

/// Returns the number of workers, and the resources of each. A fraction of a GPU makes a single worker.
fn parse_workers(
    row: &TableRow<'_>,
    column: &TableColumn,
    limits: &ClusterLimits,
) -> Result<(u32, WorkerResources), InputError> {
    let gpus = row.number(column)?;
    let milligpu = (gpus * f64::from(MILLI)).round();
    if gpus > 0.0 && gpus < 1.0 && milligpu >= 1.0 {
        return Ok((1, gpu_resources(milligpu as u32)));
    }
    Ok(limits.split_gpus(row.count(column, MAX_GPUS)?))
}

/// Writes generated jobs, with a `max_gpus` column if any is elastic. Periodically passes the number of rows written to
/// `on_progress`.
pub fn write(
    jobs: &[GeneratedJob],
    out: &mut dyn Write,
    on_progress: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let has_elastic = jobs.iter().any(|job| job.max_milligpu > job.milligpu);
    if has_elastic {
        writeln!(out, "{HEADER},{MAX_GPUS_COLUMN}")?;
    } else {
        writeln!(out, "{HEADER}")?;
    }
    for (number, job) in (1u64..).zip(jobs) {
        let end = match job.end {
            RecordedEnd::Completed => "completed",
            RecordedEnd::Failed => "failed",
            RecordedEnd::Cancelled => "cancelled",
        };
        write!(
            out,
            "{number},{},user{},family{},{},{},{end},{}",
            Thousandths(job.submit_ms),
            job.user,
            job.family,
            Thousandths(job.milligpu.into()),
            Thousandths(job.run_ms),
            job.expected_ms / 1_000,
        )?;
        if has_elastic {
            write!(out, ",{}", Thousandths(job.max_milligpu.into()))?;
        }
        writeln!(out)?;
        if number.is_multiple_of(PROGRESS_EVERY) {
            on_progress(number);
        }
    }
    Ok(())
}

/// Displays thousandths as a decimal number without trailing zeros.
struct Thousandths(u64);

impl std::fmt::Display for Thousandths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let whole = self.0 / 1_000;
        let fraction = self.0 % 1_000;
        if fraction == 0 {
            return write!(f, "{whole}");
        }
        let fraction = format!("{fraction:03}");
        write!(f, "{whole}.{}", fraction.trim_end_matches('0'))
    }
}
