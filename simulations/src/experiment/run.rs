//! `berth-sim run`: one workload, one policy.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::{PreparedWorkload, RunReport, WorkloadOptions, bounds, measure, report};
use crate::load::TraceFormat;
use crate::load::berth::fidelity::RecordedCompletions;
use crate::output::{self, EXIT_INTERRUPTED, InterruptFlag, ProgressReporter};

/// One run.
#[derive(Clone, Debug, Args)]
pub struct RunOptions {
    /// What runs on what.
    #[command(flatten)]
    pub workload: WorkloadOptions,
    /// The policy, named as in the masters' configuration, or an idealised bound: `alone` (each job on an otherwise empty cluster),
    /// `sia-true` or `sia-oracle` (sia with throughputs known in advance).
    #[arg(long, value_name = "NAME")]
    pub policy: String,
    /// Random seed. The same seed gives the same run.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Write the metrics as JSON to this file (`-`: standard output) instead of printing a table.
    #[arg(long, value_name = "OUT")]
    pub json: Option<PathBuf>,
    /// Write one row per job to this CSV file, and the same rows into the JSON.
    #[arg(long, value_name = "OUT")]
    pub per_job: Option<PathBuf>,
    /// Check every invariant after every round. Slow.
    #[arg(long)]
    pub check: bool,
}

/// Runs the simulation and writes the requested outputs. After Ctrl-C, the results are marked as partial and the exit
/// code is 130.
pub fn run(options: &RunOptions) -> anyhow::Result<ExitCode> {
    // Catch mistakes in the arguments before a run that may take long.
    bounds::validate_name(&options.policy, options.workload.format()?)?;
    for path in [&options.json, &options.per_job].into_iter().flatten() {
        output::check_writable(path)?;
    }
    let mut workload = PreparedWorkload::open(&options.workload, &options.policy)?;
    workload.config.checks = options.check;
    let mut policy = workload.policy(&options.policy)?;
    print_notes(&workload.notes)?;

    let jobs = workload.config.trace.jobs.len() as u64;
    let mut bar = ProgressReporter::new(jobs, "jobs");
    let interrupt = InterruptFlag::install();
    let measured = measure(&workload, policy.as_mut(), options.seed, &mut |progress| {
        bar.set_done(progress.finished as u64);
        bar.set_message(format!("({} waiting)", progress.waiting));
        interrupt.control_flow()
    })?;
    drop(bar);

    // A backup replayed at its recorded load can be checked against what really happened.
    if options.workload.format()? == TraceFormat::Berth && options.workload.load == 1.0 {
        let recorded = RecordedCompletions::read(&options.workload.trace)?;
        let from_ms = 0;
        print_notes(&[recorded.compare(&measured.outcome, from_ms).to_string()])?;
    }
    let mut report = RunReport::new(&measured, &workload);
    if options.per_job.is_some() {
        report.per_job = Some(report::job_rows(&measured, &workload));
    }
    if let (Some(path), Some(rows)) = (&options.per_job, &report.per_job) {
        output::write(path, |out| report::write_csv(rows, out))?;
    }
    match &options.json {
        Some(path) => output::write_json(path, &report)?,
        None => writeln!(std::io::stdout(), "{}", report.table())?,
    }
    Ok(if report.interrupted {
        ExitCode::from(EXIT_INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    })
}

/// Prints notes, such as what a loader skipped, to standard error.
pub(crate) fn print_notes(notes: &[String]) -> std::io::Result<()> {
    let mut stderr = std::io::stderr().lock();
    for note in notes {
        writeln!(stderr, "note: {note}")?;
    }
    Ok(())
}
