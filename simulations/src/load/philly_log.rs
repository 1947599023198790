//! Philly's own list of jobs, `cluster_job_log`, as published (github.com/msr-fiddle/philly-traces): a JSON array of
//!
//! ```text
//! { "status": "Pass", "vc": "ee9e8c", "jobid": "application_1_1", "submitted_time": "2017-10-07 01:11:39", "user": "ce2f4c",
//!   "attempts": [{ "start_time": "2017-10-07 01:12:09", "end_time": "2017-10-07 01:13:23",
//!                  "detail": [{ "ip": "m47", "gpus": ["gpu0", "gpu1"] }] }] }
//! ```
//!
//! A job has as many GPUs as its largest attempt, and runs until they have spent the GPU time of all attempts. Attempts
//! without start or end count nothing, for the log lacks some. Jobs that never started or were not over are left out.

use std::sync::Arc;

use berth_world::workload_sim::{End, Rigid};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::date::unix_seconds;
use super::{Builder, Limits, Loaded, Origin, Recorded};
use crate::input::{InputError, Place, Source};

/// Its name inside the published archive.
pub(super) const FILE: &str = "cluster_job_log";
/// Longest list, in bytes.
const MAX_BYTES: u64 = 4 << 30;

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

/// Reads the list.
///
/// # Errors
/// With file, the line on which the job begins, and key, for anything that is not as described above.
pub fn load(source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    let name = source.title();
    let file = Arc::clone(source.name());
    let text = source.text(MAX_BYTES)?;
    let mut list = List::open(&text, file)?;
    let mut builder = Builder::new(limits);
    while let Some((place, job)) = list.next_job()? {
        match job.recorded(&place, limits)? {
            Ok(job) => builder.push_recorded(place, job)?,
            Err(reason) => builder.skip(reason),
        }
    }
    Ok(builder.finish(&name, Origin::FirstSubmission, Some(0)))
}

/// What is left of the array, which is read job by job: they are many, and each has its line.
struct List<'t> {
    file: Arc<str>,
    rest: &'t str,
    line: u64,
}

impl<'t> List<'t> {
    fn open(text: &'t str, file: Arc<str>) -> Result<Self, InputError> {
        let mut list = Self {
            file,
            rest: text,
            line: 1,
        };
        list.pass_space();
        if !list.pass('[') {
            let place = Place::line(&list.file, list.line);
            return Err(place.error("no list of jobs", "a JSON array: is this the right file?"));
        }
        Ok(list)
    }

    /// The next job and where it begins; `None` at the end of the array.
    fn next_job(&mut self) -> Result<Option<(Place, Job)>, InputError> {
        self.pass_space();
        if self.pass(']') {
            return Ok(None);
        }
        let place = Place::line(&self.file, self.line);
        let mut jobs = serde_json::Deserializer::from_str(self.rest).into_iter();
        let job = match jobs.next() {
            Some(Ok(job)) => job,
            Some(Err(error)) => return Err(self.fault(&error)),
            None => {
                let hint = "the file is cut short: fetch or copy it again";
                return Err(place.error("the array does not end", hint));
            }
        };
        self.advance(jobs.byte_offset());
        self.pass_space();
        self.pass(',');
        Ok(Some((place, job)))
    }

    fn pass_space(&mut self) {
        self.advance(self.rest.len() - self.rest.trim_ascii_start().len());
    }

    fn pass(&mut self, expected: char) -> bool {
        let is_there = self.rest.starts_with(expected);
        self.advance(usize::from(is_there));
        is_there
    }

    fn advance(&mut self, bytes: usize) {
        let (passed, rest) = self.rest.split_at(bytes);
        self.line += passed.bytes().filter(|byte| *byte == b'\n').count() as u64;
        self.rest = rest;
    }

    /// serde_json counts lines from where it began.
    fn fault(&self, error: &serde_json::Error) -> InputError {
        let line = self.line + (error.line() as u64).saturating_sub(1);
        let said = error.to_string();
        let what = said.split(" at line ").next().unwrap_or_default();
        let hint = "jobs as in Philly's cluster_job_log";
        Place::line(&self.file, line).error(what, hint)
    }
}

impl Job {
    /// The job, or why it is none.
    fn recorded(
        self,
        place: &Place,
        limits: &Limits,
    ) -> Result<Result<Recorded, &'static str>, InputError> {
        let end = match self.status.as_str() {
            "Pass" => End::Completed,
            "Killed" => End::Cancelled,
            "Failed" => End::Failed,
            other => {
                let what = format!("`{other}` is not a status");
                let place = place.clone().key("status");
                return Err(place.error(what, "Pass, Killed or Failed"));
            }
        };
        let Some(submit_s) = time(place, "submitted_time", self.submitted_time.as_deref())? else {
            let place = place.clone().key("submitted_time");
            return Err(place.error("missing", "correct or drop the job"));
        };
        let (mut most_gpus, mut gpu_s, mut is_over) = (0, 0u64, false);
        for (number, attempt) in self.attempts.iter().enumerate() {
            let at = |key: &str, text: &Option<String>| {
                time(place, &format!("attempts[{number}].{key}"), text.as_deref())
            };
            let started_s = at("start_time", &attempt.start_time)?;
            let ended_s = at("end_time", &attempt.end_time)?;
            let gpus: usize = attempt.detail.iter().map(|server| server.gpus.len()).sum();
            let ran_s = match ended_s.zip(started_s) {
                Some((end, start)) if end + CLOCKS_PUT_BACK_S < start => {
                    let place = place.clone().key(&format!("attempts[{number}].end_time"));
                    return Err(place.error("it lies before the start", "correct or drop the job"));
                }
                Some((end, start)) => end.saturating_sub(start),
                None => 0,
            };
            most_gpus = most_gpus.max(gpus);
            gpu_s = gpu_s.saturating_add(ran_s.saturating_mul(gpus as u64));
            is_over = ended_s.is_some();
        }
        Ok(match (self.attempts.is_empty(), is_over, gpu_s) {
            (true, ..) => Err("it never started"),
            (_, false, _) => Err("it was not over yet"),
            (.., 0) => Err("it held no GPU for as long as a second"),
            _ => Ok(Recorded {
                key: self.jobid,
                submit_ms: submit_s * 1000,
                family: String::new(),
                user: self.user.unwrap_or_else(|| "unknown".into()),
                queue: self.vc,
                booking: None,
                virtual_cluster: true,
                workers: limits.workers(u32::try_from(most_gpus).unwrap_or(u32::MAX)),
                times: Default::default(),
                truth: Rigid {
                    run_ms: gpu_s.saturating_mul(1000) / most_gpus as u64,
                    end,
                },
            }),
        })
    }
}

/// On a night in November an end may lie so far before its start.
const CLOCKS_PUT_BACK_S: u64 = 3_600;

/// Seconds since 1970; `None` if the log has no such time.
fn time(place: &Place, key: &str, text: Option<&str>) -> Result<Option<u64>, InputError> {
    let Some(text) = text.filter(|text| !matches!(*text, "" | "None")) else {
        return Ok(None);
    };
    match unix_seconds(text).and_then(|s| u64::try_from(s).ok()) {
        Some(seconds) => Ok(Some(seconds)),
        None => {
            let what = format!("`{text}` is not a date");
            let hint = "such as 2017-10-09 07:01:55, after 1970";
            Err(place.clone().key(key).error(what, hint))
        }
    }
}
