//! `berth-sim reproduce`: reruns published experiments and compares the results.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::bail;
use berth_baselines::registry;
use clap::{Args, ValueEnum};

use super::table::{self, MetricTolerance, ReportRow, RowVerdict};
use super::{conservation, datasets, openb, preemption, queues, sia, speed};
use crate::input::traces_dir;
use crate::output;
use crate::runner::{ExperimentRunner, FinishedCase};

/// The Sia workloads that are compared with the reference results.
const SIA_WORKLOADS: [&str; 6] = [
    "philly/workload-1",
    "philly/workload-2",
    "philly/workload-3",
    "saturn/workload-1",
    "saturn/workload-2",
    "saturn/workload-3",
];
/// Number of Sia workloads run with `--short`.
const SHORT_SIA_WORKLOADS: usize = 1;
/// Number of openb pod lists run with `--short`.
const SHORT_POD_LISTS: usize = 1;

/// Seed for the errors in QSSF's estimates.
const QUEUES_SEED: u64 = 1;
/// Multiplier for the arrival rate on Venus, where no job waits at the recorded rate.
const VENUS_LOAD: f64 = 1.6;

/// Plot of planning round times, written next to the report.
const SCALING_PLOT: &str = "round-scaling.svg";

/// What to measure again.
#[derive(Clone, Debug, Args)]
pub struct ReproduceOptions {
    /// The experiments to run; all by default.
    #[arg(value_enum)]
    pub what: Vec<ExperimentKind>,
    /// Use fewer workloads and seeds.
    #[arg(long)]
    pub short: bool,
    /// Number of threads; 0 means one per core. Timed experiments run alone, after the others.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub jobs: usize,
    /// Also write the table to this file: JSON if its name ends in .json, otherwise Markdown. Plots go into the same directory.
    #[arg(long, value_name = "OUT")]
    pub report: Option<PathBuf>,
}

/// Published results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExperimentKind {
    /// FGD's packing experiments: openb's pod lists under six policies.
    Openb,
    /// Sia's setting: 64 GPUs of three kinds, jobs that adapt their batch.
    Sia,
    /// Helios' comparison of FIFO, SJF, SRTF and QSSF, on Philly and Venus.
    Queues,
    /// CPU time of simulations and planning rounds.
    Speed,
    /// Work lost to preemption, by how victims are chosen. Needs no traces.
    Preemption,
    /// Time saved by caching datasets on nodes. Needs no traces.
    Datasets,
    /// Check that accounting matches the allocated GPU time, and that all invariants hold in every round. Needs no traces.
    Conservation,
}

impl ExperimentKind {
    /// False for synthetic workloads.
    fn needs_traces(&self) -> bool {
        !matches!(self, Self::Preemption | Self::Datasets | Self::Conservation)
    }
}

struct MeasurementTask<'t> {
    /// Labels the report's row if the measurement fails.
    name: String,
    measure: Box<dyn Fn() -> anyhow::Result<Vec<ReportRow>> + Sync + 't>,
}

fn task<'t>(
    name: &str,
    measure: impl Fn() -> anyhow::Result<Vec<ReportRow>> + Sync + 't,
) -> MeasurementTask<'t> {
    MeasurementTask {
        name: name.to_owned(),
        measure: Box::new(measure),
    }
}

/// Runs the experiments and prints the table. The exit code is 1 if a result is out of tolerance, and 130 after Ctrl-C.
///
/// # Errors
/// Fails if traces are missing or an output cannot be written. A failed measurement only fails its row.
pub fn run(options: &ReproduceOptions) -> anyhow::Result<ExitCode> {
    let needs_traces =
        options.what.is_empty() || options.what.iter().any(ExperimentKind::needs_traces);
    let traces = match traces_dir() {
        Some(traces) => traces,
        None if !needs_traces => PathBuf::new(),
        None => bail!(
            "BERTH_TRACES is not set; hint: it names the folder of recorded traces (docs/reference/workloads.md)"
        ),
    };
    if let Some(path) = &options.report {
        output::check_writable(path)?;
    }

    let untimed = untimed_tasks(options, &traces)?;
    let mut runner = ExperimentRunner::install(options.jobs, "results");
    let mut rows = run_tasks(&runner, &untimed);
    // Timed tasks read the CPU clock of the whole process, so nothing may run beside them.
    runner.threads = 1;
    rows.extend(run_tasks(&runner, &timed_tasks(options, &traces)));

    table::write_markdown(&rows, &mut std::io::stdout().lock())?;
    if let Some(path) = &options.report {
        match path.extension() {
            Some(json) if json == "json" => output::write_json(path, &rows)?,
            _ => output::write(path, |out| table::write_markdown(&rows, out))?,
        }
    }
    let count = |verdict: RowVerdict| rows.iter().filter(|row| row.verdict == verdict).count();
    let failed = count(RowVerdict::Fail);
    let passed = count(RowVerdict::Pass);
    writeln!(
        std::io::stdout(),
        "\n{passed} within tolerance, {failed} not"
    )?;
    Ok(runner.exit_code(failed == 0))
}

fn run_tasks(runner: &ExperimentRunner, tasks: &[MeasurementTask<'_>]) -> Vec<ReportRow> {
    let mut rows = Vec::new();
    for FinishedCase { case, result } in runner.run_each(tasks, |task, _| (task.measure)()) {
        match result {
            Ok(measured) => rows.extend(measured),
            Err(error) => {
                let reason = format!("{error:#}");
                rows.push(ReportRow::failed("-", case.name.clone(), reason));
            }
        }
    }
    rows
}

fn is_selected(options: &ReproduceOptions, kind: ExperimentKind) -> bool {
    options.what.is_empty() || options.what.contains(&kind)
}

/// Returns the measurements that may run in parallel, in report order.
fn untimed_tasks<'t>(
    options: &ReproduceOptions,
    traces: &'t Path,
) -> anyhow::Result<Vec<MeasurementTask<'t>>> {
    let selected = |kind| is_selected(options, kind);
    let mut tasks: Vec<MeasurementTask<'_>> = Vec::new();
    if selected(ExperimentKind::Openb) {
        tasks.extend(openb_tasks(traces, options.short)?);
    }
    if selected(ExperimentKind::Sia) {
        tasks.extend(sia_tasks(traces, options.short)?);
    }
    if selected(ExperimentKind::Queues) {
        tasks.extend(queue_tasks(traces, options.short));
    }
    if selected(ExperimentKind::Preemption) {
        tasks.push(task("preemption", || preemption::rows(&preemption::SEEDS)));
    }
    if selected(ExperimentKind::Datasets) {
        tasks.push(task("datasets", || datasets::rows(&preemption::SEEDS)));
    }
    if selected(ExperimentKind::Conservation) {
        for policy in registry::NAMES {
            let rows = move || conservation::row(policy).map(|row| vec![row]);
            tasks.push(task(&format!("conservation under {policy}"), rows));
        }
    }
    Ok(tasks)
}

/// Returns the CPU time measurements, which must run alone.
fn timed_tasks<'t>(options: &'t ReproduceOptions, traces: &'t Path) -> Vec<MeasurementTask<'t>> {
    if !is_selected(options, ExperimentKind::Speed) {
        return Vec::new();
    }
    let report = options.report.as_ref();
    let plot = report.map(|report| report.with_file_name(SCALING_PLOT));
    vec![
        task("philly-1 under sia", move || speed::sia(traces)),
        task("Venus under fifo", move || speed::venus(traces)),
        task("planning rounds", move || speed::rounds(plot.as_deref())),
    ]
}

fn queue_tasks(traces: &Path, short: bool) -> Vec<MeasurementTask<'_>> {
    let philly = task("Philly's queues", move || {
        let results = queues::philly(traces, QUEUES_SEED)?;
        Ok(queues::to_report_rows(&results))
    });
    if short {
        return vec![philly];
    }
    let venus = task("Venus' queue", move || {
        let results = queues::venus(traces, VENUS_LOAD, QUEUES_SEED)?;
        Ok(queues::to_report_rows(&results))
    });
    vec![philly, venus]
}

fn openb_tasks(traces: &Path, short: bool) -> anyhow::Result<Vec<MeasurementTask<'_>>> {
    let published = Arc::new(openb::PublishedAllocations::read(traces)?);
    let lists = if short {
        &openb::POD_LISTS[..SHORT_POD_LISTS]
    } else {
        &openb::POD_LISTS[..]
    };
    let mut tasks = Vec::new();
    for &list in lists {
        for policy in openb::POLICIES.map(|policy| policy.name) {
            let published = Arc::clone(&published);
            let rows = move || {
                let cells = openb::measure(traces, &published, list, policy, &openb::SEEDS)?;
                Ok(cells.iter().map(openb_row).collect())
            };
            tasks.push(task(&format!("openb {list} under {policy}"), rows));
        }
    }
    Ok(tasks)
}

fn openb_row(cell: &openb::AllocationComparison) -> ReportRow {
    let list = &cell.list;
    let policy = cell.policy;
    let load = cell.load;
    let label = format!("{list} under {policy}, allocated % at arrived {load} %");
    let tolerance = MetricTolerance::Absolute(cell.tolerance);
    let published = Some(cell.published);
    ReportRow::new("openb", label, cell.measured, published, tolerance)
}

fn sia_tasks(traces: &Path, short: bool) -> anyhow::Result<Vec<MeasurementTask<'_>>> {
    let workloads = if short {
        &SIA_WORKLOADS[..SHORT_SIA_WORKLOADS]
    } else {
        &SIA_WORKLOADS[..]
    };
    let mut tasks = Vec::new();
    for (case, reference) in sia::cases(traces)? {
        let published = ["sia", "sia-oracle", "gavel", "pollux"].contains(&case.policy.as_str());
        let in_scope = case.cluster == "het64" && workloads.contains(&case.workload.as_str());
        // A short run omits `pollux`, which is averaged over several runs.
        if !published || !in_scope || (short && case.policy == "pollux") {
            continue;
        }
        let name = format!("{} under {}", case.workload, case.policy);
        tasks.push(task(&name, move || {
            Ok(sia::measure(&case, reference, traces)?.rows())
        }));
    }
    Ok(tasks)
}
