//! Row selection and output of `sacct` and `sstat`.

use berth_job::timestamp::TimeOccurrence;
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{AttemptEnd, HostUsage, StepRecord, hostlist};

use super::rows::{SlurmRow, step_state};
use super::select::JobSelection;
use super::units::{cpu_time, format_size, format_size_in, long_duration, non_empty_or};
use super::{DisplayContext, format};
use crate::options::SlurmOptions;
use crate::{SlurmError, values};

/// Fields that `squeue` has under another name.
const SQUEUE_ALIASES: [(&str, &str); 9] = [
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

pub const FIELDS: &str = include_str!("fields/account.txt");
const DEFAULT_COLUMNS: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const USAGE_COLUMNS: &str = "MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,AveVMSize,MaxRSS,MaxRSSNode,MaxRSSTask,AveRSS,MaxPages,MaxPagesNode,MaxPagesTask,AvePages,MinCPU,\
    MinCPUNode,MinCPUTask,AveCPU,NTasks";
const DISK_COLUMNS: &str = "ConsumedEnergy,MaxDiskRead,MaxDiskReadNode,MaxDiskReadTask,AveDiskRead,MaxDiskWrite,MaxDiskWriteNode,MaxDiskWriteTask,AveDiskWrite";
const TRES_IN_COLUMNS: &str = "TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,TRESUsageInMin,TRESUsageInMinNode,TRESUsageInMinTask,TRESUsageInTot";
const CPU_FREQ_COLUMNS: &str = "AveCPUFreq,ReqCPUFreqMin,ReqCPUFreqMax,ReqCPUFreqGov";

/// Returns the queried interval in Unix milliseconds. By default it starts at midnight, unless jobs or states are
/// given.
pub fn time_window(
    selection: &JobSelection,
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<(u64, u64), SlurmError> {
    let parse = |text: &str| {
        let text = if text.eq_ignore_ascii_case("today") {
            "00:00"
        } else {
            text
        };
        let is_epoch = text.starts_with("1970-01-01") || text == "0";
        let found = if is_epoch {
            Some(0)
        } else {
            values::timestamp(
                text,
                context.now_ms,
                &context.zone,
                TimeOccurrence::Previous,
            )
        };
        found.ok_or_else(|| SlurmError::bare(format!("Invalid time specification (pos=0): {text}")))
    };
    let from_ms = match options.get("starttime") {
        Some(text) => parse(text)?,
        None if !selection.ids.is_empty() => 0,
        None if !selection.states.is_empty() => context.now_ms,
        None => parse("00:00")?,
    };
    // The masters' clocks may be ahead.
    let until_ms = options
        .get("endtime")
        .filter(|text| !text.eq_ignore_ascii_case("now"))
        .map(parse)
        .transpose()?;
    if let Some(until_ms) = until_ms.filter(|ms| options.has("starttime") && ms + 999 < from_ms) {
        return Err(SlurmError::new(format!(
            "Start time ({}) requested is after end time ({}).",
            context.format_time(from_ms),
            context.format_time(until_ms)
        )));
    }
    Ok((
        from_ms / 1_000 * 1_000,
        until_ms.map_or(u64::MAX, |ms| ms + 999),
    ))
}

/// Returns the rows that `sacct` shows. Fails on an invalid option value.
pub fn select_rows<'a>(
    rows: Vec<SlurmRow<'a>>,
    selection: &JobSelection,
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<Vec<SlurmRow<'a>>, SlurmError> {
    let (from_ms, until_ms) = time_window(selection, options, context)?;
    let [cpus, nodes] = ["ncpus", "nnodes"].map(|name| options.parse_with(name, values::range));
    let cpus = cpus?;
    let nodes = nodes?;
    let min_ms = options.parse_with("timelimit-min", values::time_limit)?;
    let max_ms = options.parse_with("timelimit-max", values::time_limit)?;
    let is_within = |number: u32, range: Option<(u32, u32)>| {
        range.is_none_or(|(min, max)| (min..=max).contains(&number))
    };
    let is_match = |row: &SlurmRow<'_>| {
        row.job.submitted_ms <= until_ms
            && row.job.ended_ms.is_none_or(|ms| ms >= from_ms)
            && is_within(row.total_resources().cpus, cpus)
            && is_within(row.node_count(), nodes)
            && (min_ms.unwrap_or(0)..=max_ms.or(min_ms).unwrap_or(u64::MAX))
                .contains(&row.job.spec.time_limit_ms)
    };
    let attempts = |row: SlurmRow<'a>| {
        let past_count = row
            .job
            .past
            .len()
            .saturating_sub(usize::from(row.job.state.is_final()))
            * usize::from(options.has("duplicates"));
        (0..past_count)
            .map(Some)
            .chain([None])
            .map(|past_attempt| SlurmRow {
                past_attempt,
                ..row.clone()
            })
            .collect::<Vec<_>>()
    };
    let filter_row = |row: SlurmRow<'a>| {
        let state = match options
            .last_of(&["starttime", "endtime"])
            .filter(|_| !selection.states.is_empty())
        {
            Some(_) => selection
                .states
                .iter()
                .find(|state| was_in_state(&row, state, (from_ms, until_ms)))?,
            None => row.sacct_state(),
        };
        selection.apply(row, state, context)
    };
    Ok(rows
        .into_iter()
        .filter(is_match)
        .flat_map(attempts)
        .filter_map(filter_row)
        .collect())
}

/// True if a job was in `state` at some point of the interval, or ended in that state during it.
fn was_in_state(row: &SlurmRow<'_>, state: &str, (from_ms, until_ms): (u64, u64)) -> bool {
    let started_ms = row.attempt().map(|attempt| attempt.started_ms);
    let ended_ms = row
        .attempt()
        .and_then(|attempt| attempt.ended_ms)
        .or(row.job.ended_ms);
    match state {
        "PENDING" => started_ms.or(ended_ms).is_none_or(|ms| ms >= from_ms),
        "RUNNING" => {
            started_ms.is_some_and(|ms| ms <= until_ms) && ended_ms.is_none_or(|ms| ms >= from_ms)
        }
        _ => state == row.sacct_state() && ended_ms.is_none_or(|ms| ms <= until_ms),
    }
}

/// True if nothing but resources kept a job from starting at this time.
fn is_eligible_by(row: &SlurmRow<'_>, until_ms: u64) -> bool {
    let job = row.job;
    let has_started = row.unstarted.is_none() && job.started_ms.is_some_and(|ms| ms <= until_ms);
    // An open window ends now, by the masters' clock.
    let is_early = until_ms == u64::MAX && job.reason == "BeginTime";
    has_started || !is_early && row.eligible_ms().is_some_and(|ms| ms <= until_ms)
}

/// A warning where Slurm could select other rows than these. Scripts rely on Berth's choice, which the manual states.
pub fn window_warning(
    rows: &[SlurmRow<'_>],
    selection: &JobSelection,
    options: &SlurmOptions,
    until_ms: u64,
) -> Option<String> {
    let is_open = !selection.states.is_empty() && !options.has("endtime");
    let has = |state| selection.states.contains(&state);
    let text = if is_open && options.has("starttime") {
        "--endtime defaults to now; with --state, Slurm's defaults to --starttime"
    } else if is_open && !selection.ids.is_empty() && (has("PENDING") || has("RUNNING")) {
        "--state selects by the present state; with --jobs, Slurm's selects by any past state"
    } else if (selection.ids.is_empty() || has("PENDING"))
        && rows.iter().any(|row| !is_eligible_by(row, until_ms))
    {
        "jobs that are held or wait for a dependency or --begin are listed; Slurm's omits them"
    } else {
        return None;
    };
    Some(text.to_owned())
}

/// Renders the `sacct` table. Fails on an unknown field.
pub fn render(
    rows: &[SlurmRow<'_>],
    selection: &JobSelection,
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<String, SlurmError> {
    let mut list = match options.last_of(&["brief", "long"]) {
        Some(("brief", _)) => "JobID,State,ExitCode,".to_owned(),
        Some(_) => format!(
            "JobID,JobIDRaw,JobName,Partition,{USAGE_COLUMNS},AllocCPUS,Elapsed,State,ExitCode,{CPU_FREQ_COLUMNS},ReqMem,{DISK_COLUMNS},ReqTRES,AllocTRES,{TRES_IN_COLUMNS},\
             TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutAve,TRESUsageOutTot,"
        ),
        None => String::new(),
    };
    list += &options.list("format").join(",");
    let columns = format::accounting_columns(FIELDS, &non_empty_or(list, DEFAULT_COLUMNS))?;
    let mut lines = Vec::new();
    for row in rows {
        // If only steps were requested, the job's line is omitted.
        if selection.selects_whole_job(row) {
            lines.push((row, None));
        }
        let steps = row
            .steps()
            .filter(|step| !options.has("allocations") && selection.selects_step(row, step));
        lines.extend(steps.map(|step| (row, Some(step))));
    }
    Ok(format::render_accounting_table(
        &columns,
        &lines,
        options,
        |(row, step), name| {
            SacctEntry {
                row,
                step: *step,
                context,
                options,
            }
            .value(name)
        },
    ))
}

/// A warning if `sstat` is asked for usage.
pub fn usage_warning(options: &SlurmOptions) -> Option<String> {
    let fields = options.list("format");
    let is_usage = |field: &&str| {
        ["ave", "max", "min", "tresusage", "consumed"]
            .iter()
            .any(|prefix| field.to_lowercase().starts_with(prefix))
    };
    (fields.is_empty() || fields.iter().any(is_usage)).then(|| {
        "a running step's usage is not measured: see `berth job ID`, or `sacct` after its end"
            .to_owned()
    })
}

/// Renders the `sstat` table, which by default shows each job's lowest-numbered running step. Fails on an unknown
/// field.
pub fn render_sstat(
    rows: &[SlurmRow<'_>],
    selection: &JobSelection,
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<String, SlurmError> {
    let default = format!(
        "JobID,{USAGE_COLUMNS},{CPU_FREQ_COLUMNS},{DISK_COLUMNS},{TRES_IN_COLUMNS},TRESUsageOutAve,TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutMin,\
         TRESUsageOutMinNode,TRESUsageOutMinTask,TRESUsageOutTot"
    );
    let columns = format::accounting_columns(
        FIELDS,
        &non_empty_or(options.list("format").join(","), &default),
    )?;
    let mut steps = super::squeue::running_steps(rows, selection);
    if !options.has("allsteps") && selection.ids.iter().all(|id| id.step.is_none()) {
        steps.dedup_by_key(|(row, _)| row.job.id);
    }
    let value = |(row, step): &(&SlurmRow<'_>, &StepRecord), name: &str| {
        SacctEntry {
            row,
            step: Some(step),
            context,
            options,
        }
        .value(if name == "JobID" { "JobIDRaw" } else { name })
    };
    Ok(format::render_accounting_table(
        &columns, &steps, options, value,
    ))
}

/// A job or one of its steps.
pub(super) struct SacctEntry<'e> {
    pub(super) row: &'e SlurmRow<'e>,
    pub(super) step: Option<&'e StepRecord>,
    pub(super) context: &'e DisplayContext,
    pub(super) options: &'e SlurmOptions,
}

impl SacctEntry<'_> {
    pub(super) fn interval_ms(&self) -> (Option<u64>, Option<u64>) {
        let attempt = self.row.attempt();
        let (from_ms, until_ms) = match self.step {
            Some(step) => (Some(step.started_ms), step.ended_ms),
            None if self.row.state() == "COMPLETING" && self.row.sacct_state() != "RUNNING" => (
                attempt.map(|attempt| attempt.started_ms),
                Some(self.context.now_ms),
            ),
            None => (
                attempt.as_ref().map(|attempt| attempt.started_ms),
                attempt
                    .and_then(|attempt| attempt.ended_ms)
                    .or(self.row.job.ended_ms),
            ),
        };
        let window = self
            .options
            .has("truncate")
            .then(|| time_window(&JobSelection::default(), self.options, self.context).ok());
        let (min_ms, max_ms) = window.flatten().unwrap_or((0, u64::MAX));
        (
            from_ms.map(|ms| ms.max(min_ms)),
            until_ms
                .or(Some(max_ms).filter(|ms| *ms < self.context.now_ms))
                .map(|ms| ms.min(max_ms)),
        )
    }

    pub(super) fn elapsed_s(&self) -> u64 {
        let (from_ms, until_ms) = self.interval_ms();
        from_ms.map_or(0, |ms| {
            (until_ms.unwrap_or(self.context.now_ms) / 1_000).saturating_sub(ms / 1_000)
        })
    }

    pub(super) fn usage(&self) -> Option<HostUsage> {
        let Some(step) = self.step else {
            let steps_cpu_ms = self
                .row
                .steps()
                // The script's usage includes the steps on its node.
                .filter(|step| step.number != SCRIPT_STEP)
                .filter_map(|step| step.exit?.usage)
                .map(|usage| usage.cpu_ms)
                .sum();
            let cpu_ms = self
                .row
                .attempt()
                .and_then(|attempt| attempt.usage)
                .map_or(0, |usage| usage.cpu_ms)
                .max(steps_cpu_ms);
            return Some(HostUsage {
                cpu_ms,
                mem_peak_bytes: 0,
            });
        };
        step.exit?.usage
    }

    fn format_memory(&self, bytes: u64) -> String {
        self.options
            .get("units")
            .and_then(|unit| unit.chars().next())
            .map_or_else(
                || format_size(bytes, self.context.keeps_units),
                |unit| format_size_in(bytes, unit),
            )
    }

    pub(super) fn nodes(&self) -> Vec<&str> {
        self.step.map_or_else(
            || self.row.nodes(),
            |step| self.row.node_names_of(step.workers.iter().copied()),
        )
    }

    fn tres(&self) -> String {
        let total = self.row.total_resources();
        let nodes = self.row.node_count().max(1);
        let node_count = self.step.map_or(nodes as usize, |_| self.nodes().len());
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
                    self.format_memory(
                        requested.unwrap_or(total.mem_bytes / u64::from(nodes) * node_count as u64)
                    )
                )
            }),
            Some(format!("node={node_count}")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    pub(super) fn exit_status(&self) -> (u32, u32) {
        self.step.map_or_else(
            || self.row.exit_status(),
            |step| step.exit.map_or((0, 0), |exit| (exit.code, exit.signal)),
        )
    }

    pub(super) fn value(&self, name: &str) -> String {
        let row = self.row;
        let context = self.context;
        let has_run = self.row.attempt().is_some();
        let cpus = self
            .step
            .map_or(row.total_resources().cpus, |step| step.cpus);
        let with_step = |id: String| {
            self.step
                .map_or(id.clone(), |step| SlurmRow::step_id(&id, step))
        };
        let usage = self.usage();
        let (from_ms, until_ms) = self.interval_ms();
        let peak = usage
            .map(|usage| usage.mem_peak_bytes >> 10)
            .filter(|kib| *kib > 0);
        let peak = peak.map(|kib| {
            format_size_in(
                kib << 10,
                self.options
                    .get("units")
                    .and_then(|unit| unit.chars().next())
                    .unwrap_or('K'),
            )
        });
        match (name, self.step) {
            ("JobID", _) => with_step(row.id()),
            ("JobIDRaw", _) => with_step(row.raw_id().to_string()),
            ("JobName", Some(step)) => step.name.clone(),
            ("State", Some(step)) => step_state(step).to_owned(),
            ("NTasks", Some(step)) => step.tasks.to_string(),
            ("Submit" | "Eligible", Some(step)) => context.format_time(step.started_ms),
            ("MaxRSS", Some(_)) => peak.unwrap_or_default(),
            ("TRESUsageInMax", Some(_)) => {
                peak.map(|peak| format!("mem={peak}")).unwrap_or_default()
            }
            ("TRESUsageInTot", Some(_)) => usage
                .map(|usage| format!("cpu={}", long_duration(usage.cpu_ms / 1_000)))
                .unwrap_or_default(),
            ("AveCPU", Some(step)) => usage
                .map(|usage| long_duration(usage.cpu_ms / 1_000 / u64::from(step.tasks.max(1))))
                .unwrap_or_default(),
            ("Account" | "Cluster", _) => row.raw_field(context, name),
            ("AllocCPUS" | "NCPUS", _) => (cpus * u32::from(has_run)).to_string(),
            ("ReqCPUS", _) => cpus.to_string(),
            ("NNodes" | "ReqNodes", None) => row.node_count().to_string(),
            ("AllocNodes" | "NNodes" | "ReqNodes", _) => self.nodes().len().to_string(),
            ("NodeList", _) => {
                non_empty_or(hostlist::fold_in_order(&self.nodes()), "None assigned")
            }
            ("AllocTRES", _) if has_run => self.tres(),
            ("Start", _) => {
                context.time_or(from_ms, if row.has_ended() { "None" } else { "Unknown" })
            }
            ("End", _) => context.time_or(until_ms, "Unknown"),
            ("Elapsed", _) => long_duration(self.elapsed_s()),
            ("ElapsedRaw", _) => self.elapsed_s().to_string(),
            ("CPUTime", _) => long_duration(self.elapsed_s() * u64::from(cpus)),
            ("CPUTimeRAW", _) => (self.elapsed_s() * u64::from(cpus)).to_string(),
            ("TotalCPU", _) => cpu_time(usage.map_or(0, |usage| usage.cpu_ms)),
            ("ExitCode", _) => format!("{}:{}", self.exit_status().0, self.exit_status().1),
            ("SubmitLine", Some(step)) if step.number == SCRIPT_STEP => String::new(),
            (_, Some(_)) => String::new(),
            (_, None) => self.job_value(name),
        }
    }

    fn job_value(&self, name: &str) -> String {
        let row = self.row;
        let context = self.context;
        let job = self.row.job;
        let waited_s = row
            .attempt()
            .map_or(job.ended_ms.unwrap_or(context.now_ms), |attempt| {
                attempt.started_ms
            })
            .saturating_sub(row.eligible_ms().unwrap_or(u64::MAX))
            / 1_000;
        let joules = row
            .attempt()
            .and_then(|attempt| attempt.usage)
            .map_or(0, |usage| usage.energy_mj / 1_000);
        let file = |pattern: String| {
            if self.options.has("expand-patterns") {
                row.expand_pattern(&pattern)
            } else {
                pattern
            }
        };
        match name {
            "State" if row.sacct_state() == "CANCELLED" && !job.cancelled_by.is_empty() => {
                let uid = context
                    .accounts
                    .get(&job.cancelled_by)
                    .map(|ids| ids.uid.to_string());
                format!("CANCELLED by {}", uid.as_ref().unwrap_or(&job.cancelled_by))
            }
            "State" => row.sacct_state().to_owned(),
            "Submit" => context.format_time(job.submitted_ms),
            "Eligible" => context.time_or(row.eligible_ms(), "Unknown"),
            "Planned" => long_duration(waited_s),
            "PlannedCPU" => long_duration(waited_s * u64::from(row.total_resources().cpus)),
            "PlannedCPURAW" => (waited_s * u64::from(row.total_resources().cpus)).to_string(),
            "Timelimit" | "TimelimitRaw" if job.spec.time_limit_ms == 0 => "UNLIMITED".to_owned(),
            "Timelimit" => long_duration(job.spec.time_limit_ms / 1_000),
            "TimelimitRaw" => job.spec.time_limit_ms.div_ceil(60_000).to_string(),
            "ReqMem" => self.format_memory(row.total_resources().mem_bytes),
            "ReqTRES" => self.tres(),
            "Reason" if row.state() == "PENDING" => row.reason(),
            "Reason" => "None".to_owned(),
            "ConsumedEnergy" | "ConsumedEnergyRaw" => joules.to_string(),
            "FailedNode" => match row.attempt().and_then(|attempt| attempt.end) {
                Some(AttemptEnd::NodeLost { node } | AttemptEnd::GpuFault { node, .. }) => {
                    job.node_names.get(node).cloned().unwrap_or_default()
                }
                _ => String::new(),
            },
            "SubmitLine" => job
                .spec
                .batch
                .as_ref()
                .map(|batch| batch.submit_line.clone())
                .unwrap_or_default(),
            "QOSREQ" => job
                .spec
                .accounting_field(|accounting| &accounting.qos)
                .to_owned(),
            "StdIn" | "StdOut" | "StdErr" => file(row.raw_field(context, name)),
            "Extra" | "Partition" | "QOS" | "Comment" | "Reservation" | "WCKey" | "WorkDir" => {
                row.raw_field(context, name)
            }
            _ => SQUEUE_ALIASES
                .iter()
                .find(|(field, _)| *field == name)
                .map(|(_, alias)| row.raw_field(context, alias))
                .unwrap_or_default(),
        }
    }
}
