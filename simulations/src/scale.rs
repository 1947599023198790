//! `berth-sim scale`: compares autoscalers on a service's request trace.
//!
//! By default, a fluid model treats requests as a continuous flow. With `--lengths`, each request is simulated.
//! The first half of the trace serves as history, and the second half is measured.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use berth_scaling::fluid_model::ScalingOutcome;
use berth_scaling::fluid_model::compare::{SCALERS, evaluate_scaler};
use berth_scaling::fluid_model::load::{LoadTrace, spread_over_ticks};
use berth_scaling::network::ScalerNetwork;
use berth_scaling::{MINUTES_PER_DAY, TICKS_PER_MINUTE};
use berth_serving::scalers::{self, ServiceDemand, ServingWorkload};
use clap::Args;
use serde_json::{Map, json};

use crate::experiment::run::print_notes;
use crate::load::prompts;
use crate::load::requests::{self, RequestSeries};
use crate::output;
use crate::runner::ExperimentRunner;
use crate::serve::{ScalingOptions, ServerOptions};

/// Training needs two days in the first half of the trace.
const MIN_TRACE_DAYS: u32 = 4;

/// Whose requests, and what a replica is like.
#[derive(Clone, Debug, Args)]
pub struct ScaleOptions {
    /// The request trace: a table with a time and a request count in each row, or one row per request. May be compressed.
    pub file: PathBuf,
    /// Also write the metrics as JSON to this file.
    #[arg(long, value_name = "OUT")]
    pub json: Option<PathBuf>,
    /// Mean load, in busy replicas.
    #[arg(long, default_value_t = 8.0)]
    pub replicas: f64,
    #[command(flatten)]
    pub scaling: ScalingOptions,
    /// The column with the request counts, if it cannot be detected.
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    /// The interval that each row covers, in a file without timestamps.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = humantime::parse_duration)]
    pub step: std::time::Duration,
    /// Random seed for arrival times within a row, and for training.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Number of threads; 0 means one per core.
    #[arg(long, short = 'j', default_value_t = 0)]
    pub jobs: usize,
    /// Use only the first so many days of the trace.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub days: Option<u32>,
    /// Run only these scalers [default: all].
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = SCALERS.map(|(name, _)| name))]
    pub scalers: Vec<String>,
    /// Play single requests, with lengths drawn from this trace (as for `serve`), instead of the fluid model. Takes minutes.
    #[arg(long, value_name = "FILE")]
    pub lengths: Option<PathBuf>,
    /// What a replica is like.
    #[command(flatten, next_help_heading = "With --lengths")]
    pub server: ServerOptions,
}

/// Validates the options, reads the request counts, and prints notes about them.
fn load_series(options: &ScaleOptions) -> anyhow::Result<RequestSeries> {
    ensure!(
        (0.01..=1_000.0).contains(&options.replicas),
        "--replicas must be from 0.01 to 1000"
    );
    options.scaling.validate()?;
    ensure!(
        (1..=86_400).contains(&options.step.as_secs()),
        "--step must be from 1s to 1d"
    );

    let mut series = requests::load(
        &options.file,
        options.column.as_deref(),
        options.step.as_secs_f64(),
    )?;
    let rows = |days: u32| (f64::from(days) * 86_400.0 / series.step_s).ceil() as usize;
    if let Some(days) = options.days {
        series.counts.truncate(rows(days));
    }
    if series.counts.len() < rows(MIN_TRACE_DAYS) {
        series
            .notes
            .push("the trace is short: its first half must cover six hours for a forecast, and two days for training".to_owned());
    }
    print_notes(&series.notes)?;
    Ok(series)
}

/// Returns the name and description of each scaler to run.
fn selected_scalers(options: &ScaleOptions) -> anyhow::Result<Vec<(&'static str, &'static str)>> {
    let is_supported = |name: &str| options.lengths.is_none() || scalers::SCALERS.contains(&name);
    if let Some(name) = options.scalers.iter().find(|name| !is_supported(name)) {
        let supported = scalers::SCALERS.join(", ");
        anyhow::bail!(
            "--scalers: {name} runs only in the fluid model; hint: with --lengths there are {supported}"
        );
    }
    let is_requested = |name: &str| {
        options.scalers.is_empty() || options.scalers.iter().any(|scaler| scaler == name)
    };
    Ok(SCALERS
        .into_iter()
        .filter(|(name, _)| is_supported(name) && is_requested(name))
        .collect())
}

/// Runs the scalers and prints a row for each.
pub fn run(options: &ScaleOptions) -> anyhow::Result<()> {
    if let Some(path) = &options.json {
        output::check_writable(path)?;
    }
    let selected = selected_scalers(options)?;
    let series = load_series(options)?;
    let network = ScalerNetwork::shipped();
    let lengths = options.lengths.as_deref().map(prompts::load).transpose()?;
    let server = options.server.to_model()?;

    let miss_budget = options.scaling.missed / 100.0;
    let request_workload = lengths.as_deref().map(|lengths| {
        let demand = ServiceDemand {
            replicas: options.replicas,
            startup: options.scaling.start.as_micros() as u64,
            ttft_target: options.server.within.as_micros() as u64,
            miss_budget,
        };
        ServingWorkload::new(
            (&series.counts, series.step_s),
            lengths,
            server,
            demand,
            options.seed,
        )
    });
    let load = if let Some(workload) = &request_workload {
        workload.load().clone()
    } else {
        let ticks = spread_over_ticks(&series.counts, series.step_s, options.seed);
        LoadTrace::for_replicas(
            ticks,
            options.replicas,
            options.scaling.start.as_secs_f64(),
            miss_budget,
        )
    };

    let runner = ExperimentRunner::install(options.jobs, "scalers");
    let outcomes = runner.run_all(&selected, |&(scaler, _)| {
        let outcome = match &request_workload {
            Some(workload) => workload.outcome(scaler, &network),
            None => evaluate_scaler(scaler, &load, &network, options.seed),
        };
        outcome.with_context(|| format!("{scaler} has no result"))
    })?;

    let [_, measured_ticks] = load.halves();
    let days = measured_ticks.len() as f64 / (MINUTES_PER_DAY * TICKS_PER_MINUTE) as f64;
    print_results(options, &selected, &outcomes, days)
}

fn print_results(
    options: &ScaleOptions,
    scalers: &[(&str, &str)],
    outcomes: &[ScalingOutcome],
    days: f64,
) -> anyhow::Result<()> {
    let mut metrics = Map::new();
    let mut text = format!("{:<16}  replica-hours  missed %   starts\n", "scaler");
    for (&(name, description), outcome) in scalers.iter().zip(outcomes) {
        text += &format!(
            "{name:<16}  {:>13.1}  {:>8.2}  {:>7}  {description}\n",
            outcome.replica_hours,
            100.0 * outcome.miss_rate,
            outcome.starts
        );
        let value = json!({
            "replica_hours": outcome.replica_hours,
            "missed": outcome.miss_rate,
            "starts": outcome.starts,
        });
        metrics.insert(name.to_owned(), value);
    }
    if let Some(path) = &options.json {
        output::write_json(path, &metrics)?;
    }
    let missed = options.scaling.missed;
    writeln!(
        std::io::stdout(),
        "{text}\nMeasured on the last {days:.1} days. All scalers but learned-untuned and reactive are tuned in \
         hindsight to miss at most {missed} % of requests."
    )?;
    Ok(())
}
