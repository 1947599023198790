//! Collects jobs into a trace and checks what holds for a job of any format.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, Resources, RestartSpec};
use berth_world::workload_sim::{Rigid, Trace, TraceJob, Truth};

use super::Limits;
use crate::input::{InputError, Place};

/// A workload with what was noticed on the way.
#[derive(Debug)]
pub struct Loaded {
    /// The jobs.
    pub trace: Trace,
    /// The trace's time 0 in seconds since 1970, if the source has a calendar.
    pub began_s: Option<i64>,
    /// Jobs left out because they are larger than the cluster.
    pub oversized: u64,
    /// Rows left out because they are no job that could be replayed, by reason.
    pub skipped: Vec<(&'static str, u64)>,
    /// Rows that could not be read, where that costs the row and not the file.
    pub bad_rows: BadRows,
    /// What else whoever reads the figures has to know.
    pub remarks: Vec<String>,
    /// What is known beforehand of what jobs ask for, one entry per job of the distribution; empty if nothing is.
    pub typical: Vec<Arc<JobSpec>>,
    /// The recorded waits, by job key.
    pub waits_ms: HashMap<String, u64>,
}

/// Rows that could not be read.
#[derive(Debug, Default)]
pub struct BadRows {
    /// How many.
    pub count: u64,
    /// What is wrong with the first few.
    pub first: Vec<InputError>,
}

/// So many rows that cannot be read are told in full.
const TOLD: usize = 3;
/// After so many rows of which not one is a job, the rest is not looked at.
const HOPELESS: u64 = 10_000;

/// What a recorded job of a fixed size asks for and does.
#[derive(Clone, Debug)]
pub struct Recorded {
    /// Its name in the source.
    pub key: String,
    /// When it was submitted, in milliseconds from wherever the source counts.
    pub submit_ms: u64,
    /// What it is called again and again, if the source tells; its key otherwise.
    pub family: String,
    /// Who submitted.
    pub user: String,
    /// Queue, partition or virtual cluster.
    pub queue: String,
    /// Its account and QOS, if the source tells.
    pub booking: Option<Arc<berth_types::Booking>>,
    /// Its workers: how many, and what each needs.
    pub workers: (u32, Resources),
    /// Whether its queue is a virtual cluster, which has nodes of its own.
    pub virtual_cluster: bool,
    /// What its user stated, and how long it waited.
    pub times: LoggedTimes,
    /// What it does.
    pub truth: Rigid,
}

/// The times that only some logs have.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoggedTimes {
    /// The user's runtime estimate; 0 if there is none.
    pub expected_ms: u64,
    /// 0 if there is none.
    pub time_limit_ms: u64,
    /// From submission to start, under the site's own scheduler.
    pub wait_ms: Option<u64>,
}

/// The label that names a node's virtual cluster.
const VIRTUAL_CLUSTER: &str = "vc";

/// Where the source's clock is put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Its 0 is the trace's.
    Kept,
    /// Its first submission is the trace's 0.
    FirstSubmission,
}

/// Collects jobs.
#[derive(Debug)]
pub struct Builder<'l> {
    limits: &'l Limits,
    /// Where each job was, and when it was submitted.
    known: HashMap<String, (u64, u64)>,
    jobs: Vec<TraceJob>,
    waits_ms: HashMap<String, u64>,
    is_forgiving: bool,
    /// Further submissions of jobs that were submitted more than once.
    again: HashMap<String, BTreeSet<u64>>,
    bad_rows: BadRows,
    oversized: u64,
    skipped: Vec<(&'static str, u64)>,
    /// Columns of a job's id and size, as errors name them; empty if the source has none.
    columns: (&'static str, &'static str),
}

impl<'l> Builder<'l> {
    /// Nothing yet.
    pub fn new(limits: &'l Limits) -> Self {
        Self {
            limits,
            known: HashMap::new(),
            jobs: Vec::new(),
            waits_ms: HashMap::new(),
            is_forgiving: false,
            again: HashMap::new(),
            bad_rows: BadRows::default(),
            oversized: 0,
            skipped: Vec::new(),
            columns: ("", ""),
        }
    }

    /// Names the columns of a job's id and size for errors; empty where there is none.
    pub fn columns(mut self, id: &'static str, size: &'static str) -> Self {
        self.columns = (id, size);
        self
    }

    /// For sources that sites write and people put together: a job that Berth would refuse costs its row, one that was
    /// submitted again is another one, and a row that was there before is left out.
    pub fn forgiving(mut self) -> Self {
        self.is_forgiving = true;
        self
    }

    /// Notes a row that cannot be read.
    ///
    /// # Errors
    /// If there were many of them and not one job.
    pub fn bad_row(&mut self, error: InputError) -> Result<(), InputError> {
        self.bad_rows.count += 1;
        if self.bad_rows.first.len() < TOLD {
            self.bad_rows.first.push(error);
        }
        match self.bad_rows.count >= HOPELESS && self.jobs.is_empty() {
            true => self.check_bad_rows(),
            false => Ok(()),
        }
    }

    /// Refuses a source of which most cannot be read, for what is wrong with the first such row.
    fn check_bad_rows(&mut self) -> Result<(), InputError> {
        let (bad, good) = (self.bad_rows.count, self.jobs.len() as u64 + self.oversized);
        if bad <= good {
            return Ok(());
        }
        let mut first = std::mem::take(&mut self.bad_rows.first).into_iter();
        match first.next() {
            Some(InputError::Content { place, what, hint }) if bad > 1 => {
                let (more, all) = (bad - 1, bad + good);
                let what = format!("{what}, and {more} more of {all} jobs cannot be read either");
                Err(InputError::Content { place, what, hint })
            }
            first => first.map_or(Ok(()), Err),
        }
    }

    /// Adds a recorded job of a fixed size. Where nodes are labelled with their virtual clusters, a job stays on those of
    /// its own, and is left out if there are none.
    ///
    /// # Errors
    /// As [`push`](Self::push).
    pub fn push_recorded(&mut self, place: Place, job: Recorded) -> Result<(), InputError> {
        let (count, resources) = job.workers;
        let mut node_labels = BTreeMap::new();
        if job.virtual_cluster
            && let Some(known) = self.limits.values_of(VIRTUAL_CLUSTER)
        {
            if !known.contains(&job.queue) {
                self.skip("the cluster has no nodes of its virtual cluster");
                return Ok(());
            }
            node_labels.insert(VIRTUAL_CLUSTER.to_owned(), job.queue.clone());
        }
        let group = GroupSpec {
            name: "worker".into(),
            command: vec!["replayed".into()],
            min_workers: count,
            max_workers: count,
            gang: true,
            resources,
            node_labels,
            ..GroupSpec::default()
        };
        let name = match job.family.as_str() {
            "" => job.key.replace('/', "_"),
            family => family.to_owned(),
        };
        let spec = JobSpec {
            name,
            user: job.user,
            queue: job.queue,
            booking: job.booking,
            groups: vec![group],
            expected_ms: job.times.expected_ms,
            // Jobs outlast their limit by a grace period, and a replay must not cut them short.
            time_limit_ms: match job.times.time_limit_ms {
                0 => 0,
                limit_ms => limit_ms.max(job.truth.run_ms),
            },
            // What was recorded is one run with its end, so a failure is final.
            restart: RestartSpec {
                max_restarts: 0,
                ..RestartSpec::default()
            },
            ..JobSpec::default()
        };
        let index = self.jobs.len();
        self.push(
            place,
            TraceJob {
                key: job.key,
                submit_ms: job.submit_ms,
                spec: Arc::new(spec),
                truth: Truth::Rigid(job.truth),
            },
        )?;
        let key = self.jobs.get(index).map(|added| &added.key);
        self.waits_ms.extend(
            job.times
                .wait_ms
                .and_then(|wait_ms| Some((key?.clone(), wait_ms))),
        );
        Ok(())
    }

    /// Adds a job.
    ///
    /// # Errors
    /// If its key is there already, Berth would refuse its spec, or it can never run on the cluster and such jobs are
    /// not to be left out.
    pub fn push(&mut self, place: Place, mut job: TraceJob) -> Result<(), InputError> {
        if let Some(fault) = job.spec.faults().first() {
            let what = format!("job `{}`: {}: {}", job.key, fault.field, fault.what);
            let error = place.error(what, fault.hint.clone());
            return match self.is_forgiving {
                true => self.bad_row(error),
                false => Err(error),
            };
        }
        if self.is_forgiving && !self.tell_apart(&mut job) {
            self.skip("a job that was there before");
            return Ok(());
        }
        match self.known.entry(job.key.clone()) {
            Entry::Occupied(first) => {
                let what = format!("job `{}` was on line {} already", job.key, first.get().0);
                let hint = "each job has its own id; drop or rename one";
                return Err(in_column(place, self.columns.0).error(what, hint));
            }
            Entry::Vacant(free) => free.insert((place.line, job.submit_ms)),
        };
        if let Some(why) = self.limits.never_fits(&job.spec) {
            if !self.limits.skip_oversized {
                let what = format!("job `{}` is larger than the cluster: {why}", job.key);
                let hint = "choose a larger cluster, or leave such jobs out with --skip-oversized";
                return Err(in_column(place, self.columns.1).error(what, hint));
            }
            self.oversized += 1;
            return Ok(());
        }
        self.jobs.push(job);
        Ok(())
    }

    /// Gives a job that was submitted again another key, as `7#2`; false if it is the same submission.
    fn tell_apart(&mut self, job: &mut TraceJob) -> bool {
        let Some((_, submit_ms)) = self.known.get(&job.key) else {
            return true;
        };
        if *submit_ms == job.submit_ms {
            return false;
        }
        let again = self.again.entry(job.key.clone()).or_default();
        let is_new = again.insert(job.submit_ms);
        job.key = format!("{}#{}", job.key, again.len() + 1);
        is_new
    }

    /// Notes that a row is no job that could be replayed.
    pub fn skip(&mut self, reason: &'static str) {
        match self.skipped.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, count)) => *count += 1,
            None => self.skipped.push((reason, 1)),
        }
    }

    /// As [`finish`](Self::finish), if most rows could be read.
    ///
    /// # Errors
    /// What is wrong with the first row that cannot be read, if most are such.
    pub fn finish_forgiving(
        mut self,
        name: &str,
        origin: Origin,
        clock_s: Option<i64>,
    ) -> Result<Loaded, InputError> {
        self.check_bad_rows()?;
        Ok(self.finish(name, origin, clock_s))
    }

    /// The trace, by time of submission. `clock_s` is the source's time 0 in seconds since 1970, if it is known.
    pub fn finish(mut self, name: &str, origin: Origin, clock_s: Option<i64>) -> Loaded {
        self.jobs.sort_by_key(|job| job.submit_ms);
        let first_ms = match origin {
            Origin::Kept => 0,
            Origin::FirstSubmission => self.jobs.first().map_or(0, |job| job.submit_ms),
        };
        for job in &mut self.jobs {
            job.submit_ms -= first_ms;
        }
        Loaded {
            trace: Trace {
                name: name.to_owned(),
                jobs: self.jobs,
            },
            began_s: clock_s.map(|s| s.saturating_add_unsigned(first_ms / 1000)),
            oversized: self.oversized,
            skipped: self.skipped,
            bad_rows: self.bad_rows,
            remarks: Vec::new(),
            typical: Vec::new(),
            waits_ms: self.waits_ms,
        }
    }
}

fn in_column(place: Place, name: &str) -> Place {
    match name {
        "" => place,
        name => place.column(name),
    }
}
