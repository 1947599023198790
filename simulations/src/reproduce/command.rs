//! `berth-sim reproduce`: reruns published experiments and compares the results.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::bail;
use berth_baselines::registry;
use clap::{Args, ValueEnum};

use super::table::{self, ReportRow, RowVerdict, Tolerance};
use super::{conservation, datasets, openb, preemption, queues, sia, speed};
use crate::input::traces_dir;
use crate::output::{self, EXIT_INTERRUPTED, InterruptFlag, ProgressReporter};
use crate::parallel::{WorkProgress, in_parallel};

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
const SIA_SHORT: usize = 1;
/// Number of openb pod lists run with `--short`.
const OPENB_SHORT: usize = 1;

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
        !matches!(
            self,
            ExperimentKind::Preemption | ExperimentKind::Datasets | ExperimentKind::Conservation
        )
    }
}

/// A measurement's name, and the function that produces its rows.
type MeasurementTask<'t> = (
    String,
    Box<dyn Fn() -> anyhow::Result<Vec<ReportRow>> + Sync + 't>,
);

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
    let tasks = untimed_tasks(options, &traces)?;
    let timed = timed_tasks(options, &traces);
    let interrupt = InterruptFlag::install();
    let mut rows = Vec::new();
    for (threads, tasks) in [(options.jobs, tasks), (1, timed)] {
        let mut bar = ProgressReporter::new(tasks.len() as u64, "results");
        let work =
            |index: usize, _: &WorkProgress| tasks[index].1().map_err(|error| format!("{error:#}"));
        for (index, result) in in_parallel(threads, tasks.len(), &interrupt, &mut bar, work) {
            match result.flatten() {
                Ok(measured) => rows.extend(measured),
                Err(error) => rows.push(ReportRow::failed("-", tasks[index].0.clone(), error)),
            }
        }
    }
    table::write_markdown(&rows, &mut std::io::stdout().lock())?;
    if let Some(path) = &options.report {
        output::write(path, |out| match path.extension() {
            Some(json) if json == "json" => {
                serde_json::to_writer_pretty(&mut *out, &rows)?;
                writeln!(out)
            }
            _ => table::write_markdown(&rows, out),
        })?;
    }
    let failed = rows
        .iter()
        .filter(|row| row.verdict == RowVerdict::Fail)
        .count();
    let passed = rows
        .iter()
        .filter(|row| row.verdict == RowVerdict::Pass)
        .count();
    writeln!(
        std::io::stdout(),
        "\n{passed} within tolerance, {failed} not"
    )?;
    Ok(match (interrupt.is_set(), failed) {
        (true, _) => ExitCode::from(EXIT_INTERRUPTED),
        (false, 0) => ExitCode::SUCCESS,
        (false, _) => ExitCode::FAILURE,
    })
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
        tasks.push((
            "preemption".to_owned(),
            Box::new(|| preemption::rows(&preemption::SEEDS)),
        ));
    }
    if selected(ExperimentKind::Datasets) {
        tasks.push((
            "datasets".to_owned(),
            Box::new(|| datasets::rows(&preemption::SEEDS)),
        ));
    }
    if selected(ExperimentKind::Conservation) {
        tasks.extend(
            registry::NAMES
                .into_iter()
                .map(|policy| -> MeasurementTask<'_> {
                    let row = move || conservation::row(policy).map(|row| vec![row]);
                    (format!("conservation under {policy}"), Box::new(row))
                }),
        );
    }
    Ok(tasks)
}

/// Returns the CPU time measurements, which must run alone.
fn timed_tasks<'t>(options: &'t ReproduceOptions, traces: &'t Path) -> Vec<MeasurementTask<'t>> {
    if !is_selected(options, ExperimentKind::Speed) {
        return Vec::new();
    }
    vec![
        (
            "philly-1 under sia".to_owned(),
            Box::new(|| speed::sia(traces)),
        ),
        (
            "Venus under fifo".to_owned(),
            Box::new(|| speed::venus(traces)),
        ),
        (
            "planning rounds".to_owned(),
            Box::new(|| {
                let report = options.report.as_ref();
                let plot = report.map(|report| report.with_file_name(SCALING_PLOT));
                speed::rounds(plot.as_deref())
            }),
        ),
    ]
}

fn queue_tasks(traces: &Path, short: bool) -> Vec<MeasurementTask<'_>> {
    let philly = || {
        Ok(queues::to_report_rows(&queues::philly(
            traces,
            QUEUES_SEED,
        )?))
    };
    let venus = || {
        Ok(queues::to_report_rows(&queues::venus(
            traces,
            VENUS_LOAD,
            QUEUES_SEED,
        )?))
    };
    let mut tasks: Vec<MeasurementTask<'_>> =
        vec![("Philly's queues".to_owned(), Box::new(philly))];
    if !short {
        tasks.push(("Venus' queue".to_owned(), Box::new(venus)));
    }
    tasks
}

fn openb_tasks(traces: &Path, short: bool) -> anyhow::Result<Vec<MeasurementTask<'_>>> {
    let published = Arc::new(openb::PublishedAllocations::read(traces)?);
    let lists = if short {
        &openb::POD_LISTS[..OPENB_SHORT]
    } else {
        &openb::POD_LISTS[..]
    };
    let mut tasks: Vec<MeasurementTask<'_>> = Vec::new();
    for &list in lists {
        for (policy, ..) in openb::POLICIES {
            let published = Arc::clone(&published);
            let rows = move || {
                let cells = openb::measure(traces, &published, list, policy, &openb::SEEDS)?;
                Ok(cells.iter().map(openb_row).collect())
            };
            tasks.push((format!("openb {list} under {policy}"), Box::new(rows)));
        }
    }
    Ok(tasks)
}

fn openb_row(cell: &openb::AllocationComparison) -> ReportRow {
    let list = &cell.list;
    let policy = cell.policy;
    let load = cell.load;
    let label = format!("{list} under {policy}, allocated % at arrived {load} %");
    let tolerance = Tolerance::Absolute(cell.tolerance);
    ReportRow::new(
        "openb",
        label,
        cell.measured,
        Some(cell.published),
        tolerance,
    )
}

fn sia_tasks(traces: &Path, short: bool) -> anyhow::Result<Vec<MeasurementTask<'_>>> {
    let workloads = if short {
        &SIA_WORKLOADS[..SIA_SHORT]
    } else {
        &SIA_WORKLOADS[..]
    };
    let mut tasks: Vec<MeasurementTask<'_>> = Vec::new();
    for (case, reference) in sia::cases(traces)? {
        let published = ["sia", "sia-oracle", "gavel", "pollux"].contains(&case.policy.as_str());
        let in_scope = case.cluster == "het64" && workloads.contains(&case.workload.as_str());
        if !published || !in_scope || (short && case.policy == "pollux") {
            continue;
        }
        let name = format!("{} under {}", case.workload, case.policy);
        tasks.push((
            name,
            Box::new(move || {
                let comparison = sia::measure(&case, reference, traces)?;
                Ok(sia_rows(&comparison))
            }),
        ));
    }
    Ok(tasks)
}

fn sia_rows(comparison: &sia::SiaComparison) -> Vec<ReportRow> {
    let case = &comparison.case;
    let is_randomised = case.policy == "pollux";
    let label = |metric: &str| format!("{} under {}, {metric}", case.workload, case.policy);
    let metrics = comparison
        .measured
        .with_tolerances()
        .into_iter()
        .zip(comparison.reference.with_tolerances());
    let mut rows: Vec<ReportRow> = metrics
        .map(|((name, measured, tolerance), (_, reference, _))| {
            let tolerance = match (is_randomised, name) {
                (false, _) => Tolerance::Relative(tolerance),
                (true, "avg JCT h") => Tolerance::Relative(0.10),
                (true, _) => Tolerance::Unchecked,
            };
            ReportRow::new("sia", label(name), measured, Some(reference), tolerance)
        })
        .collect();
    if let Some(error) = comparison.job_error {
        let tolerance = if is_randomised {
            Tolerance::Unchecked
        } else {
            Tolerance::AtMost
        };
        rows.push(ReportRow::new(
            "sia",
            label("median error of a job's JCT"),
            error,
            Some(0.10),
            tolerance,
        ));
    }
    rows
}
