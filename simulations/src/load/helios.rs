//! Helios (SenseTime, SC 2021), in two shapes that are told apart by their columns: `cluster_log.csv` as published,
//!
//! ```text
//! job_id,user,vc,gpu_num,cpu_num,node_num,state,submit_time,start_time,end_time,duration,queue
//! ```
//!
//! and its reduction to `job_id,arrival_s,service_sec,gpu_count`, in seconds, which names neither user nor virtual cluster
//! and has durations cut at 172,800 s.
//!
//! Of the published one, each virtual cluster is a queue, as for [`philly`](super::philly). Jobs without GPUs are left out.
//! Slurm's names of jobs are not published; where a copy has them as `jobname`, jobs of one name are a family.

use berth_world::workload_sim::{End, Rigid};

use super::philly::date_ms;
use super::sacct::end_of;
use super::{Builder, Limits, Loaded, LoggedTimes, Origin, Recorded};
use crate::input::{Dialect, InputError, Source, Table};

/// Most GPUs of one job that is believed.
pub(super) const MAX_GPUS: u32 = 1 << 16;

/// Reads either list.
///
/// # Errors
/// With file, line and column, for anything that is not as described above.
pub fn load(source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    let name = source.title();
    let table = Table::open(source, Dialect::CSV)?;
    match table.optional_column("submit_time") {
        Some(_) => published(table, &name, limits),
        None => flat(table, &name, limits),
    }
}

fn published(mut table: Table, name: &str, limits: &Limits) -> Result<Loaded, InputError> {
    let [id, user, vc, gpus, state, submitted, duration] = [
        "job_id",
        "user",
        "vc",
        "gpu_num",
        "state",
        "submit_time",
        "duration",
    ]
    .map(|name| table.column(name));
    let (id, user, vc, gpus) = (id?, user?, vc?, gpus?);
    let (state, submitted, duration) = (state?, submitted?, duration?);
    let family = table.optional_column("jobname");
    let wait = table.optional_column("queue");
    let mut builder = Builder::new(limits).columns("job_id", "gpu_num");
    while let Some(row) = table.next_row()? {
        let gpus = row.count(&gpus, MAX_GPUS)?;
        if gpus == 0 {
            builder.skip("a job without GPUs");
            continue;
        }
        let family = family.as_ref().map_or(Ok(""), |column| row.text(column))?;
        let job = Recorded {
            key: row.text(&id)?.to_owned(),
            submit_ms: date_ms(&row, &submitted)?,
            user: row.text(&user)?.to_owned(),
            queue: row.text(&vc)?.to_owned(),
            booking: None,
            virtual_cluster: true,
            workers: limits.workers(gpus),
            family: family.replace('/', "_"),
            times: LoggedTimes {
                wait_ms: wait.as_ref().and_then(|column| row.seconds(column).ok()),
                ..LoggedTimes::default()
            },
            truth: Rigid {
                run_ms: row.seconds(&duration)?,
                end: end_of(row.text(&state)?),
            },
        };
        builder.push_recorded(row.place(), job)?;
    }
    Ok(builder.finish(name, Origin::FirstSubmission, Some(0)))
}

/// Reads a reduced list of any origin.
pub(super) fn flat(mut table: Table, name: &str, limits: &Limits) -> Result<Loaded, InputError> {
    let id = table.column("job_id")?;
    let arrival = table.column("arrival_s")?;
    let duration = table.column("service_sec")?;
    let gpus = table.column("gpu_count")?;
    let mut builder = Builder::new(limits).columns("job_id", "gpu_count");
    while let Some(row) = table.next_row()? {
        let job = Recorded {
            key: row.text(&id)?.to_owned(),
            submit_ms: row.seconds(&arrival)?,
            user: "unknown".into(),
            queue: "default".into(),
            booking: None,
            virtual_cluster: false,
            workers: limits.workers(row.count(&gpus, MAX_GPUS)?),
            family: String::new(),
            times: Default::default(),
            truth: Rigid {
                run_ms: row.seconds(&duration)?,
                end: End::Completed,
            },
        };
        builder.push_recorded(row.place(), job)?;
    }
    Ok(builder.finish(name, Origin::FirstSubmission, None))
}
