//! Berth's own table of recorded jobs, which `berth-sim generate` writes:
//!
//! ```text
//! job_id,submit_s,user,family,gpus,run_s,end,expected_s
//! 1,0.250,user3,family12,4,903.118,completed,3600
//! ```
//!
//! `gpus` is a whole number or a fraction below 1; `end` is `completed`, `failed` or `cancelled`; `expected_s` is what the
//! user said, 0 or empty for nothing. Times are in seconds, submissions from any origin and in any order.
//!
//! Optional columns, whose cells may be empty: `time_limit_s`; `wait_s`, the recorded wait; and `max_gpus`, the most GPUs that a job can
//! use. More than `gpus` make it faster, and `run_s` is what it takes on the fewest.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::Arc;

use berth_types::{MILLI, Resources};
use berth_world::workload_sim::generate::GeneratedJob;
use berth_world::workload_sim::{End, Rigid};

use super::helios::MAX_GPUS;
use super::{Builder, Limits, Loaded, LoggedTimes, Origin, Recorded};
use crate::input::{Column, Dialect, InputError, Row, Source, Table};

/// Columns, in order.
const COLUMNS: [&str; 8] = [
    "job_id",
    "submit_s",
    "user",
    "family",
    "gpus",
    "run_s",
    "end",
    "expected_s",
];

/// Most GPUs of jobs that can use more than they need.
const MOST: &str = "max_gpus";

/// Rows between two calls of whoever watches.
const WATCH_EVERY: u64 = 4_096;

/// Reads the table.
///
/// # Errors
/// With file, line and column, for anything that is not as described above.
pub fn load(source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    let name = source.title();
    let mut table = Table::open(source, Dialect::CSV)?;
    let mut columns = Vec::new();
    for name in COLUMNS {
        columns.push(table.column(name)?);
    }
    let [id, submit, user, family, gpus, run, end, expected] = columns.as_slice() else {
        unreachable!("one for each name")
    };
    let [most, time_limit, wait] =
        [MOST, "time_limit_s", "wait_s"].map(|name| table.optional_column(name));
    let mut elastic: HashMap<String, u32> = HashMap::new();
    let mut builder = Builder::new(limits).columns("job_id", "gpus");
    while let Some(row) = table.next_row()? {
        let end = match row.text(end)? {
            "completed" => End::Completed,
            "failed" => End::Failed,
            "cancelled" => End::Cancelled,
            other => {
                let what = format!("`{other}` is not a final job state");
                return Err(row.error(end, what, "completed, failed or cancelled"));
            }
        };
        let mut workers = workers(&row, gpus, limits)?;
        if let Some(most) = most_gpus(&row, gpus, most.as_ref())? {
            // Its size changes by a GPU at a time.
            workers = (row.count(gpus, MAX_GPUS)?, whole_gpu());
            elastic.insert(row.text(id)?.to_owned(), most);
        }
        let optional_ms = |column: Option<&Column>| {
            column.map_or(Ok(None), |column| row.optional_seconds(column))
        };
        let job = Recorded {
            key: row.text(id)?.to_owned(),
            submit_ms: row.seconds(submit)?,
            family: row.text(family)?.to_owned(),
            user: row.text(user)?.to_owned(),
            queue: "default".into(),
            workers,
            booking: None,
            virtual_cluster: false,
            times: LoggedTimes {
                expected_ms: optional_ms(Some(expected))?.unwrap_or(0),
                time_limit_ms: optional_ms(time_limit.as_ref())?.unwrap_or(0),
                wait_ms: optional_ms(wait.as_ref())?,
            },
            truth: Rigid {
                run_ms: row.seconds(run)?,
                end,
            },
        };
        builder.push_recorded(row.place(), job)?;
    }
    let mut loaded = builder.finish(&name, Origin::Kept, None);
    for job in &mut loaded.trace.jobs {
        if let Some(most) = elastic.get(&job.key) {
            let groups = &mut Arc::make_mut(&mut job.spec).groups;
            groups
                .iter_mut()
                .for_each(|group| group.max_workers = *most);
        }
    }
    Ok(loaded)
}

/// Most GPUs of a job that can use more than it needs.
fn most_gpus(
    row: &Row<'_>,
    gpus: &Column,
    most: Option<&Column>,
) -> Result<Option<u32>, InputError> {
    let Some(column) = most else {
        return Ok(None);
    };
    if row.text(column)?.is_empty() {
        return Ok(None);
    }
    let (least, most) = (row.number(gpus)?, row.number(column)?);
    if most == least {
        return Ok(None);
    }
    if least < 1.0 || most < least {
        let what = format!("`{}` where it needs {}", row.text(column)?, row.text(gpus)?);
        return Err(row.error(column, what, "as many as `gpus`, or more whole ones"));
    }
    row.count(column, MAX_GPUS).map(Some)
}

fn whole_gpu() -> Resources {
    Resources {
        milligpu: MILLI,
        ..Resources::default()
    }
}

fn workers(
    row: &Row<'_>,
    column: &Column,
    limits: &Limits,
) -> Result<(u32, Resources), InputError> {
    let gpus = row.number(column)?;
    let milligpu = (gpus * f64::from(MILLI)).round();
    if gpus > 0.0 && gpus < 1.0 && milligpu >= 1.0 {
        let resources = Resources {
            milligpu: milligpu as u32,
            ..Resources::default()
        };
        return Ok((1, resources));
    }
    Ok(limits.workers(row.count(column, MAX_GPUS)?))
}

/// Writes made-up jobs as such a table, with the last column if some job can use more GPUs than it needs, and tells
/// now and then how many there are.
///
/// # Errors
/// If it cannot be written.
pub fn write(
    jobs: &[GeneratedJob],
    out: &mut dyn Write,
    watch: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let is_elastic = |job: &GeneratedJob| job.most_milligpu > job.milligpu;
    let has_most = jobs.iter().any(is_elastic);
    let last = if has_most {
        format!(",{MOST}")
    } else {
        String::new()
    };
    writeln!(out, "{}{last}", COLUMNS.join(","))?;
    for (number, job) in (1u64..).zip(jobs) {
        let end = match job.end {
            End::Completed => "completed",
            End::Failed => "failed",
            End::Cancelled => "cancelled",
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
        if has_most {
            write!(out, ",{}", Thousandths(job.most_milligpu.into()))?;
        }
        writeln!(out)?;
        if number.is_multiple_of(WATCH_EVERY) {
            watch(number);
        }
    }
    Ok(())
}

/// A number of thousandths, without trailing zeros.
struct Thousandths(u64);

impl std::fmt::Display for Thousandths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (whole, part) = (self.0 / 1_000, self.0 % 1_000);
        if part == 0 {
            return write!(f, "{whole}");
        }
        let part = format!("{part:03}");
        write!(f, "{whole}.{}", part.trim_end_matches('0'))
    }
}
