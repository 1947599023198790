//! Alibaba PAI (cluster-trace-gpu-v2020, NSDI 2022), in two variants with different columns: `pai_task_table` as
//! published, which has no header unless its `.header` file was prepended,
//!
//! ```text
//! job_name,task_name,inst_num,status,start_time,end_time,plan_cpu,plan_mem,plan_gpu,gpu_type
//! ```
//!
//! and a sample reduced to `job_id,arrival_s,service_sec,gpu_count`, which rounds parts of a GPU up to one.
//!
//! A task is a job, and an instance a worker with `plan_gpu` hundredths of a GPU; above one GPU that is rounded up to whole
//! ones. A job arrives when the task started: the table has no time of submission. Tasks without GPUs are left out, and
//! those that did not start or end.

use berth_types::{MILLI, WorkerResources};
use berth_world::workload_sim::{RecordedEnd, RecordedRun};

use super::helios::MAX_GPUS;
use super::{ClusterLimits, LoadedTrace, RecordedJob, TimeOrigin, TraceBuilder, helios};
use crate::input::{
    InputError, InputSource, SNIFF_BYTES, TableColumn, TableDialect, TableReader, TableRow,
};

/// Name of the published table inside its archive.
pub(super) const ARCHIVE_FILE: &str = "pai_task_table.csv";
/// The published table's columns, in order.
const COLUMNS: [&str; 10] = [
    "job_name",
    "task_name",
    "inst_num",
    "status",
    "start_time",
    "end_time",
    "plan_cpu",
    "plan_mem",
    "plan_gpu",
    "gpu_type",
];

/// Loads either variant. The published table may still be inside its archive.
pub fn load(mut source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    source.enter_archive(&[ARCHIVE_FILE])?;
    let name = source.title();
    let table = if is_headerless(&source.peek(SNIFF_BYTES)?) {
        TableReader::without_header(source, TableDialect::CSV, &COLUMNS)
    } else {
        TableReader::open(source, TableDialect::CSV)?
    };
    match table.optional_column("job_name") {
        Some(_) => load_published(table, &name, limits),
        None => helios::load_reduced(table, &name, limits),
    }
}

/// True if `head` starts the published table without a header.
pub(super) fn is_headerless(head: &[u8]) -> bool {
    let head = String::from_utf8_lossy(head);
    let first = head.lines().next().unwrap_or_default();
    first.split(',').count() == COLUMNS.len() && !first.contains(COLUMNS[0])
}

fn load_published(
    mut table: TableReader,
    name: &str,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    let [job, task, instances, status, started, ended, _, _, gpus, _] =
        COLUMNS.map(|name| table.column(name));
    let job = job?;
    let task = task?;
    let instances = instances?;
    let status = status?;
    let started = started?;
    let ended = ended?;
    let gpus = gpus?;
    let mut builder = TraceBuilder::new(limits).columns("job_name", "plan_gpu");
    while let Some(row) = table.next_row()? {
        let milligpu = parse_milligpu(&row, &gpus)?;
        let instances = match row.text(&instances)? {
            "" => 0,
            _ => row.count(&instances, MAX_GPUS)?,
        };
        let times = match (milligpu, instances) {
            (0, _) => Err("a task without GPUs"),
            (_, 0) => Err("a task without instances"),
            _ => parse_times(&row, &started, &ended)?,
        };
        let (submit_ms, run_ms) = match times {
            Ok(times) => times,
            Err(reason) => {
                builder.skip(reason);
                continue;
            }
        };
        let resources = WorkerResources {
            milligpu,
            ..WorkerResources::default()
        };
        let recorded = RecordedJob {
            key: format!("{}-{}", row.text(&job)?, row.text(&task)?),
            submit_ms,
            user: "unknown".into(),
            queue: "default".into(),
            accounting: None,
            virtual_cluster: false,
            workers: (instances, resources),
            family: String::new(),
            times: Default::default(),
            truth: RecordedRun {
                run_ms,
                end: match row.text(&status)? {
                    "Terminated" => RecordedEnd::Completed,
                    _ => RecordedEnd::Failed,
                },
            },
        };
        builder.push_recorded(row.location(), recorded)?;
    }
    Ok(builder.finish(name, TimeOrigin::FirstSubmission, None))
}

/// Returns the start and duration in milliseconds, or the reason to skip the task. An empty field or 0 means unknown.
fn parse_times(
    row: &TableRow<'_>,
    started: &TableColumn,
    ended: &TableColumn,
) -> Result<Result<(u64, u64), &'static str>, InputError> {
    let time = |column| Ok(row.optional_seconds_as_ms(column)?.filter(|ms| *ms > 0));
    let (Some(started_ms), ended_ms) = (time(started)?, time(ended)?) else {
        return Ok(Err("it never started"));
    };
    let Some(ended_ms) = ended_ms else {
        return Ok(Err("its end is not known"));
    };
    let run_ms = ended_ms.checked_sub(started_ms);
    Ok(run_ms.map_or(Err("it ended before it started"), |run_ms| {
        Ok((started_ms, run_ms))
    }))
}

/// Parses an instance's request, which is a fraction of a GPU or whole GPUs. An empty field is 0.
fn parse_milligpu(row: &TableRow<'_>, column: &TableColumn) -> Result<u32, InputError> {
    if row.text(column)?.is_empty() {
        return Ok(0);
    }
    let percent = row.number(column)?;
    if !(0.0..=f64::from(MAX_GPUS)).contains(&percent) {
        let message = format!("`{percent}` is not possible");
        return Err(row.error(
            column,
            message,
            "hundredths of a GPU, such as 50 for half of one",
        ));
    }
    let milligpu = (percent * f64::from(MILLI) / 100.0).round() as u32;
    Ok(match milligpu {
        part if part <= MILLI => part,
        more => more.next_multiple_of(MILLI),
    })
}
