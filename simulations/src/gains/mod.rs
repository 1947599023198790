//! `berth-sim gains`: what Berth wins over plain first come, first served, held against the gains that are claimed for optimised
//! training pipelines.
//!
//! `trials` has the runs, `limit` searches among them, and `report` makes figures and pictures of them.

mod limit;
mod report;
mod search;
mod trials;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow, ensure};
use clap::Args;

use crate::experiment::WorkloadOptions;
use crate::output::{self, Bar, INTERRUPTED, Interrupt};
use crate::parallel::in_parallel;
use limit::{Pressure, TOLERANCE};
use trials::{Bench, Side, Trial};

/// What to measure on.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("changes", |arg| arg.default_value("standby")),
    mut_arg("growing", |arg| arg.default_value("30"))
)]
pub struct GainsOptions {
    /// What runs on what.
    #[command(flatten)]
    pub workload: WorkloadOptions,
    /// The policy to evaluate. Lending of idle GPUs is added to it.
    #[arg(long, default_value = "learned")]
    pub policy: String,
    /// Also run a service with this request trace (see `scale`). Jobs that arrive after the trace ends are skipped.
    #[arg(long, value_name = "FILE")]
    pub service: Vec<PathBuf>,
    /// Mean load of each service, in busy one-GPU replicas.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub service_replicas: u32,
    /// Random seed for the faults, which are the same for Berth and the baseline.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// The Markdown report to write. SVG plots go into the same directory.
    #[arg(long, value_name = "OUT.md")]
    pub report: PathBuf,
    /// Number of threads; 0 means one per core.
    #[arg(long, short = 'j', default_value_t = 0)]
    pub jobs: usize,
}

/// Runs all of it and writes the report.
///
/// # Errors
/// If an input is not sound, a run breaks off, or an output cannot be written.
pub fn run(options: &GainsOptions) -> anyhow::Result<ExitCode> {
    ensure!(
        options.report.as_os_str() != "-",
        "--report -: a report with plots cannot go to standard output; hint: name a file, such as report.md"
    );
    output::check_writable(&options.report)?;
    let bench = Bench::open(options)?;
    let interrupt = Interrupt::listen();
    let run = |trial| bench.run(trial, f64::INFINITY, &interrupt);
    let Some(runs) = each(&Trial::first(), options.jobs, &interrupt, run)? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let plain = runs[&Trial::Recorded(Side::Plain)].completion;
    let most = TOLERANCE
        * plain.context(
            "some jobs never end under fifo; hint: --skip-oversized, or another --cluster",
        )?;
    let searches =
        [Side::Berth, Side::Plain].map(|side| [(side, Pressure::Load), (side, Pressure::Nodes)]);
    let search = |(side, pressure): (Side, Pressure)| {
        pressure.limit(side, most, |trial| {
            Ok(bench.run(trial, most, &interrupt)?.completion)
        })
    };
    let Some(limits) = each(searches.as_flattened(), options.jobs, &interrupt, search)? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let table = report::write(&bench, &runs, &limits)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{table}\nreport: {}", options.report.display())?;
    Ok(ExitCode::SUCCESS)
}

/// What came of each; none after Ctrl-C.
fn each<K: Copy + Ord + Sync, T: Send>(
    keys: &[K],
    threads: usize,
    interrupt: &Interrupt,
    work: impl Fn(K) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Option<BTreeMap<K, T>>> {
    let mut bar = Bar::new(keys.len() as u64, "runs");
    let found = in_parallel(threads, keys.len(), interrupt, &mut bar, |turn, _| {
        work(keys[turn])
    });
    if interrupt.pressed() {
        return Ok(None);
    }
    let found = found
        .into_iter()
        .map(|(turn, one)| Ok((keys[turn], one.map_err(|why| anyhow!(why))??)));
    found.collect::<anyhow::Result<_>>().map(Some)
}
