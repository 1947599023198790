//! `berth-sim stragglers`: measures how well slow ranks and jobs are detected, diagnosed and mitigated.

use std::io::Write;
use std::ops::Range;
use std::process::ExitCode;

use berth_replica::stragglers::SlowdownThresholds;
use berth_world::training::{DetectionScore, MitigationGain, StragglerTrials, trial};
use clap::Args;

use crate::output;
use crate::output::table::{aligned_table, markdown_header};
use crate::runner::ExperimentRunner;

/// The seeds on which the thresholds were tuned.
const TUNING_SEEDS: Range<u64> = 0..200;
/// Reported results use separate seeds, starting here.
const FIRST_TEST_SEED: u64 = 1_000;
/// Gangs per work item when measuring detection.
const DETECTION_BATCH: u64 = 20;
/// Training steps per gang when measuring mitigation.
const MITIGATION_STEPS: u64 = 7_200;
/// Healthy training time is split over gangs that each run this long.
const HOURS_PER_GANG: u64 = 2;
/// Ten gangs make up the 20 healthy hours of a threshold sweep.
const HEALTHY_TUNING_SEEDS: Range<u64> = 0..10;

// The bounds that the results must meet.
const MIN_RECALL: f64 = 0.95;
const MIN_PRECISION: f64 = 0.95;
const MIN_DIAGNOSED: f64 = 0.9;
const MIN_RECOVERED: f64 = 0.6;

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct StragglerOptions {
    /// Number of gangs with an injected slowdown, for measuring detection.
    #[arg(long, default_value_t = 1000)]
    pub gangs: u64,
    /// Hours of healthy training, for measuring false alarms.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u64).range(1..))]
    pub hours: u64,
    /// Number of gangs for measuring mitigation.
    #[arg(long, visible_alias = "mitigated", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub cured: u64,
    /// Sweep the detection thresholds on the gangs used to tune them, and print each result.
    #[arg(long)]
    pub fit: bool,
    /// Number of threads; 0 means one per core.
    #[arg(long, short = 'j', default_value_t = 0)]
    pub jobs: usize,
}

/// Runs the trials and prints a table. The exit code is 1 if a metric misses its bound, and 130 after Ctrl-C.
pub fn run(options: &StragglerOptions) -> anyhow::Result<ExitCode> {
    if options.fit {
        return sweep_thresholds();
    }
    let kinds = [
        ("uneven ranks", StragglerTrials::ragged()),
        ("stages", StragglerTrials::pipeline()),
        ("experts", StragglerTrials::moe()),
    ];
    let measured = measure(&kinds.map(|(_, trials)| trials), options)?;

    let names = kinds.each_ref().map(|(name, _)| *name);
    let mut table = aligned_table(&[&["gangs of 64 ranks"], &names[..], &["bound"]].concat());
    // Each kind of gang is a column. All have the same metrics, so the first supplies the labels and bounds.
    for (index, first) in measured[0].iter().enumerate() {
        let values = measured.iter().map(|rows| rows[index].text.as_str());
        let cells = [first.label.as_str()].into_iter().chain(values);
        table.add_row(cells.chain([first.bound.as_str()]));
    }
    writeln!(std::io::stdout(), "{table}")?;
    let passed = measured.iter().flatten().all(|row| row.passed);
    Ok(output::exit_code(passed))
}

/// Accumulated results for one kind of gang.
#[derive(Clone, Copy, Default)]
struct TrialTotals {
    score: DetectionScore,
    healthy_alarms: u32,
    mitigation: MitigationGain,
}

#[derive(Clone, Copy)]
enum TrialKind {
    Detection,
    Healthy,
    Mitigation,
}

/// One work item. Items are small, so that the remaining time can be estimated.
#[derive(Clone)]
struct TrialBatch {
    /// Index of the kind of gang.
    kind: usize,
    trial: TrialKind,
    seeds: Range<u64>,
}

/// Returns the metrics for each kind of gang.
fn measure(
    kinds: &[StragglerTrials],
    options: &StragglerOptions,
) -> anyhow::Result<Vec<Vec<MetricRow>>> {
    let healthy_gangs = options.hours.div_ceil(HOURS_PER_GANG);
    let mut batches = Vec::new();
    for kind in 0..kinds.len() {
        for (trial, gangs, batch_size) in [
            (TrialKind::Detection, options.gangs, DETECTION_BATCH),
            (TrialKind::Healthy, healthy_gangs, 1),
            (TrialKind::Mitigation, options.cured, 1),
        ] {
            for start in (0..gangs).step_by(batch_size as usize) {
                let end = gangs.min(start + batch_size);
                let seeds = FIRST_TEST_SEED + start..FIRST_TEST_SEED + end;
                batches.push(TrialBatch { kind, trial, seeds });
            }
        }
    }

    let thresholds = SlowdownThresholds::default();
    let run_batch = |batch: &TrialBatch| {
        let TrialBatch { kind, trial, seeds } = batch.clone();
        let trials = &kinds[kind];
        let mut totals = TrialTotals::default();
        match trial {
            TrialKind::Detection => totals.score = trials.score_detection(seeds, thresholds),
            TrialKind::Healthy => {
                totals.healthy_alarms = trials.count_false_alarms(seeds, HOURS_PER_GANG, thresholds)
            }
            TrialKind::Mitigation => {
                totals.mitigation = trials.score_mitigation(seeds, MITIGATION_STEPS, thresholds)
            }
        }
        anyhow::Ok(totals)
    };
    let results = ExperimentRunner::install(options.jobs, "parts").run_all(&batches, run_batch)?;

    let mut sums = vec![TrialTotals::default(); kinds.len()];
    for (batch, totals) in batches.iter().zip(results) {
        let sum = &mut sums[batch.kind];
        sum.score += totals.score;
        sum.healthy_alarms += totals.healthy_alarms;
        sum.mitigation += totals.mitigation;
    }
    let hours = healthy_gangs * HOURS_PER_GANG;
    let rows = sums.iter().map(|sum| metric_rows(sum, hours));
    Ok(rows.collect())
}

struct MetricRow {
    label: String,
    text: String,
    bound: String,
    passed: bool,
}

fn mean_detection_steps(score: &DetectionScore) -> f64 {
    score.detection_steps as f64 / f64::from(score.detected.max(1))
}

fn metric_rows(totals: &TrialTotals, hours: u64) -> Vec<MetricRow> {
    let score = &totals.score;
    let ratio = |count: u32, total: u32| f64::from(count) / f64::from(total.max(1));
    let at_least = |label: &str, value: f64, bound: f64| MetricRow {
        label: label.to_owned(),
        text: format!("{value:.3}"),
        bound: format!("at least {bound}"),
        passed: value >= bound,
    };
    let max_steps = trial::DETECTION_DEADLINE_STEPS;
    let precision = 1.0 - ratio(score.false_alarms, score.alarms);
    let diagnosed = ratio(score.diagnosed, score.detected);
    let recovered = totals.mitigation.recovered_s / totals.mitigation.lost_s;
    let per_ten_hours = f64::from(totals.healthy_alarms) * 10.0 / hours as f64;
    vec![
        at_least(
            &format!("recall: found within {max_steps} steps"),
            ratio(score.detected, score.injected),
            MIN_RECALL,
        ),
        MetricRow {
            label: "steps until found, mean".into(),
            text: format!("{:.1}", mean_detection_steps(score)),
            bound: format!("at most {max_steps}"),
            // A later alarm counts as a miss, so the mean is always within the bound.
            passed: true,
        },
        at_least("precision: alarms that are right", precision, MIN_PRECISION),
        at_least("cause diagnosed correctly", diagnosed, MIN_DIAGNOSED),
        at_least("lost time recovered", recovered, MIN_RECOVERED),
        MetricRow {
            label: format!("false alarms per 10 healthy hours ({hours} simulated)"),
            text: format!("{per_ten_hours:.2}"),
            bound: "less than 1".into(),
            passed: per_ten_hours < 1.0,
        },
    ]
}

/// Prints detection results on the tuning seeds for a grid of thresholds.
fn sweep_thresholds() -> anyhow::Result<ExitCode> {
    let trials = StragglerTrials::tuning();
    let mut out = std::io::stdout();
    let header = markdown_header(&[
        "tolerated slowdown",
        "alarm log-odds",
        "min. samples",
        "found in time",
        "steps",
        "false alarms",
        "in 20 healthy hours",
    ]);
    write!(out, "{header}")?;
    for tolerated in [0.05, 0.1] {
        for log_odds in [15.0, 30.0] {
            for min_samples in [4.0, 5.0, 6.0] {
                let thresholds = SlowdownThresholds {
                    tolerance: tolerated,
                    alarm_odds: log_odds,
                    min_observations: min_samples,
                    ..SlowdownThresholds::default()
                };
                let score = trials.score_detection(TUNING_SEEDS, thresholds);
                let steps = mean_detection_steps(&score);
                let healthy_alarms =
                    trials.count_false_alarms(HEALTHY_TUNING_SEEDS, HOURS_PER_GANG, thresholds);
                writeln!(
                    out,
                    "| {tolerated} | {log_odds} | {min_samples} | {} of {} | {steps:.1} | {} | {healthy_alarms} |",
                    score.detected, score.injected, score.false_alarms
                )?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
