//! Alibaba PAI (cluster-trace-gpu-v2020, NSDI 2022), in two shapes that are told apart by their columns: `pai_task_table` as
//! published, which has no line of names unless somebody put its `.header` in front,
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

use berth_types::{MILLI, Resources};
use berth_world::workload_sim::{End, Rigid};

use super::helios::MAX_GPUS;
use super::{Builder, Limits, Loaded, Origin, Recorded, helios};
use crate::input::{Column, Dialect, HEAD, InputError, Row, Source, Table};

/// Name of the published table inside its archive.
pub(super) const FILE: &str = "pai_task_table.csv";
/// Its columns, in order.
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

/// Reads either list; the published one also from the archive that it comes in.
///
/// # Errors
/// With file, line and column, for anything that is not as described above.
pub fn load(mut source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    source.enter_archive(&[FILE])?;
    let name = source.title();
    let table = match is_nameless(&source.head(HEAD)?) {
        true => Table::without_header(source, Dialect::CSV, &COLUMNS),
        false => Table::open(source, Dialect::CSV)?,
    };
    match table.optional_column("job_name") {
        Some(_) => published(table, &name, limits),
        None => helios::flat(table, &name, limits),
    }
}

/// Whether this is the beginning of the published table without a line of names.
pub(super) fn is_nameless(head: &[u8]) -> bool {
    let head = String::from_utf8_lossy(head);
    let first = head.lines().next().unwrap_or_default();
    first.split(',').count() == COLUMNS.len() && !first.contains(COLUMNS[0])
}

fn published(mut table: Table, name: &str, limits: &Limits) -> Result<Loaded, InputError> {
    let [job, task, instances, status, started, ended, _, _, gpus, _] =
        COLUMNS.map(|name| table.column(name));
    let (job, task, instances, status) = (job?, task?, instances?, status?);
    let (started, ended, gpus) = (started?, ended?, gpus?);
    let mut builder = Builder::new(limits).columns("job_name", "plan_gpu");
    while let Some(row) = table.next_row()? {
        let milligpu = milligpu(&row, &gpus)?;
        let instances = match row.text(&instances)? {
            "" => 0,
            _ => row.count(&instances, MAX_GPUS)?,
        };
        let times = match (milligpu, instances) {
            (0, _) => Err("a task without GPUs"),
            (_, 0) => Err("a task without instances"),
            _ => times(&row, &started, &ended)?,
        };
        let (submit_ms, run_ms) = match times {
            Ok(times) => times,
            Err(reason) => {
                builder.skip(reason);
                continue;
            }
        };
        let resources = Resources {
            milligpu,
            ..Resources::default()
        };
        let recorded = Recorded {
            key: format!("{}-{}", row.text(&job)?, row.text(&task)?),
            submit_ms,
            user: "unknown".into(),
            queue: "default".into(),
            booking: None,
            virtual_cluster: false,
            workers: (instances, resources),
            family: String::new(),
            times: Default::default(),
            truth: Rigid {
                run_ms,
                end: match row.text(&status)? {
                    "Terminated" => End::Completed,
                    _ => End::Failed,
                },
            },
        };
        builder.push_recorded(row.place(), recorded)?;
    }
    Ok(builder.finish(name, Origin::FirstSubmission, None))
}

/// When it started and how long it ran, in milliseconds, or why that is not known. An unknown time is empty, or 0.
fn times(
    row: &Row<'_>,
    started: &Column,
    ended: &Column,
) -> Result<Result<(u64, u64), &'static str>, InputError> {
    let time = |column| Ok(row.optional_seconds(column)?.filter(|ms| *ms > 0));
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

/// What an instance asks for: a part of a GPU, or whole ones. 0 if the field is empty.
fn milligpu(row: &Row<'_>, column: &Column) -> Result<u32, InputError> {
    if row.text(column)?.is_empty() {
        return Ok(0);
    }
    let percent = row.number(column)?;
    if !(0.0..=f64::from(MAX_GPUS)).contains(&percent) {
        let what = format!("`{percent}` is not possible");
        return Err(row.error(
            column,
            what,
            "hundredths of a GPU, such as 50 for half of one",
        ));
    }
    let milligpu = (percent * f64::from(MILLI) / 100.0).round() as u32;
    Ok(match milligpu {
        part if part <= MILLI => part,
        more => more.next_multiple_of(MILLI),
    })
}
