//! Reads the Standard Workload Format 2.2 of the Parallel Workloads Archive: one job per line, 18 space-separated
//! fields, -1 for unknown values, and comments after `;`.
//!
//! The format only counts processors. A processor is a GPU if the cluster has GPUs, and otherwise a CPU. Frontier's
//! logs add three fields, of which the first is the GPU count; their field 5 is nodes for some jobs and cores for
//! others.
//!
//! Lines with status 2, 3 or 4 are parts of a job that has its own line. They are skipped, as are jobs that never ran.
//! In concatenated logs, times are relative to the preceding `UnixStartTime`.

use std::ops::RangeInclusive;

use berth_types::WorkerResources;
use berth_world::workload_sim::{RecordedEnd, RecordedRun};

use super::lines::LineReader;
use super::{ClusterLimits, LoadedTrace, LoggedTimes, RecordedJob, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputLocation, InputSource, truncate_text};

const FIELD_NAMES: [&str; 18] = [
    "job number",
    "submit time",
    "wait time",
    "run time",
    "allocated processors",
    "average CPU time",
    "used memory",
    "requested processors",
    "requested time",
    "requested memory",
    "status",
    "user id",
    "group id",
    "executable",
    "queue",
    "partition",
    "preceding job",
    "think time",
];
// Positions of the fields that are used.
const JOB_NUMBER: usize = 0;
const SUBMIT_TIME: usize = 1;
const WAIT_TIME: usize = 2;
const RUN_TIME: usize = 3;
const ALLOCATED_PROCESSORS: usize = 4;
const REQUESTED_PROCESSORS: usize = 7;
const REQUESTED_TIME: usize = 8;
const STATUS: usize = 10;
const USER_ID: usize = 11;
const QUEUE: usize = 14;

// Values of the status field.
const STATUS_FAILED: f64 = 0.0;
const STATUS_PARTIAL: RangeInclusive<f64> = 2.0..=4.0;
const STATUS_CANCELLED: f64 = 5.0;

/// Sanity limit for numeric fields.
const MAX_VALUE: f64 = 1e12;
/// Longer values are truncated in error messages.
const MAX_SHOWN_CHARS: usize = 40;

/// Reads an SWF log.
///
/// # Errors
/// Fails if most lines are malformed, or if a job is larger than the cluster.
pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.title();
    let mut lines = LineReader::new(source);
    let file = lines.file().clone();
    let mut builder = TraceBuilder::new(limits)
        .with_error_columns("job number", "allocated processors")
        .lenient();
    let mut start_s = None;
    while let Some((number, line)) = lines.next_line()? {
        let text = line.trim_start_matches('\u{feff}').trim();
        if let Some(comment) = text.strip_prefix([';', '#']) {
            start_s = parse_unix_start(comment).or(start_s);
        } else if !text.is_empty() {
            let job = SwfRecord::parse(text, InputLocation::line(&file, number))
                .and_then(|fields| fields.into_job(start_s.unwrap_or(0), limits));
            match job {
                Ok(Ok((location, job))) => builder.push_recorded(location, job)?,
                Ok(Err(reason)) => builder.skip(reason),
                Err(error) => builder.record_bad_row(error)?,
            }
        }
    }
    // With a `UnixStartTime`, the submission times are already Unix times.
    let clock_s = start_s.is_some().then_some(0);
    builder.finish_lenient(&name, TimeOrigin::FirstSubmission, clock_s)
}

/// Parses the header comment that gives the Unix time of time 0.
fn parse_unix_start(comment: &str) -> Option<u64> {
    let (key, value) = comment.split_once(':')?;
    if key.trim() != "UnixStartTime" {
        return None;
    }
    let seconds: u64 = value.trim().parse().ok()?;
    (seconds as f64 <= MAX_VALUE).then_some(seconds)
}

struct SwfRecord {
    location: InputLocation,
    values: [f64; FIELD_NAMES.len()],
    /// Frontier's GPU count, the optional nineteenth field. It is -1 for a job without GPUs.
    gpus: Option<f64>,
}

impl SwfRecord {
    fn parse(text: &str, location: InputLocation) -> Result<Self, InputError> {
        let mut parts = text
            .split(|c: char| c == ',' || c.is_ascii_whitespace())
            .filter(|part| !part.is_empty());
        let mut values = [0.0; FIELD_NAMES.len()];
        for (index, value) in values.iter_mut().enumerate() {
            let Some(part) = parts.next() else {
                let message = format!("{index} fields where 18 are expected");
                let missing = FIELD_NAMES[index];
                return Err(location.error(message, format!("the line ends before `{missing}`")));
            };
            *value = match part.parse::<f64>() {
                Ok(number) if number.abs() <= MAX_VALUE => number,
                _ => {
                    let message =
                        format!("`{}` is not a number", truncate_text(part, MAX_SHOWN_CHARS));
                    let location = location.column(FIELD_NAMES[index]);
                    return Err(location.error(message, "-1 if it is unknown"));
                }
            };
        }
        let gpus = parts.next().and_then(|part| part.parse::<f64>().ok());
        Ok(Self {
            location,
            values,
            gpus,
        })
    }

    /// Returns `None` for a negative value, which means unknown.
    fn field(&self, index: usize) -> Option<f64> {
        let value = self.values[index];
        (value >= 0.0).then_some(value)
    }

    /// Converts a field from seconds to milliseconds.
    fn field_ms(&self, index: usize) -> Result<Option<u64>, InputError> {
        let value = self.values[index];
        if value < 0.0 && value != -1.0 {
            let location = self.location.clone().column(FIELD_NAMES[index]);
            let hint = "seconds, 0 or more, or -1 if unknown; correct or drop the line";
            return Err(location.error(format!("`{value}` is negative"), hint));
        }
        Ok(self.field(index).map(|s| (s * 1000.0).round() as u64))
    }

    fn submit_ms(&self) -> Result<u64, InputError> {
        self.field_ms(SUBMIT_TIME)?.ok_or_else(|| {
            let location = self.location.clone().column(FIELD_NAMES[SUBMIT_TIME]);
            let hint = "a job without a time of submission cannot be replayed";
            location.error("unknown", hint)
        })
    }

    /// The inner `Err` is the reason to skip a well-formed line.
    fn into_job(
        self,
        start_s: u64,
        limits: &ClusterLimits,
    ) -> Result<Result<(InputLocation, RecordedJob), &'static str>, InputError> {
        let status = self.values[STATUS];
        if STATUS_PARTIAL.contains(&status) {
            return Ok(Err("part of a job that has a line of its own"));
        }
        let processors = match self.field(ALLOCATED_PROCESSORS) {
            Some(allocated) if allocated > 0.0 => Some(allocated),
            _ => self.field(REQUESTED_PROCESSORS),
        };
        let (Some(run_ms), Some(processors)) = (self.field_ms(RUN_TIME)?, processors) else {
            return Ok(Err("it never ran"));
        };

        // A job may have no GPUs, but it needs at least one processor.
        let (count, min_count) = match self.gpus {
            Some(gpus) => (gpus.max(0.0), 0.0),
            None => (processors, 1.0),
        };
        if count < min_count || count.fract() != 0.0 || count > f64::from(u32::MAX) {
            let location = self.location.column(FIELD_NAMES[ALLOCATED_PROCESSORS]);
            let message = format!("`{count}` processors");
            return Err(location.error(message, "a whole number, 1 or more"));
        }
        let workers = match self.gpus {
            Some(gpus) if gpus > 0.0 => limits.split_gpus(count as u32),
            Some(_) => (1, WorkerResources::default()),
            None => limits.split_processors(count as u32),
        };

        let end = match status {
            STATUS_FAILED => RecordedEnd::Failed,
            STATUS_CANCELLED => RecordedEnd::Cancelled,
            _ => RecordedEnd::Completed,
        };
        let id = |prefix: &str, index| match self.field(index) {
            Some(id) => format!("{prefix}{id}"),
            None => "unknown".to_owned(),
        };
        let job = RecordedJob {
            key: self.values[JOB_NUMBER].to_string(),
            submit_ms: start_s * 1000 + self.submit_ms()?,
            user: id("user", USER_ID),
            queue: id("queue", QUEUE),
            workers,
            accounting: None,
            is_virtual_cluster: false,
            family: String::new(),
            times: LoggedTimes {
                expected_ms: 0,
                time_limit_ms: self.field_ms(REQUESTED_TIME)?.unwrap_or(0),
                // The recorded wait is only reported, so an invalid one does not reject the job.
                wait_ms: self.field_ms(WAIT_TIME).ok().flatten(),
            },
            truth: RecordedRun { run_ms, end },
        };
        Ok(Ok((self.location, job)))
    }
}
