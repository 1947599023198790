//! `berth-sim forecast`: where the weights of forecasts come from, and how good they are on GPUs that fail in other ways.

use std::io::Write;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Arc;

use berth_policy::Fifo;
use berth_state::health::forecast::model::{CLUES, FITTED, Weights};
use berth_types::{GpuInfo, GroupSpec, JobSpec, MILLI, NodeSpec, Resources, TimeClass};
use berth_world::workload_sim::{
    self, Cluster, End, Faults, NodeFaults, Outcome, Overhead, Progress, Readings, Rigid, Score,
    Setting, Trace, TraceJob, Truth, readings,
};
use clap::{Args, Subcommand};
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::output::Bar;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const YEAR_MS: f64 = 365.25 * DAY_MS as f64;
/// GPUs of a node.
const GPUS: u64 = 8;
/// Failures of a GPU in a year, as in the training of Llama 3 (Meta, 2024, table 5).
const FAILURES: f64 = 0.106;
/// Times that a GPU gets slow in a year, how long that lasts, and what is left of its speed.
const SLOWED: f64 = 0.1;
const SLOW_MS: u64 = 3 * DAY_MS;
const SLOW_PER_MILLE: u32 = 700;
/// Sizes of jobs in nodes, and how long they run in the mean.
const JOB_NODES: [u32; 8] = [1, 1, 1, 2, 2, 4, 8, 16];
const JOB_MS: f64 = 2.0 * DAY_MS as f64;
/// Part of the cluster that the jobs ask for.
const LOAD: f64 = 0.85;

/// What to do.
#[derive(Clone, Debug, Args)]
pub struct ForecastOptions {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Refit the model with its original seed, and print the weights as Rust source.
    ///
    /// Exit codes: 0 if they match the weights that masters use, 1 otherwise.
    Fit,
    /// Evaluate the model on simulated GPUs whose failure modes differ from its training data.
    Score(ScoreOptions),
}

#[derive(Clone, Copy, Debug, Args)]
struct ScoreOptions {
    /// Number of nodes, with 8 GPUs each.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=4096))]
    nodes: u64,
    /// Days to simulate.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=3650))]
    days: u64,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Does it.
///
/// # Errors
/// If the run breaks off, or nothing can be written.
pub fn run(options: &ForecastOptions) -> anyhow::Result<ExitCode> {
    let mut out = std::io::stdout().lock();
    match &options.command {
        Command::Fit => {
            let mut bar = Bar::new(readings::fit::WATCHED, "nodes");
            let fitted = readings::fit::fit(&mut |nodes| bar.at(nodes));
            drop(bar);
            write!(out, "{}", source(&fitted))?;
            Ok(ExitCode::from(u8::from(fitted != FITTED)))
        }
        Command::Score(options) => {
            write!(out, "{}", score(*options)?)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Weights as they stand in the source.
fn source(weights: &Weights) -> String {
    let mut text = format!(
        "pub const FITTED: Weights = Weights {{\n    bias: {:?},\n",
        weights.bias
    );
    text += "    clues: [\n";
    for (weight, clue) in weights.clues.iter().zip(CLUES) {
        text += &format!("        {weight:?}, // {}\n", clue.what);
    }
    text + &format!("    ],\n    threshold: {:?},\n}};\n", weights.threshold)
}

fn score(options: ScoreOptions) -> anyhow::Result<String> {
    let mut bar = Bar::new(2 * options.days, "days");
    let heeded = play(options, Readings::Enforced, &mut |day| bar.at(day))?;
    let unheeded = play(options, Readings::Unheeded, &mut |day| {
        bar.at(options.days + day)
    })?;
    drop(bar);
    let gpus = usize::try_from(options.nodes * GPUS)?;
    let warnings = &heeded.warnings;
    let mut quality = Table::new();
    quality.load_style(ASCII_MARKDOWN).set_header([
        "",
        "actual",
        "predicted",
        "recall",
        "warnings",
        "correct",
        "precision",
        "median lead time",
        "false alarms per GPU-year",
    ]);
    let run_ms = heeded.end_ms;
    quality.add_row(row("failures", &warnings.of_failures(gpus, run_ms)));
    quality.add_row(row("slow GPUs", &warnings.of_slow(gpus, run_ms)));
    let mut saved = Table::new();
    saved.load_style(ASCII_MARKDOWN).set_header([
        "GPU hours",
        "without forecasts",
        "with forecasts",
    ]);
    let hours = |milligpu_ms: u64| {
        format!(
            "{:.0}",
            milligpu_ms as f64 / (MILLI as f64 * HOUR_MS as f64)
        )
    };
    let (without, with) = (unheeded.ledger(), heeded.ledger());
    for (what, without, with) in [
        (
            "useful",
            without[TimeClass::Productive],
            with[TimeClass::Productive],
        ),
        (
            "repeated work",
            without[TimeClass::Rework],
            with[TimeClass::Rework],
        ),
        (
            "restarts",
            without[TimeClass::Startup],
            with[TimeClass::Startup],
        ),
        ("total allocated", without.held(), with.held()),
    ] {
        saved.add_row([what.to_owned(), hours(without), hours(with)]);
    }
    let figures = [&unheeded, &heeded].map(|outcome| outcome.figures("fifo", "training"));
    let [without, with] = figures.map(|f| (f.completed.to_string(), f.avg_jct_s / 3_600.0));
    saved.add_row(["jobs done".to_owned(), without.0, with.0]);
    let jct = |hours: f64| format!("{hours:.2}");
    saved.add_row([
        "mean job completion time, h".to_owned(),
        jct(without.1),
        jct(with.1),
    ]);
    Ok(format!("{quality}\n\n{saved}\n"))
}

fn row(what: &str, score: &Score) -> [String; 9] {
    let share = |part: usize, whole: usize| match whole {
        0 => "-".to_owned(),
        _ => format!("{:.2}", part as f64 / whole as f64),
    };
    let median = score.lead_ms.get(score.lead_ms.len() / 2);
    [
        what.to_owned(),
        score.troubles.to_string(),
        score.foreseen.to_string(),
        share(score.foreseen, score.troubles),
        score.given.to_string(),
        score.right.to_string(),
        share(score.right, score.given),
        median.map_or("-".to_owned(), |ms| {
            format!("{:.1} h", *ms as f64 / HOUR_MS as f64)
        }),
        format!("{:.3}", score.false_per_gpu_year),
    ]
}

/// `tell` hears which day it is.
fn play(
    options: ScoreOptions,
    readings: Readings,
    tell: &mut dyn FnMut(u64),
) -> anyhow::Result<Outcome> {
    let every_ms = |rate: f64| (YEAR_MS / rate) as u64;
    let mut setting = Setting::new(Arc::new(cluster(options.nodes)), Arc::new(trace(options)));
    setting.seed = options.seed;
    setting.until_ms = Some(options.days * DAY_MS);
    setting.overheads.usual = Overhead {
        first_start_ms: HOUR_MS / 12,
        restart_ms: HOUR_MS / 6,
        checkpoint_every_ms: HOUR_MS,
        save_ms: HOUR_MS / 60,
        eviction_loses: false,
    };
    setting.faults = Faults {
        usual: NodeFaults {
            gpu_fails_every_ms: every_ms(FAILURES),
            gpu_repair_ms: DAY_MS,
            degrades_every_ms: every_ms(SLOWED),
            degraded_ms: SLOW_MS,
            degraded_per_mille: SLOW_PER_MILLE,
            ..NodeFaults::default()
        },
        readings,
        ..Faults::default()
    };
    let mut watch = |progress: Progress| {
        tell(progress.now_ms / DAY_MS);
        ControlFlow::Continue(())
    };
    Ok(workload_sim::run(
        &setting,
        &mut Fifo::default(),
        &mut watch,
    )?)
}

fn cluster(nodes: u64) -> Cluster {
    let gpu = |index: u64| GpuInfo {
        uuid: format!("GPU-{index}"),
        model: "h100".to_owned(),
        mem_bytes: 80 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    let node = |number: u64| NodeSpec {
        name: format!("n{number}"),
        millicpu: 128_000,
        mem_bytes: 1 << 40,
        gpus: (0..GPUS).map(gpu).collect(),
        ..NodeSpec::default()
    };
    Cluster {
        name: "training".to_owned(),
        nodes: (0..nodes).map(node).collect(),
        ..Cluster::default()
    }
}

/// Training jobs on whole nodes, one after the other, as many as the cluster can do.
fn trace(options: ScoreOptions) -> Trace {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let mut unit = || (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    let (mut jobs, mut at_ms) = (Vec::new(), 0.0);
    while at_ms < (options.days * DAY_MS) as f64 {
        let nodes = JOB_NODES[(unit() * JOB_NODES.len() as f64) as usize];
        let run_ms = 2.0 * JOB_MS * unit();
        let group = GroupSpec {
            name: "worker".to_owned(),
            command: vec!["train".to_owned()],
            min_workers: nodes,
            max_workers: nodes,
            gang: true,
            resources: Resources {
                milligpu: GPUS as u32 * MILLI,
                ..Resources::default()
            },
            node_labels: Default::default(),
            ..GroupSpec::default()
        };
        let key = format!("job-{}", jobs.len());
        let spec = JobSpec {
            name: key.clone(),
            user: "user".to_owned(),
            groups: vec![group],
            ..JobSpec::default()
        };
        jobs.push(TraceJob {
            key,
            submit_ms: at_ms as u64,
            spec: Arc::new(spec),
            truth: Truth::Rigid(Rigid {
                run_ms: run_ms as u64 + HOUR_MS,
                end: End::Completed,
            }),
        });
        at_ms += run_ms * f64::from(nodes) / (LOAD * options.nodes as f64);
    }
    Trace {
        name: "training".to_owned(),
        jobs,
    }
}
