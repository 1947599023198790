//! The Standard Workload Format of the Parallel Workloads Archive, version 2.2: one job per line, 18 fields between
//! spaces, -1 where something is unknown, comments after `;`.
//!
//! The format knows processors only. One is a GPU where the cluster has GPUs, and a CPU where it has none. The logs of
//! Frontier have three more fields, of which the first is the number of GPUs; their field 5 is nodes for some jobs and
//! cores for others. Lines of status 2, 3 and 4 are parts of a job that has a line of its own, and jobs that never ran
//! have nothing to replay. Logs that were put together count from the `UnixStartTime` above them.

use berth_types::Resources;
use berth_world::workload_sim::{End, Rigid};

use super::lines::Lines;
use super::{Builder, Limits, Loaded, LoggedTimes, Origin, Recorded};
use crate::input::{InputError, Place, Source, clip};

/// Names of the fields, in order.
const FIELDS: [&str; 18] = [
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
/// Largest number that is believed.
const LARGEST: f64 = 1e12;
/// Longest value that is shown in full.
const SHOWN: usize = 40;

/// Reads a log.
///
/// # Errors
/// If most of its lines cannot be read, and for a job that is larger than the cluster.
pub fn load(source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    let name = source.title();
    let mut lines = Lines::of(source);
    let file = lines.file().clone();
    let mut builder = Builder::new(limits)
        .columns("job number", "allocated processors")
        .forgiving();
    let mut clock_s = None;
    while let Some((number, line)) = lines.next()? {
        let text = line.trim_start_matches('\u{feff}').trim();
        if let Some(comment) = text.strip_prefix([';', '#']) {
            clock_s = unix_start(comment).or(clock_s);
        } else if !text.is_empty() {
            let job = Fields::of(text, Place::line(&file, number))
                .and_then(|fields| fields.job(clock_s.unwrap_or(0), limits));
            match job {
                Ok(Ok((place, job))) => builder.push_recorded(place, job)?,
                Ok(Err(reason)) => builder.skip(reason),
                Err(error) => builder.bad_row(error)?,
            }
        }
    }
    builder.finish_forgiving(&name, Origin::FirstSubmission, clock_s.map(|_| 0))
}

/// The header says when time 0 was.
fn unix_start(comment: &str) -> Option<u64> {
    let (key, value) = comment.split_once(':')?;
    let seconds = (key.trim() == "UnixStartTime").then(|| value.trim().parse::<u64>().ok())?;
    seconds.filter(|seconds| *seconds as f64 <= LARGEST)
}

struct Fields {
    place: Place,
    values: [f64; 18],
    /// A nineteenth field, if there is one.
    gpus: Option<f64>,
}

impl Fields {
    fn of(text: &str, place: Place) -> Result<Self, InputError> {
        let mut parts = text
            .split(|c: char| c == ',' || c.is_ascii_whitespace())
            .filter(|part| !part.is_empty());
        let mut values = [0.0; 18];
        for (index, value) in values.iter_mut().enumerate() {
            let Some(part) = parts.next() else {
                let what = format!("{index} fields where 18 are expected");
                let missing = FIELDS[index];
                return Err(place.error(what, format!("the line ends before `{missing}`")));
            };
            *value = match part.parse::<f64>() {
                Ok(number) if number.abs() <= LARGEST => number,
                _ => {
                    let what = format!("`{}` is not a number", clip(part, SHOWN));
                    let place = place.column(FIELDS[index]);
                    return Err(place.error(what, "-1 if it is unknown"));
                }
            };
        }
        let gpus = parts.next().and_then(|part| part.parse::<f64>().ok());
        Ok(Self {
            place,
            values,
            gpus,
        })
    }

    /// A field that is known; negative is unknown.
    fn known(&self, index: usize) -> Option<f64> {
        Some(self.values[index]).filter(|value| *value >= 0.0)
    }

    /// Seconds as milliseconds.
    fn ms(&self, index: usize) -> Result<Option<u64>, InputError> {
        let value = self.values[index];
        if value < 0.0 && value != -1.0 {
            let place = self.place.clone().column(FIELDS[index]);
            let hint = "seconds, 0 or more, or -1 if unknown; correct or drop the line";
            return Err(place.error(format!("`{value}` is negative"), hint));
        }
        Ok(self.known(index).map(|s| (s * 1000.0).round() as u64))
    }

    fn submit_ms(&self) -> Result<u64, InputError> {
        self.ms(1)?.ok_or_else(|| {
            let place = self.place.clone().column(FIELDS[1]);
            place.error(
                "unknown",
                "a job without a time of submission cannot be replayed",
            )
        })
    }

    /// The job, or why it is none.
    fn job(
        self,
        clock_s: u64,
        limits: &Limits,
    ) -> Result<Result<(Place, Recorded), &'static str>, InputError> {
        let status = self.values[10];
        if (2.0..=4.0).contains(&status) {
            return Ok(Err("part of a job that has a line of its own"));
        }
        let (Some(run_ms), Some(processors)) = (
            self.ms(3)?,
            self.known(4).filter(|n| *n > 0.0).or(self.known(7)),
        ) else {
            return Ok(Err("it never ran"));
        };
        let count = match self.gpus {
            Some(gpus) => gpus.max(0.0),
            None => processors,
        };
        let least = if self.gpus.is_some() { 0.0 } else { 1.0 };
        if count < least || count.fract() != 0.0 || count > f64::from(u32::MAX) {
            let place = self.place.column(FIELDS[4]);
            let what = format!("`{count}` processors");
            return Err(place.error(what, "a whole number, 1 or more"));
        }
        let workers = match self.gpus {
            Some(gpus) if gpus > 0.0 => limits.workers(count as u32),
            Some(_) => (1, Resources::default()),
            None => limits.processors(count as u32),
        };
        let end = match status {
            0.0 => End::Failed,
            5.0 => End::Cancelled,
            _ => End::Completed,
        };
        let id = |prefix: &str, index| match self.known(index) {
            Some(id) => format!("{prefix}{id}"),
            None => "unknown".to_owned(),
        };
        let job = Recorded {
            key: format!("{}", self.values[0]),
            submit_ms: clock_s * 1000 + self.submit_ms()?,
            user: id("user", 11),
            queue: id("queue", 14),
            workers,
            booking: None,
            virtual_cluster: false,
            family: String::new(),
            times: LoggedTimes {
                expected_ms: 0,
                time_limit_ms: self.ms(8)?.unwrap_or(0),
                wait_ms: self.ms(2).ok().flatten(),
            },
            truth: Rigid { run_ms, end },
        };
        Ok(Ok((self.place, job)))
    }
}
