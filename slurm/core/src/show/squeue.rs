//! `squeue` and `sprio`.

use std::cell::RefCell;

use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{JobBrief, JobView, StepRecord, hostlist};

use super::job_fields::NULL;
use super::rows::{Row, step_state};
use super::select::Selection;
use super::units::short_span;
use super::{Site, format};
use crate::Refusal;
use crate::options::Options;

/// The fields of jobs.
pub const FIELDS: &str = include_str!("fields/job.txt");
const STEP_FIELDS: &str = include_str!("fields/step.txt");
const PRIORITY_FIELDS: &str = "JobArrayId i JOBID\nPartition r PARTITION\nUserName u USER\nAccount o ACCOUNT\nPriorityLong Y PRIORITY\nPriority y PRIORITY
    Site S SITE\nAge A AGE 0\nage a AGE 0\nAssoc B ASSOC 0\nassoc b ASSOC 0\nFairshare F FAIRSHARE N/A\nfairshare f FAIRSHARE N/A\nJobSize J JOBSIZE 0
    jobsize j JOBSIZE 0\nOfPartition P PARTITION 0\nofpartition p PARTITION 0\nQOS n QOSNAME\nOfQos Q QOS\nofqos q QOS N/A\nNice N NICE\nCluster c CLUSTER
    Tres T TRES \"\"\ntres t TRES \"\"";
/// Slurm's `MinJobAge`: for so long a job that is over is still in the queue's list.
pub const MIN_JOB_AGE_MS: u64 = 300_000;

/// The fields that the outline of a job does not give. No usual format or order has one.
const OF_SETTINGS: [&str; 17] = [
    "Contiguous",
    "Network",
    "OverSubscribe",
    "Prefer",
    "StdIn",
    "tres-bind",
    "tres-freq",
    "tres-per-socket",
    "AllocNodes",
    "Command",
    "Comment",
    "ExcNodes",
    "ReqNodes",
    "StdErr",
    "StdOut",
    "WCKey",
    "WorkDir",
];

/// The fields that the brief of a job gives.
const OF_BRIEFS: &str = "ArrayJobId ArrayTaskId JobArrayId JobId Name Nice NodeList NumNodes Partition Priority PriorityLong Reason
    ReasonList State StateCompact SubmitTime TimeLeft TimeLimit TimeUsed UserName";

/// How much of each job a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Detail {
    /// A [`JobBrief`] where there is one, or else an outline.
    Brief,
    /// What all users see.
    Outline,
    /// All settings.
    Settings,
    /// Settings and steps.
    Steps,
}

/// What `squeue` needs to show, sort and select jobs.
pub fn detail(options: &Options, selection: &Selection) -> Detail {
    let columns = columns(options).unwrap_or_default();
    let shown = columns.iter().filter_map(|column| Some(column.field?.name));
    let keys = format::sort_keys(FIELDS, order(options));
    let names = shown
        .chain(keys.iter().map(|(name, _)| *name))
        .chain(selection.fields());
    let needs = names.map(|name| match name {
        _ if OF_SETTINGS.contains(&name) => Detail::Settings,
        _ if OF_BRIEFS.split_whitespace().any(|field| field == name) => Detail::Brief,
        _ => Detail::Outline,
    });
    let least = match () {
        () if options.has("steps") => Detail::Steps,
        () if options.has("json") => Detail::Settings,
        // Accounts are not looked up for the owners of briefs.
        () if selection
            .users
            .iter()
            .any(|user| user.parse::<u32>().is_ok()) =>
        {
            Detail::Outline
        }
        () => Detail::Brief,
    };
    needs.fold(least, Detail::max)
}

fn columns(options: &Options) -> Result<Vec<format::Column>, Refusal> {
    let usual = match () {
        () if options.has("only-job-state") => "%.18i %.2t",
        () if options.has("start") => "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R",
        () if options.has("long") => "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R",
        () => "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R",
    };
    format::columns(FIELDS, options, usual, "job")
}

fn order(options: &Options) -> &str {
    let usual = if options.has("start") { "S" } else { "P,t,-p" };
    options.get("sort").unwrap_or(usual)
}

/// What `squeue` shows of a row.
fn shown<'a>(
    row: Row<'a>,
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Option<Row<'a>> {
    let state = row.state();
    let is_shown = match row.is_over() {
        true => {
            !selection.states.is_empty()
                && row
                    .job
                    .ended_ms
                    .is_none_or(|ms| ms + MIN_JOB_AGE_MS > site.now_ms)
        }
        false => state == "PENDING" || !(options.has("start") && selection.states.is_empty()),
    };
    selection.narrowed(is_shown.then_some(row)?, state, site)
}

/// Slurm's priorities include age and fair share. Here the planner's order breaks the ties instead.
fn tie_breaker(row: &Row<'_>) -> Option<(u32, u64)> {
    let id = row.array_id().unwrap_or(row.job.id);
    // Slurm has the newest first among those that it does not schedule.
    let is_queued = matches!(&*row.job.reason, "None" | "Priority" | "Resources");
    let by_arrival = if is_queued { id.0 } else { u64::MAX - id.0 };
    (row.state() == "PENDING").then_some((row.job.position.unwrap_or(u32::MAX), by_arrival))
}

fn sort_value(row: &Row<'_>, site: &Site, name: &str) -> String {
    match name {
        "Priority" => {
            (i64::from(row.job.spec.priority) + (i64::from(!row.is_held()) << 32) + (1 << 31))
                .to_string()
        }
        "TimeUsed" => row.elapsed_s(site).to_string(),
        "TimeLimit" => row.job.spec.time_limit_ms.wrapping_sub(1).to_string(),
        _ => row.fact(site, name),
    }
}

/// The rows that `squeue` shows, in its order.
pub fn selected<'a>(
    rows: Vec<Row<'a>>,
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Vec<Row<'a>> {
    let mut rows = Vec::from_iter(
        rows.into_iter()
            .filter_map(|row| shown(row, selection, options, site)),
    );
    rows.sort_by_cached_key(tie_breaker);
    format::sort(&mut rows, FIELDS, order(options), |row, name| {
        sort_value(row, site, name)
    });
    rows
}

/// The source of one line of the table.
#[derive(Clone, Copy)]
enum Line<'a> {
    Row(&'a Row<'a>),
    Brief(&'a JobBrief),
}

impl Line<'_> {
    /// All briefs share one view, because a view takes kilobytes.
    fn with_row<T>(self, view: &RefCell<JobView>, read: impl FnOnce(&Row<'_>) -> T) -> T {
        match self {
            Self::Row(row) => read(row),
            Self::Brief(brief) => {
                let mut view = view.borrow_mut();
                if view.id.0 != brief.id {
                    brief.fill(&mut view);
                }
                read(&Row::of(&view))
            }
        }
    }
}

/// The table of the selected rows and briefs.
///
/// # Errors
/// For a field that is none.
pub fn jobs(
    rows: Vec<Row<'_>>,
    briefs: &[JobBrief],
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let view = RefCell::default();
    let rows = Vec::from_iter(
        rows.into_iter()
            .filter_map(|row| shown(row, selection, options, site)),
    );
    let briefs = briefs.iter().map(Line::Brief).filter_map(|line| {
        line.with_row(&view, |row| {
            Some((
                tie_breaker(&shown(row.clone(), selection, options, site)?),
                line,
            ))
        })
    });
    let mut lines = Vec::from_iter(
        rows.iter()
            .map(|row| (tie_breaker(row), Line::Row(row)))
            .chain(briefs),
    );
    lines.sort_by_key(|(key, _)| *key);
    let mut lines = Vec::from_iter(lines.into_iter().map(|(_, line)| line));
    format::sort(&mut lines, FIELDS, order(options), |line, name| {
        line.with_row(&view, |row| sort_value(row, site, name))
    });
    let expands = options.has("expand-patterns");
    let value = |line: &Line<'_>, name: &str| {
        line.with_row(&view, |row| match expands && name.starts_with("Std") {
            true => row.filled(&row.fact(site, name)),
            false => row.fact(site, name),
        })
    };
    Ok(format::lay_out(
        columns(options)?,
        &lines,
        !options.has("noheader"),
        value,
    ))
}

/// The steps that run, those of `srun` before the script.
pub fn running_steps<'r, 'a>(
    rows: &'r [Row<'a>],
    selection: &Selection,
) -> Vec<(&'r Row<'a>, &'a StepRecord)> {
    let of = |row: &'r Row<'a>| {
        let mut own = Vec::from_iter(
            row.steps()
                .filter(|step| step.ended_ms.is_none() && selection.has_step(row, step)),
        );
        own.sort_by_key(|step| step.number);
        own.into_iter().map(move |step| (row, step))
    };
    rows.iter().flat_map(of).collect()
}

/// The text of `squeue --steps`.
///
/// # Errors
/// For a field that is none.
pub fn steps(
    rows: &[Row<'_>],
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let columns = format::columns(
        STEP_FIELDS,
        options,
        "%.15i %.8j %.9P %.8u %.9M %N",
        "job step",
    )?;
    let value =
        |(row, step): &(&Row<'_>, &StepRecord), name: &str| step_fact(row, step, site, name);
    let mut steps = running_steps(rows, selection);
    format::sort(
        &mut steps,
        STEP_FIELDS,
        options.get("sort").unwrap_or_default(),
        value,
    );
    Ok(format::lay_out(
        columns,
        &steps,
        !options.has("noheader"),
        value,
    ))
}

pub(super) fn step_fact(row: &Row<'_>, step: &StepRecord, site: &Site, name: &str) -> String {
    match name {
        "StepId" => Row::step_id(&row.id(), step),
        "StepName" => step.name.clone(),
        "StepState" => step_state(step).to_owned(),
        "ArrayJobId" => row.array_id().unwrap_or_default().to_string(),
        "Nodes" => hostlist::fold_in_order(&row.names(step.workers.iter().copied())),
        "NumNodes" => row.names(step.workers.iter().copied()).len().to_string(),
        "NumCPUs" => if step.number == SCRIPT_STEP {
            0
        } else {
            step.cpus
        }
        .to_string(),
        "TimeLimit" if step.time_limit_ms == 0 => "UNLIMITED".to_owned(),
        "TimeLimit" => short_span(step.time_limit_ms / 1_000),
        "NumTasks" => step.tasks.to_string(),
        "StartTime" => site.time(step.started_ms),
        "TimeUsed" => short_span(site.now_ms.saturating_sub(step.started_ms) / 1_000),
        "tres-per-node" if step.number == SCRIPT_STEP || step.gpus == 0 => NULL.to_owned(),
        _ => row.fact(site, name),
    }
}

/// A job's priority is `SITE + QOS - NICE`. Slurm's other factors are off, and fair share orders jobs without a number.
fn priority_fact(row: &Row<'_>, site: &Site, name: &str) -> String {
    match name {
        "Site" => row.job.spec.own_priority().max(0).to_string(),
        _ => row.fact(site, name),
    }
}

/// The text of `sprio`.
///
/// # Errors
/// For a field that is none.
pub fn priorities(rows: &[Row<'_>], options: &Options, site: &Site) -> Result<String, Refusal> {
    let has_qos = options.has("weights") || rows.iter().any(|row| row.job.spec.qos_priority() != 0);
    let usual = match (options.has("long"), options.has("norm")) {
        (true, true) => "%.15i %9r %.8u %.8o %10y %10a %10b %10f %10j %10p %10n %10q %20t",
        (true, false) => {
            "%.15i %9r %.8u %.8o %.10Y %.10S %.10A %.10B %.10F %.10J %.10P %.10n %.10Q %.11N %.20T"
        }
        (false, true) => "%.15i %9r %10y",
        (false, false) if has_qos => "%.15i %9r %.10Y %.10S %.10Q",
        (false, false) => "%.15i %9r %.10Y %.10S",
    };
    let columns = format::columns(PRIORITY_FIELDS, options, usual, "job")?;
    if options.has("weights") {
        let weight = |_: &(), name: &str| match name {
            "JobArrayId" => "Weights".to_owned(),
            "Site" | "OfQos" => "1".to_owned(),
            _ => String::new(),
        };
        return Ok(format::lay_out(
            columns,
            &[()],
            !options.has("noheader"),
            weight,
        ));
    }
    let waits = |row: &&Row<'_>| {
        row.state() == "PENDING" && row.eligible_ms().is_some_and(|ms| ms <= site.now_ms)
    };
    let mut rows = Vec::from_iter(rows.iter().filter(waits));
    format::sort(
        &mut rows,
        PRIORITY_FIELDS,
        options.get("sort").unwrap_or("i"),
        |row, name| priority_fact(row, site, name),
    );
    Ok(format::lay_out(
        columns,
        &rows,
        !options.has("noheader"),
        |row, name| priority_fact(row, site, name),
    ))
}
