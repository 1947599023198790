//! Philly's own list of jobs, `cluster_job_log`, as published (github.com/msr-fiddle/philly-traces): a JSON array of
//!
//! ```text
//! { "status": "Pass", "vc": "ee9e8c", "jobid": "application_1_1", "user": "ce2f4c",
//!   "submitted_time": "2017-10-07 01:11:39",
//!   "attempts": [{ "start_time": "2017-10-07 01:12:09", "end_time": "2017-10-07 01:13:23",
//!                  "detail": [{ "ip": "m47", "gpus": ["gpu0", "gpu1"] }] }] }
//! ```
//!
//! A job gets the GPUs of its largest attempt, and a duration that preserves the total GPU time of all attempts. The
//! log lacks some times, so an attempt without a start or an end adds no GPU time. Jobs that never started or had not
//! ended are skipped.

use std::sync::Arc;

use berth_world::workload_sim::{RecordedEnd, RecordedRun};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::builder::{JobOrSkipReason, UNIX_CLOCK};
use super::date::unix_seconds;
use super::{ClusterLimits, LoadedTrace, RecordedJob, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputLocation, InputSource};

/// The log's name inside the published archive.
pub(super) const ARCHIVE_FILE: &str = "cluster_job_log";
const MAX_BYTES: u64 = 4 << 30;
/// When daylight saving time ends, an attempt may seem to end this long before its start.
const DST_SHIFT_S: u64 = 3_600;

#[derive(Deserialize)]
struct Job {
    status: String,
    vc: String,
    jobid: String,
    attempts: Vec<Attempt>,
    submitted_time: Option<String>,
    user: Option<String>,
}

#[derive(Deserialize)]
struct Attempt {
    start_time: Option<String>,
    end_time: Option<String>,
    detail: Vec<Server>,
}

#[derive(Deserialize)]
struct Server {
    gpus: Vec<IgnoredAny>,
}

/// Loads the log. An error names the key, and the line on which the job begins.
pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.title();
    let file = Arc::clone(source.name());
    let text = source.read_text(MAX_BYTES)?;
    let mut reader = JobArrayReader::open(&text, file)?;
    let mut builder = TraceBuilder::new(limits);
    while let Some((location, job)) = reader.next_job()? {
        let parsed = job.into_recorded(&location, limits)?;
        builder.push_or_skip(location, parsed)?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, UNIX_CLOCK))
}

/// Parses the large array one job at a time, and tracks each job's line.
struct JobArrayReader<'t> {
    file: Arc<str>,
    rest: &'t str,
    line: u64,
}

impl<'t> JobArrayReader<'t> {
    fn open(text: &'t str, file: Arc<str>) -> Result<Self, InputError> {
        let mut reader = Self {
            file,
            rest: text,
            line: 1,
        };
        reader.skip_whitespace();
        if !reader.consume('[') {
            let location = InputLocation::line(&reader.file, reader.line);
            return Err(location.error("no list of jobs", "a JSON array: is this the right file?"));
        }
        Ok(reader)
    }

    /// The next job and where it begins; `None` at the end of the array.
    fn next_job(&mut self) -> Result<Option<(InputLocation, Job)>, InputError> {
        self.skip_whitespace();
        if self.consume(']') {
            return Ok(None);
        }
        let location = InputLocation::line(&self.file, self.line);
        let mut jobs = serde_json::Deserializer::from_str(self.rest).into_iter();
        let job = match jobs.next() {
            Some(Ok(job)) => job,
            Some(Err(error)) => return Err(self.json_error(&error)),
            None => {
                let hint = "the file is cut short: fetch or copy it again";
                return Err(location.error("the array does not end", hint));
            }
        };
        self.advance(jobs.byte_offset());
        self.skip_whitespace();
        self.consume(',');
        Ok(Some((location, job)))
    }

    fn skip_whitespace(&mut self) {
        self.advance(self.rest.len() - self.rest.trim_ascii_start().len());
    }

    fn consume(&mut self, expected: char) -> bool {
        let is_present = self.rest.starts_with(expected);
        if is_present {
            self.advance(expected.len_utf8());
        }
        is_present
    }

    fn advance(&mut self, bytes: usize) {
        let (consumed, rest) = self.rest.split_at(bytes);
        self.line += consumed.bytes().filter(|byte| *byte == b'\n').count() as u64;
        self.rest = rest;
    }

    /// Corrects the line number, which serde_json counts from the start of the job.
    fn json_error(&self, error: &serde_json::Error) -> InputError {
        let line = self.line + (error.line() as u64).saturating_sub(1);
        let text = error.to_string();
        let message = text.split(" at line ").next().unwrap_or_default();
        let hint = "jobs as in Philly's cluster_job_log";
        InputLocation::line(&self.file, line).error(message, hint)
    }
}

impl Job {
    /// The outer error rejects the file, while the inner one only skips the job.
    fn into_recorded(
        self,
        location: &InputLocation,
        limits: &ClusterLimits,
    ) -> Result<JobOrSkipReason, InputError> {
        let invalid = |key: &str, message: &str| {
            let location = location.clone().key(key);
            location.error(message, "correct or drop the job")
        };
        let end = match self.status.as_str() {
            "Pass" => RecordedEnd::Completed,
            "Killed" => RecordedEnd::Cancelled,
            "Failed" => RecordedEnd::Failed,
            other => {
                let message = format!("`{other}` is not a status");
                let location = location.clone().key("status");
                return Err(location.error(message, "Pass, Killed or Failed"));
            }
        };
        let submit_s = parse_time(location, "submitted_time", self.submitted_time.as_deref())?
            .ok_or_else(|| invalid("submitted_time", "missing"))?;

        let mut max_gpus = 0;
        let mut gpu_s = 0u64;
        let mut has_last_attempt_ended = false;
        for (index, attempt) in self.attempts.iter().enumerate() {
            let key = |field: &str| format!("attempts[{index}].{field}");
            let started_s =
                parse_time(location, &key("start_time"), attempt.start_time.as_deref())?;
            let ended_s = parse_time(location, &key("end_time"), attempt.end_time.as_deref())?;
            let gpus: usize = attempt.detail.iter().map(|server| server.gpus.len()).sum();
            let ran_s = match ended_s.zip(started_s) {
                Some((end, start)) if end + DST_SHIFT_S < start => {
                    return Err(invalid(&key("end_time"), "it lies before the start"));
                }
                Some((end, start)) => end.saturating_sub(start),
                None => 0,
            };
            max_gpus = max_gpus.max(gpus);
            gpu_s = gpu_s.saturating_add(ran_s.saturating_mul(gpus as u64));
            has_last_attempt_ended = ended_s.is_some();
        }
        if self.attempts.is_empty() {
            return Ok(Err("it never started"));
        }
        if !has_last_attempt_ended {
            return Ok(Err("it was not over yet"));
        }
        if gpu_s == 0 {
            return Ok(Err("it held no GPU for as long as a second"));
        }

        Ok(Ok(RecordedJob {
            key: self.jobid,
            submit_ms: submit_s * 1000,
            family: String::new(),
            user: self.user.unwrap_or_else(|| "unknown".into()),
            queue: self.vc,
            accounting: None,
            is_virtual_cluster: true,
            workers: limits.split_gpus(u32::try_from(max_gpus).unwrap_or(u32::MAX)),
            times: Default::default(),
            truth: RecordedRun {
                run_ms: gpu_s.saturating_mul(1000) / max_gpus as u64,
                end,
            },
        }))
    }
}

/// Seconds since 1970; `None` if the log has no such time.
fn parse_time(
    location: &InputLocation,
    key: &str,
    text: Option<&str>,
) -> Result<Option<u64>, InputError> {
    let Some(text) = text.filter(|text| !matches!(*text, "" | "None")) else {
        return Ok(None);
    };
    match unix_seconds(text).and_then(|s| u64::try_from(s).ok()) {
        Some(seconds) => Ok(Some(seconds)),
        None => {
            let message = format!("`{text}` is not a date");
            let hint = "such as 2017-10-09 07:01:55, after 1970";
            Err(location.clone().key(key).error(message, hint))
        }
    }
}
