//! `sacct` and `sstat`.

use berth_job::timestamp::Nearest;
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{AttemptEnd, HostUsage, StepRecord, hostlist};

use super::rows::{Row, step_state};
use super::select::Selection;
use super::units::{cpu_time, or, size, size_in, span};
use super::{Site, format};
use crate::options::Options;
use crate::{Refusal, values};

/// Fields that `squeue` has under another name.
const SAME: [(&str, &str); 9] = [
    ("JobName", "Name"),
    ("User", "UserName"),
    ("UID", "UserId"),
    ("GID", "GroupId"),
    ("Group", "GroupName"),
    ("Priority", "PriorityLong"),
    ("Constraints", "Feature"),
    ("DerivedExitCode", "DerivedEC"),
    ("Restarts", "RestartCnt"),
];

/// Its fields.
pub const FIELDS: &str = include_str!("fields/account.txt");
const USUAL: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const USE: &str = "MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,AveVMSize,MaxRSS,MaxRSSNode,MaxRSSTask,AveRSS,MaxPages,MaxPagesNode,MaxPagesTask,AvePages,MinCPU,\
    MinCPUNode,MinCPUTask,AveCPU,NTasks";
const DISKS: &str = "ConsumedEnergy,MaxDiskRead,MaxDiskReadNode,MaxDiskReadTask,AveDiskRead,MaxDiskWrite,MaxDiskWriteNode,MaxDiskWriteTask,AveDiskWrite";
const TAKEN: &str = "TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,TRESUsageInMin,TRESUsageInMinNode,TRESUsageInMinTask,TRESUsageInTot";
const CLOCKS: &str = "AveCPUFreq,ReqCPUFreqMin,ReqCPUFreqMax,ReqCPUFreqGov";

/// The time that is asked about, in milliseconds since the epoch: from midnight on, unless jobs or states are named.
///
/// # Errors
/// For a time that is none.
pub fn window(
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<(u64, u64), Refusal> {
    let read = |text: &str| {
        let text = if text.eq_ignore_ascii_case("today") {
            "00:00"
        } else {
            text
        };
        let is_epoch = text.starts_with("1970-01-01") || text == "0";
        let found = if is_epoch {
            Some(0)
        } else {
            values::moment(text, site.now_ms, &site.zone, Nearest::Previous)
        };
        found.ok_or_else(|| Refusal::bare(format!("Invalid time specification (pos=0): {text}")))
    };
    let from_ms = match options.get("starttime") {
        Some(text) => read(text)?,
        None if !selection.named.is_empty() => 0,
        None if !selection.states.is_empty() => site.now_ms,
        None => read("00:00")?,
    };
    // The masters' clocks may be ahead.
    let until_ms = options
        .get("endtime")
        .filter(|text| !text.eq_ignore_ascii_case("now"))
        .map(read)
        .transpose()?;
    if let Some(until_ms) = until_ms.filter(|ms| options.has("starttime") && ms + 999 < from_ms) {
        return Err(Refusal::new(format!(
            "Start time ({}) requested is after end time ({}).",
            site.time(from_ms),
            site.time(until_ms)
        )));
    }
    Ok((
        from_ms / 1_000 * 1_000,
        until_ms.map_or(u64::MAX, |ms| ms + 999),
    ))
}

/// The rows that `sacct` shows.
///
/// # Errors
/// For a value that cannot be read.
pub fn selected<'a>(
    rows: Vec<Row<'a>>,
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<Vec<Row<'a>>, Refusal> {
    let (from_ms, until_ms) = window(selection, options, site)?;
    let [cpus, nodes] = ["ncpus", "nnodes"].map(|name| options.read(name, values::range));
    let (cpus, nodes) = (cpus?, nodes?);
    let (least_ms, most_ms) = (
        options.read("timelimit-min", values::time_limit)?,
        options.read("timelimit-max", values::time_limit)?,
    );
    let is_within = |number: u32, range: Option<(u32, u32)>| {
        range.is_none_or(|(least, most)| (least..=most).contains(&number))
    };
    let passes = |row: &Row<'_>| {
        row.job.submitted_ms <= until_ms
            && row.job.ended_ms.is_none_or(|ms| ms >= from_ms)
            && is_within(row.total().cpus, cpus)
            && is_within(row.node_count(), nodes)
            && (least_ms.unwrap_or(0)..=most_ms.or(least_ms).unwrap_or(u64::MAX))
                .contains(&row.job.spec.time_limit_ms)
    };
    let attempts = |row: Row<'a>| {
        let before = row
            .job
            .past
            .len()
            .saturating_sub(usize::from(row.job.state.is_final()))
            * usize::from(options.has("duplicates"));
        Vec::from_iter((0..before).map(Some).chain([None]).map(|earlier| Row {
            earlier,
            ..row.clone()
        }))
    };
    let narrowed = |row: Row<'a>| {
        let state = match options
            .last_of(&["starttime", "endtime"])
            .filter(|_| !selection.states.is_empty())
        {
            Some(_) => selection
                .states
                .iter()
                .find(|state| was_in(&row, state, (from_ms, until_ms)))?,
            None => row.account_state(),
        };
        selection.narrowed(row, state, site)
    };
    Ok(rows
        .into_iter()
        .filter(passes)
        .flat_map(attempts)
        .filter_map(narrowed)
        .collect())
}

/// True if a job was in a state at some time of a period, or has ended so in it.
fn was_in(row: &Row<'_>, state: &str, (from_ms, until_ms): (u64, u64)) -> bool {
    let started_ms = row.run().map(|run| run.started_ms);
    let ended_ms = row.run().and_then(|run| run.ended_ms).or(row.job.ended_ms);
    match state {
        "PENDING" => started_ms.or(ended_ms).is_none_or(|ms| ms >= from_ms),
        "RUNNING" => {
            started_ms.is_some_and(|ms| ms <= until_ms) && ended_ms.is_none_or(|ms| ms >= from_ms)
        }
        _ => state == row.account_state() && ended_ms.is_none_or(|ms| ms <= until_ms),
    }
}

/// True if nothing but resources kept a job from starting at this time.
fn is_eligible_by(row: &Row<'_>, until_ms: u64) -> bool {
    let job = row.job;
    let has_started = row.rest.is_none() && job.started_ms.is_some_and(|ms| ms <= until_ms);
    // An open window ends now, by the masters' clock.
    let is_early = until_ms == u64::MAX && job.reason == "BeginTime";
    has_started || !is_early && row.eligible_ms().is_some_and(|ms| ms <= until_ms)
}

/// A warning where Slurm could select other rows than these. Scripts rely on Berth's choice, which the manual states.
pub fn window_warning(
    rows: &[Row<'_>],
    selection: &Selection,
    options: &Options,
    until_ms: u64,
) -> Option<String> {
    let is_open = !selection.states.is_empty() && !options.has("endtime");
    let has = |state| selection.states.contains(&state);
    let text = if is_open && options.has("starttime") {
        "--endtime defaults to now; with --state, Slurm's defaults to --starttime"
    } else if is_open && !selection.named.is_empty() && (has("PENDING") || has("RUNNING")) {
        "--state selects by the present state; with --jobs, Slurm's selects by any past state"
    } else if (selection.named.is_empty() || has("PENDING"))
        && rows.iter().any(|row| !is_eligible_by(row, until_ms))
    {
        "jobs that are held or wait for a dependency or --begin are listed; Slurm's omits them"
    } else {
        return None;
    };
    Some(text.to_owned())
}

/// Its text.
///
/// # Errors
/// For a field that is none.
pub fn text(
    rows: &[Row<'_>],
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let mut list = match options.last_of(&["brief", "long"]) {
        Some(("brief", _)) => "JobID,State,ExitCode,".to_owned(),
        Some(_) => format!(
            "JobID,JobIDRaw,JobName,Partition,{USE},AllocCPUS,Elapsed,State,ExitCode,{CLOCKS},ReqMem,{DISKS},ReqTRES,AllocTRES,{TAKEN},\
             TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutAve,TRESUsageOutTot,"
        ),
        None => String::new(),
    };
    list += &options.list("format").join(",");
    let columns = format::sized_columns(FIELDS, &or(list, USUAL))?;
    let mut lines = Vec::new();
    for row in rows {
        // Who names a step is shown no more than that.
        if selection.means_all_of(row) {
            lines.push((row, None));
        }
        let steps = row
            .steps()
            .filter(|step| !options.has("allocations") && selection.has_step(row, step));
        lines.extend(steps.map(|step| (row, Some(step))));
    }
    Ok(format::lay_out_sized(
        &columns,
        &lines,
        options,
        |(row, step), name| {
            Entry {
                row,
                step: *step,
                site,
                options,
            }
            .value(name)
        },
    ))
}

/// A warning if `sstat` is asked for usage.
pub fn usage_warning(options: &Options) -> Option<String> {
    let fields = options.list("format");
    let is_usage = |field: &&str| {
        ["ave", "max", "min", "tresusage", "consumed"]
            .iter()
            .any(|start| field.to_lowercase().starts_with(start))
    };
    (fields.is_empty() || fields.iter().any(is_usage)).then(|| {
        "a running step's usage is not measured: see `berth job ID`, or `sacct` after its end"
            .to_owned()
    })
}

/// The text of `sstat`: the lowest step of each job, unless all or some are named.
///
/// # Errors
/// For a field that is none.
pub fn running(
    rows: &[Row<'_>],
    selection: &Selection,
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let usual = format!(
        "JobID,{USE},{CLOCKS},{DISKS},{TAKEN},TRESUsageOutAve,TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutMin,\
         TRESUsageOutMinNode,TRESUsageOutMinTask,TRESUsageOutTot"
    );
    let columns = format::sized_columns(FIELDS, &or(options.list("format").join(","), &usual))?;
    let mut steps = super::squeue::running_steps(rows, selection);
    if !options.has("allsteps") && selection.named.iter().all(|own| own.step.is_none()) {
        steps.dedup_by_key(|(row, _)| row.job.id);
    }
    let value = |(row, step): &(&Row<'_>, &StepRecord), name: &str| {
        Entry {
            row,
            step: Some(step),
            site,
            options,
        }
        .value(if name == "JobID" { "JobIDRaw" } else { name })
    };
    Ok(format::lay_out_sized(&columns, &steps, options, value))
}

/// A job or one of its steps.
pub(super) struct Entry<'e> {
    pub(super) row: &'e Row<'e>,
    pub(super) step: Option<&'e StepRecord>,
    pub(super) site: &'e Site,
    pub(super) options: &'e Options,
}

impl Entry<'_> {
    pub(super) fn span_ms(&self) -> (Option<u64>, Option<u64>) {
        let run = self.row.run();
        let (from_ms, until_ms) = match self.step {
            Some(step) => (Some(step.started_ms), step.ended_ms),
            None if self.row.state() == "COMPLETING" && self.row.account_state() != "RUNNING" => {
                (run.map(|run| run.started_ms), Some(self.site.now_ms))
            }
            None => (
                run.as_ref().map(|run| run.started_ms),
                run.and_then(|run| run.ended_ms).or(self.row.job.ended_ms),
            ),
        };
        let window = self
            .options
            .has("truncate")
            .then(|| window(&Selection::default(), self.options, self.site).ok());
        let (least_ms, most_ms) = window.flatten().unwrap_or((0, u64::MAX));
        (
            from_ms.map(|ms| ms.max(least_ms)),
            until_ms
                .or(Some(most_ms).filter(|ms| *ms < self.site.now_ms))
                .map(|ms| ms.min(most_ms)),
        )
    }

    pub(super) fn elapsed_s(&self) -> u64 {
        let (from_ms, until_ms) = self.span_ms();
        from_ms.map_or(0, |ms| {
            (until_ms.unwrap_or(self.site.now_ms) / 1_000).saturating_sub(ms / 1_000)
        })
    }

    pub(super) fn usage(&self) -> Option<HostUsage> {
        let Some(step) = self.step else {
            let of_steps = self
                .row
                .steps()
                // The script's usage includes the steps on its node.
                .filter(|step| step.number != SCRIPT_STEP)
                .filter_map(|step| step.exit?.usage)
                .map(|usage| usage.cpu_ms)
                .sum();
            let cpu_ms = self
                .row
                .run()
                .and_then(|run| run.usage)
                .map_or(0, |usage| usage.cpu_ms)
                .max(of_steps);
            return Some(HostUsage {
                cpu_ms,
                mem_peak_bytes: 0,
            });
        };
        step.exit?.usage
    }

    fn memory(&self, bytes: u64) -> String {
        self.options
            .get("units")
            .and_then(|unit| unit.chars().next())
            .map_or_else(
                || size(bytes, self.site.keeps_units),
                |unit| size_in(bytes, unit),
            )
    }

    pub(super) fn nodes(&self) -> Vec<&str> {
        self.step.map_or_else(
            || self.row.nodes(),
            |step| self.row.names(step.workers.iter().copied()),
        )
    }

    fn tres(&self) -> String {
        let (total, nodes) = (self.row.total(), self.row.node_count().max(1));
        let own = self.step.map_or(nodes as usize, |_| self.nodes().len());
        let (cpus, gpus) = self
            .step
            .map_or((total.cpus, total.gpus), |step| (step.cpus, step.gpus));
        let requested = self
            .step
            .map(|step| step.mem_bytes)
            .filter(|bytes| *bytes > 0);
        let parts = [
            self.step.is_none().then(|| format!("billing={cpus}")),
            Some(format!("cpu={cpus}")),
            (gpus > 0).then(|| format!("gres/gpu={gpus}")),
            (total.mem_bytes > 0).then(|| {
                format!(
                    "mem={}",
                    self.memory(
                        requested.unwrap_or(total.mem_bytes / u64::from(nodes) * own as u64)
                    )
                )
            }),
            Some(format!("node={own}")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(",")
    }

    pub(super) fn exit(&self) -> (u32, u32) {
        self.step.map_or_else(
            || self.row.exit(),
            |step| step.exit.map_or((0, 0), |exit| (exit.code, exit.signal)),
        )
    }

    pub(super) fn value(&self, name: &str) -> String {
        let (row, site, has_run) = (self.row, self.site, self.row.run().is_some());
        let cpus = self.step.map_or(row.total().cpus, |step| step.cpus);
        let with_step = |id: String| self.step.map_or(id.clone(), |step| Row::step_id(&id, step));
        let (usage, (from_ms, until_ms)) = (self.usage(), self.span_ms());
        let peak = usage
            .map(|own| own.mem_peak_bytes >> 10)
            .filter(|kib| *kib > 0);
        let peak = peak.map(|kib| {
            size_in(
                kib << 10,
                self.options
                    .get("units")
                    .and_then(|unit| unit.chars().next())
                    .unwrap_or('K'),
            )
        });
        match (name, self.step) {
            ("JobID", _) => with_step(row.id()),
            ("JobIDRaw", _) => with_step(row.recorded_id().to_string()),
            ("JobName", Some(step)) => step.name.clone(),
            ("State", Some(step)) => step_state(step).to_owned(),
            ("NTasks", Some(step)) => step.tasks.to_string(),
            ("Submit" | "Eligible", Some(step)) => site.time(step.started_ms),
            ("MaxRSS", Some(_)) => peak.unwrap_or_default(),
            ("TRESUsageInMax", Some(_)) => {
                peak.map(|peak| format!("mem={peak}")).unwrap_or_default()
            }
            ("TRESUsageInTot", Some(_)) => usage
                .map(|own| format!("cpu={}", span(own.cpu_ms / 1_000)))
                .unwrap_or_default(),
            ("AveCPU", Some(step)) => usage
                .map(|own| span(own.cpu_ms / 1_000 / u64::from(step.tasks.max(1))))
                .unwrap_or_default(),
            ("Account" | "Cluster", _) => row.bare(site, name),
            ("AllocCPUS" | "NCPUS", _) => (cpus * u32::from(has_run)).to_string(),
            ("ReqCPUS", _) => cpus.to_string(),
            ("NNodes" | "ReqNodes", None) => row.node_count().to_string(),
            ("AllocNodes" | "NNodes" | "ReqNodes", _) => self.nodes().len().to_string(),
            ("NodeList", _) => or(hostlist::fold_in_order(&self.nodes()), "None assigned"),
            ("AllocTRES", _) if has_run => self.tres(),
            ("Start", _) => site.time_or(from_ms, if row.is_over() { "None" } else { "Unknown" }),
            ("End", _) => site.time_or(until_ms, "Unknown"),
            ("Elapsed", _) => span(self.elapsed_s()),
            ("ElapsedRaw", _) => self.elapsed_s().to_string(),
            ("CPUTime", _) => span(self.elapsed_s() * u64::from(cpus)),
            ("CPUTimeRAW", _) => (self.elapsed_s() * u64::from(cpus)).to_string(),
            ("TotalCPU", _) => cpu_time(usage.map_or(0, |own| own.cpu_ms)),
            ("ExitCode", _) => format!("{}:{}", self.exit().0, self.exit().1),
            ("SubmitLine", Some(step)) if step.number == SCRIPT_STEP => String::new(),
            (_, Some(_)) => String::new(),
            (_, None) => self.of_job(name),
        }
    }

    fn of_job(&self, name: &str) -> String {
        let (row, site, job) = (self.row, self.site, self.row.job);
        let waited_s = row
            .run()
            .map_or(job.ended_ms.unwrap_or(site.now_ms), |run| run.started_ms)
            .saturating_sub(row.eligible_ms().unwrap_or(u64::MAX))
            / 1_000;
        let joules = row
            .run()
            .and_then(|run| run.usage)
            .map_or(0, |usage| usage.energy_mj / 1_000);
        let file = |pattern: String| {
            if self.options.has("expand-patterns") {
                row.filled(&pattern)
            } else {
                pattern
            }
        };
        match name {
            "State" if row.account_state() == "CANCELLED" && !job.cancelled_by.is_empty() => {
                let uid = site
                    .accounts
                    .get(&job.cancelled_by)
                    .map(|ids| ids.uid.to_string());
                format!("CANCELLED by {}", uid.as_ref().unwrap_or(&job.cancelled_by))
            }
            "State" => row.account_state().to_owned(),
            "Submit" => site.time(job.submitted_ms),
            "Eligible" => site.time_or(row.eligible_ms(), "Unknown"),
            "Planned" => span(waited_s),
            "PlannedCPU" => span(waited_s * u64::from(row.total().cpus)),
            "PlannedCPURAW" => (waited_s * u64::from(row.total().cpus)).to_string(),
            "Timelimit" | "TimelimitRaw" if job.spec.time_limit_ms == 0 => "UNLIMITED".to_owned(),
            "Timelimit" => span(job.spec.time_limit_ms / 1_000),
            "TimelimitRaw" => job.spec.time_limit_ms.div_ceil(60_000).to_string(),
            "ReqMem" => self.memory(row.total().mem_bytes),
            "ReqTRES" => self.tres(),
            "Reason" if row.state() == "PENDING" => row.reason(),
            "Reason" => "None".to_owned(),
            "ConsumedEnergy" | "ConsumedEnergyRaw" => joules.to_string(),
            "FailedNode" => match row.run().and_then(|run| run.end) {
                Some(AttemptEnd::NodeLost { node } | AttemptEnd::GpuFault { node, .. }) => {
                    job.node_names.get(node).cloned().unwrap_or_default()
                }
                _ => String::new(),
            },
            "SubmitLine" => job
                .spec
                .batch
                .as_ref()
                .map(|own| own.submit_line.clone())
                .unwrap_or_default(),
            "QOSREQ" => job.spec.booked(|own| &own.qos).to_owned(),
            "StdIn" | "StdOut" | "StdErr" => file(row.bare(site, name)),
            "Extra" | "Partition" | "QOS" | "Comment" | "Reservation" | "WCKey" | "WorkDir" => {
                row.bare(site, name)
            }
            _ => SAME
                .iter()
                .find(|(own, _)| *own == name)
                .map(|(_, other)| row.bare(site, other))
                .unwrap_or_default(),
        }
    }
}
