//! Slurm's accounting, as `sacct` prints it for programs:
//!
//! ```text
//! sacct -a -P -S 2026-01-01 -o JobIDRaw,User,Account,Partition,Submit,Start,End,Elapsed,State,Timelimit,AllocTRES,ReqTRES
//! ```
//!
//! Columns are found by name, in any order, and more of them do no harm. Lines of steps (`123.batch`) belong to their
//! job; jobs that never started or are not over yet have nothing to replay. GPUs, CPUs, memory and nodes are what was
//! allocated, or asked for where the allocation is not told.
//!
//! People put months together, and other programs have saved the file since. So titles and further lines of names are
//! passed over, any separator will do, and a row that cannot be read costs that row.

mod columns;
mod layout;
mod resources;
mod row;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use berth_world::workload_sim::{End, Rigid};

use self::layout::Layout;
use self::row::{Fault, Row, shown};
use super::date::moment;
use super::lines::Lines;
use super::{Builder, Limits, Loaded, LoggedTimes, Origin, Recorded};
use crate::input::{InputError, Place, Source};

/// Lines above the names that are passed over.
const MOST_TITLES: usize = 100;
/// Lines that one row may have.
const MOST_LINES: usize = 50;
/// Why a row of a step is no job.
const STEP: &str = "a step of a job";

/// Reads what `sacct` printed.
///
/// # Errors
/// If it has no line of names, lacks a column, or most of its rows cannot be read; and for a job that is larger than the
/// cluster.
pub fn load(source: Source, limits: &Limits) -> Result<Loaded, InputError> {
    let name = source.title();
    let mut lines = Lines::of(source);
    let mut rows = Rows {
        file: lines.file().clone(),
        layout: find_names(&mut lines)?,
        reader: Reader::new(limits),
        builder: Builder::new(limits)
            .columns("JobIDRaw", "AllocTRES")
            .forgiving(),
        begun: None,
    };
    while let Some((number, line)) = lines.next()? {
        rows.add(number, &line)?;
    }
    rows.give_up()?;
    // Hours of the day are those of the site.
    let clock_s = rows.reader.ahead_s.unwrap_or(0);
    let origin = Origin::FirstSubmission;
    let mut loaded = rows
        .builder
        .finish_forgiving(&name, origin, Some(clock_s))?;
    loaded.remarks = rows.reader.remarks();
    Ok(loaded)
}

/// The job of a row, or why it is none.
type Found = Result<Recorded, &'static str>;

/// Rows on their way to jobs.
struct Rows<'l> {
    file: Arc<str>,
    layout: Layout,
    reader: Reader<'l>,
    builder: Builder<'l>,
    begun: Option<Begun>,
}

/// A row that ends too early, perhaps since a text in it has several lines.
struct Begun {
    place: Place,
    text: String,
    lines: usize,
    fault: Fault,
}

impl Rows<'_> {
    fn add(&mut self, number: u64, line: &str) -> Result<(), InputError> {
        if !line.contains(char::is_alphanumeric) {
            self.layout.measure(line);
            return Ok(());
        }
        let place = Place::line(&self.file, number);
        match self.read(line) {
            Ok(found) => {
                self.give_up()?;
                self.push(place, found)
            }
            Err(_) if self.layout.is_step(line) => self.push(place, Err(STEP)),
            Err(fault) => match Layout::of(line, &place)? {
                Some(next) => {
                    self.give_up()?;
                    self.layout = next;
                    Ok(())
                }
                None => self.add_part(place, line, fault),
            },
        }
    }

    /// Adds a line that is no row by itself to the one that was begun, or begins one with it.
    fn add_part(&mut self, place: Place, line: &str, fault: Fault) -> Result<(), InputError> {
        if let Some(mut begun) = self.begun.take_if(|begun| begun.lines < MOST_LINES) {
            let before = begun.text.len();
            begun.text.push(' ');
            begun.text.push_str(line);
            match self.read(&begun.text) {
                Ok(found) => return self.push(begun.place, found),
                Err(fault) if fault.is_short => {
                    begun.lines += 1;
                    self.begun = Some(begun);
                    return Ok(());
                }
                Err(_) => begun.text.truncate(before),
            }
            self.begun = Some(begun);
        }
        self.give_up()?;
        if !fault.is_short {
            return self.builder.bad_row(fault.at(place, &self.layout));
        }
        self.begun = Some(Begun {
            place,
            text: line.to_owned(),
            lines: 1,
            fault,
        });
        Ok(())
    }

    /// Counts what was begun as a row that cannot be read.
    fn give_up(&mut self) -> Result<(), InputError> {
        match self.begun.take() {
            Some(begun) => (self.builder).bad_row(begun.fault.at(begun.place, &self.layout)),
            None => Ok(()),
        }
    }

    fn push(&mut self, place: Place, found: Found) -> Result<(), InputError> {
        match found {
            Ok(job) => self.builder.push_recorded(place, job),
            Err(reason) => {
                self.builder.skip(reason);
                Ok(())
            }
        }
    }

    fn read(&mut self, text: &str) -> Result<Found, Fault> {
        let (layout, reader) = (&self.layout, &mut self.reader);
        layout.read(text, |fields| reader.job(layout, fields))
    }
}

/// Whether a text begins like one of these histories, also one without names or in JSON: the reader then says what is
/// wrong with it.
pub(super) fn is_like(text: &str) -> bool {
    let place = Place::file(&"".into());
    let mut lines = text.lines().take(MOST_TITLES);
    is_json(text)
        || lines.any(|line| is_nameless(line) || !matches!(Layout::of(line, &place), Ok(None)))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
        && (text.contains("\"job_id\"") || text.contains("\"slurm\""))
}

/// Whether this is the row of a job: one that has at least a submission and a start.
fn is_nameless(line: &str) -> bool {
    let words = line.split(|c: char| !(c.is_ascii_alphanumeric() || "-:+".contains(c)));
    line.starts_with(|c: char| c.is_ascii_digit())
        && words
            .filter(|word| word.contains('T') && moment(word).is_some())
            .count()
            >= 2
}

/// Goes on behind the line of names.
fn find_names(lines: &mut Lines) -> Result<Layout, InputError> {
    let file = lines.file().clone();
    let mut first = None;
    for _ in 0..MOST_TITLES {
        let Some((number, line)) = lines.next()? else {
            break;
        };
        let place = Place::line(&file, number);
        if let Some(layout) = Layout::of(&line, &place)? {
            return Ok(layout);
        }
        if is_nameless(&line) {
            let hint = "leave -n (--noheader) out, or write the names of -o above, between the same separators";
            return Err(place.error(
                "this is a job where the names of the columns are expected",
                hint,
            ));
        }
        if first.is_none() && !line.trim().is_empty() {
            first = Some((place, line.into_owned()));
        }
    }
    let Some((place, text)) = first else {
        let hint = "the first line names the columns; is this the right file?";
        return Err(Place::line(&file, 1).error("the file is empty", hint));
    };
    let hint = "docs/reference/workloads.md has the command of sacct that writes them";
    Err(match text.starts_with(['{', '[']) {
        true => place.error(
            "this is JSON",
            "use -P instead of --json: sacct -a -P -o JobIDRaw,…",
        ),
        false => place.error(format!("no line names the columns: {}", shown(&text)), hint),
    })
}

/// Makes jobs of rows.
struct Reader<'l> {
    limits: &'l Limits,
    /// What the cluster calls the GPUs that a site calls so.
    models: HashMap<String, Option<String>>,
    /// What the site's clock was ahead of UTC at first, if it is told.
    ahead_s: Option<i64>,
    jobs: u64,
    with_gpus: u64,
    with_shards: u64,
}

impl<'l> Reader<'l> {
    fn new(limits: &'l Limits) -> Self {
        Self {
            limits,
            models: HashMap::new(),
            ahead_s: None,
            jobs: 0,
            with_gpus: 0,
            with_shards: 0,
        }
    }

    /// The job of this row, or why it is none.
    fn job(&mut self, layout: &Layout, fields: &[Cow<'_, str>]) -> Result<Found, Fault> {
        let columns = &layout.columns;
        let row = Row { columns, fields };
        let id = row.text(columns.id);
        if !id.starts_with(|c: char| c.is_ascii_digit()) {
            let what = format!("{} is not a job id", shown(id));
            return Err(Fault::new(columns.id, what, "correct or drop the row"));
        }
        if id.contains('.') {
            return Ok(Err(STEP));
        }
        let Some(submit) = row.time(columns.submit)? else {
            return Err(Fault::new(
                columns.submit,
                "no time of submission",
                "correct or drop the row",
            ));
        };
        let (Some(start), end) = (row.time(columns.start)?, row.time(columns.end)?) else {
            return Ok(Err("it never started"));
        };
        let Some(end) = end else {
            return Ok(Err("it is not over yet"));
        };
        let run_ms = row.run_s(submit, start, end)? * 1_000;
        let state = row.text(columns.state);
        let end = end_of(state);
        if end == End::Cancelled
            && run_ms == 0
            && columns.tres[0].is_some_and(|at| row.text(at).is_empty())
        {
            return Ok(Err("it never started"));
        }
        let held = row.held()?;
        if held.cpus == 0 && !held.has_gpus() {
            return Ok(Err("it held neither GPUs nor CPUs"));
        }
        let times = LoggedTimes {
            expected_ms: 0,
            time_limit_ms: row.limit_s()? * 1_000,
            wait_ms: u64::try_from((start.unix_s - submit.unix_s) * 1_000).ok(),
        };
        self.jobs += 1;
        self.with_gpus += u64::from(held.gpus + held.slices > 0);
        self.with_shards += u64::from(held.gpus + held.slices == 0 && held.shards > 0);
        self.ahead_s = self.ahead_s.or(submit.ahead_s);
        let optional = |column: Option<usize>| column.map_or("", |column| row.text(column));
        let or_unknown = |text: &str| match text {
            "" => "unknown".to_owned(),
            text => text.replace('/', "_"),
        };
        let queue = match optional(columns.partition) {
            "" => optional(columns.account),
            partition => partition,
        };
        Ok(Ok(Recorded {
            key: id.to_owned(),
            submit_ms: submit.unix_s.unsigned_abs() * 1_000,
            user: or_unknown(optional(columns.user)),
            queue: or_unknown(queue.split(',').next().unwrap_or_default()),
            workers: held.workers(self.limits, self.models(&held.models)),
            booking: booking([columns.account, columns.qos].map(optional)),
            virtual_cluster: false,
            family: String::new(),
            times,
            truth: Rigid { run_ms, end },
        }))
    }

    /// What the cluster calls these GPUs; nothing if it has none that are called so.
    fn models(&mut self, names: &[String]) -> Vec<String> {
        let mut models = Vec::new();
        for name in names {
            if !self.models.contains_key(name) {
                let model = self.limits.model_called(name);
                self.models.insert(name.clone(), model);
            }
            models.extend(self.models.get(name).cloned().flatten());
        }
        models.sort_unstable();
        models.dedup();
        models
    }

    fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if self.with_shards > 0 {
            remarks.push(format!(
                "jobs treated as having no GPUs: {}, they held gres/shard, and the number of shards per GPU is unknown",
                self.with_shards
            ));
        }
        if self.jobs > 0 && self.with_gpus + self.with_shards == 0 {
            let hint = "hint: if the site has GPUs, add AllocGRES,ReqGRES (before Slurm 20.11) or ReqTRES to -o of sacct";
            remarks.push(format!("no job has GPUs; {hint}"));
        }
        remarks
    }
}

/// The end that a state of Slurm is.
pub(super) fn end_of(state: &str) -> End {
    match state.split(' ').next().unwrap_or_default() {
        "COMPLETED" => End::Completed,
        state if state.starts_with("CANCELLED") => End::Cancelled,
        _ => End::Failed,
    }
}

/// From a row's account and QOS.
fn booking(names: [&str; 2]) -> Option<std::sync::Arc<berth_types::Booking>> {
    let [account, qos] = names.map(|name| name.replace('/', "_"));
    (names != [""; 2]).then(|| {
        berth_types::Booking {
            account,
            qos,
            ..Default::default()
        }
        .into()
    })
}
