//! Injects faults into real processes and prints the measurements: `cargo xtask nemesis --rounds 30`.
#![allow(clippy::print_stdout, clippy::print_stderr)] // command-line tool

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, UNIX_EPOCH};

use berth_tests::kill_rounds::{self, KillRound, KillRoundOptions, KillRoundsReport};
use berth_tests::power_cuts::{self, PowerCutOptions};
use berth_tests::process::run_until_signal;
use berth_tests::recovery;
use berth_tests::scenario::{self, FailureScenario, ScenarioOptions};
use berth_tests::stats::{LatencySummary, format_seconds, format_table};
use clap::Parser;
use serde_json::{Value, json};

/// Bound on the time to detect a lost node, with default settings.
const DETECTION_BOUND: Duration = Duration::from_secs(5);
/// Bound on the p99 time to restart a gang after one of its tasks dies.
const TASK_RESTART_BOUND: Duration = Duration::from_secs(1);
/// Bound on the p99 time from the leader's death to the next accepted write.
const NEXT_WRITE_BOUND: Duration = Duration::from_secs(1);
/// The default of `--node-kills` when `--leader-kills` is given.
const DEFAULT_NODE_KILLS: usize = 10;

/// Kills, freezes, cuts off and tears masters and agents on this machine, and says what held.
///
/// Without a flag it runs everything in a short version.
#[derive(Debug, Parser)]
#[command(name = "nemesis")]
struct Args {
    /// Rounds of kill -9 of a random master, agent or node under submission load
    #[arg(long, value_name = "N")]
    rounds: Option<usize>,
    /// Kills of the leader: how long until the next write is accepted
    #[arg(long, value_name = "N")]
    leader_kills: Option<usize>,
    /// Kills of a node under a gang: how long until it is lost, and until the gang runs elsewhere [default with
    /// --leader-kills: 10]
    #[arg(long, value_name = "N")]
    node_kills: Option<usize>,
    /// Kills of one task of a gang: how long until the whole gang runs again
    #[arg(long, value_name = "N")]
    task_kills: Option<usize>,
    /// Power cuts under submission load, shared out among both storage engines, with one master and with three
    #[arg(long, value_name = "N")]
    power_cuts: Option<usize>,
    /// Named scenarios; all of them without a name
    #[arg(long, value_name = "NAME", num_args = 0..)]
    scenarios: Option<Vec<String>>,
    /// List the scenarios and end
    #[arg(long)]
    list: bool,
    /// Chooses victims and moments; printed, so that a run can be repeated
    #[arg(long)]
    seed: Option<u64>,
    /// Where to make the clusters' directories [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// How to write the result: `table` or `json`; progress goes to standard error
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    output: String,
}

impl Args {
    fn is_json(&self) -> bool {
        self.output == "json"
    }

    fn seed_or_clock(&self) -> anyhow::Result<u64> {
        match self.seed {
            Some(seed) => Ok(seed),
            None => Ok(UNIX_EPOCH.elapsed()?.as_secs()),
        }
    }
}

/// The outcome of one kind of fault.
struct ReportSection {
    passed: bool,
    json: Value,
}

/// The faults to inject, with defaults applied.
struct FaultPlan {
    rounds: usize,
    leader_kills: usize,
    node_kills: usize,
    task_kills: usize,
    power_cuts: usize,
    scenarios: Vec<&'static FailureScenario>,
}

impl FaultPlan {
    fn from_args(args: &Args) -> anyhow::Result<Self> {
        let no_flags = args.rounds.is_none()
            && args.leader_kills.is_none()
            && args.node_kills.is_none()
            && args.task_kills.is_none()
            && args.power_cuts.is_none()
            && args.scenarios.is_none();
        if no_flags {
            // A short run of every kind of fault.
            return Ok(Self {
                rounds: 3,
                leader_kills: 5,
                node_kills: 2,
                task_kills: 5,
                power_cuts: 8,
                scenarios: scenario::ALL.iter().collect(),
            });
        }
        let default_node_kills = if args.leader_kills.is_some() {
            DEFAULT_NODE_KILLS
        } else {
            0
        };
        let scenarios = match &args.scenarios {
            None => Vec::new(),
            Some(names) if names.is_empty() => scenario::ALL.iter().collect(),
            Some(names) => names
                .iter()
                .map(|name| scenario::by_name(name))
                .collect::<anyhow::Result<_>>()?,
        };
        Ok(Self {
            rounds: args.rounds.unwrap_or(0),
            leader_kills: args.leader_kills.unwrap_or(0),
            node_kills: args.node_kills.unwrap_or(default_node_kills),
            task_kills: args.task_kills.unwrap_or(0),
            power_cuts: args.power_cuts.unwrap_or(0),
            scenarios,
        })
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether everything passed.
fn run(args: &Args) -> anyhow::Result<bool> {
    if args.list {
        for scenario in scenario::ALL {
            println!("{:<28} {}", scenario.name, scenario.about);
        }
        return Ok(true);
    }
    run_until_signal(run_all(args, &FaultPlan::from_args(args)?))
}

/// Injects the planned faults, prints the results, and returns whether every invariant and bound held.
async fn run_all(args: &Args, plan: &FaultPlan) -> anyhow::Result<bool> {
    let mut passed = true;
    let mut report = serde_json::Map::new();
    let mut add = |name: &str, section: ReportSection| {
        passed &= section.passed;
        report.insert(name.to_owned(), section.json);
    };
    if plan.rounds > 0 {
        add("rounds", run_kill_rounds(args, plan.rounds).await?);
    }
    if plan.leader_kills + plan.node_kills + plan.task_kills > 0 {
        add("kills", measure_recovery(args, plan).await?);
    }
    if plan.power_cuts > 0 {
        add("power_cuts", run_power_cuts(args, plan.power_cuts).await?);
    }
    if !plan.scenarios.is_empty() {
        add("scenarios", run_scenarios(args, &plan.scenarios).await);
    }

    report.insert("held".to_owned(), passed.into());
    if args.is_json() {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", if passed { "PASS" } else { "FAIL" });
    }
    Ok(passed)
}

/// Storage engine and master count of each cluster under test.
const POWER_CUT_CLUSTERS: [(&str, u64); 4] = [("redb", 1), ("redb", 3), ("sled", 1), ("sled", 3)];
/// The cluster is replaced after this many cuts, because simulated disks slow down as they fill.
const MAX_CUTS_PER_CLUSTER: usize = 15;

async fn run_power_cuts(args: &Args, count: usize) -> anyhow::Result<ReportSection> {
    let seed = args.seed_or_clock()?;
    eprintln!("{count} power cuts under submission load, seed {seed}");
    let mut done = 0;
    let mut passed = true;
    let started = Instant::now();
    let mut rows = Vec::new();
    let mut reports = Vec::new();
    let cuts_per_cluster = MAX_CUTS_PER_CLUSTER.min(count.div_ceil(POWER_CUT_CLUSTERS.len()));
    while done < count {
        let index = reports.len();
        let (storage, masters) = POWER_CUT_CLUSTERS[index % POWER_CUT_CLUSTERS.len()];
        let options = PowerCutOptions {
            cuts: cuts_per_cluster.min(count - done),
            storage,
            masters,
            seed: seed + index as u64,
            dir: args.dir.clone(),
        };
        let report = power_cuts::run(&options, &mut |_| {
            done += 1;
            let eta = format_eta(started, done, count);
            eprintln!("cut {done} of {count} ({storage}, masters: {masters}); about {eta} left");
        })
        .await?;
        rows.push(vec![
            storage.to_owned(),
            masters.to_string(),
            report.cuts.to_string(),
            report.changed.to_string(),
            report.acknowledged.to_string(),
            format_jobs(&report.lost),
        ]);
        reports.push(json!({"storage": storage, "masters": masters, "verdict": report}));
        passed &= report.lost.is_empty();
    }

    let heading = [
        "storage",
        "masters",
        "power cuts",
        "files that lost something",
        "acknowledged jobs",
        "lost jobs",
    ];
    if !args.is_json() {
        println!("{}", format_table(&heading, &rows));
    }
    let json = json!({"seed": seed, "clusters": reports});
    Ok(ReportSection { passed, json })
}

/// Formats the number of jobs and their ids.
fn format_jobs(jobs: &[u64]) -> String {
    match jobs {
        [] => "0".to_owned(),
        _ => format!("{}: jobs {jobs:?}", jobs.len()),
    }
}

async fn run_kill_rounds(args: &Args, count: usize) -> anyhow::Result<ReportSection> {
    let seed = args.seed_or_clock()?;
    let options = KillRoundOptions {
        rounds: count,
        seed,
        dir: args.dir.clone(),
    };
    eprintln!("{count} rounds of kill -9 under submission load, seed {seed}");
    let mut done: Vec<KillRound> = Vec::new();
    let started = Instant::now();
    let report = kill_rounds::run(&options, &mut |round| {
        done.push(round.clone());
        let eta = format_eta(started, done.len(), count);
        eprintln!(
            "round {} of {count}: killed {}; about {eta} left",
            round.number, round.killed
        );
    })
    .await?;
    if !args.is_json() {
        print_rounds(&done, &report);
    }
    Ok(ReportSection {
        passed: report.passed(),
        json: json!({"seed": seed, "rounds": done, "verdict": report}),
    })
}

fn print_rounds(done: &[KillRound], report: &KillRoundsReport) {
    let heading = [
        "round",
        "killed",
        "accepted",
        "longest gap ms",
        "healed after ms",
    ];
    let rows: Vec<Vec<String>> = done
        .iter()
        .map(|round| {
            vec![
                round.number.to_string(),
                round.killed.clone(),
                round.accepted.to_string(),
                round.longest_gap_ms.to_string(),
                round.healed_ms.to_string(),
            ]
        })
        .collect();
    println!("{}", format_table(&heading, &rows));

    let totals = [
        ("acknowledged submissions", report.acknowledged.to_string()),
        ("completed", report.completed.to_string()),
        ("lost", format_jobs(&report.lost)),
        ("failed", format_jobs(&report.failed)),
        ("counted twice", format_jobs(&report.twice)),
        (
            "counted without having reached the end",
            format_jobs(&report.unfounded),
        ),
        (
            "started before the job that they wait for",
            format_jobs(&report.early),
        ),
        ("job ids given out twice", report.repeated.to_string()),
        (
            "ran again because their end was lost with their node",
            report.ran_again.to_string(),
        ),
    ];
    let rows: Vec<Vec<String>> = totals.map(|(label, n)| vec![label.to_owned(), n]).into();
    println!("{}", format_table(&["after the last round", "jobs"], &rows));
}

struct LatencyRow {
    label: &'static str,
    summary: LatencySummary,
    p99_bound: Option<Duration>,
}

impl LatencyRow {
    fn meets_bound(&self) -> bool {
        self.p99_bound
            .is_none_or(|bound| self.summary.p99_ms < bound.as_secs_f64() * 1000.0)
    }
}

fn print_latencies(rows: &[LatencyRow]) {
    let heading = [
        "what",
        "times",
        "p50 ms",
        "p99 ms",
        "max ms",
        "p99 must be under",
    ];
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|row| {
            vec![
                row.label.to_owned(),
                row.summary.count.to_string(),
                row.summary.p50_ms.to_string(),
                row.summary.p99_ms.to_string(),
                row.summary.max_ms.to_string(),
                row.p99_bound.map_or_else(|| "-".to_owned(), format_seconds),
            ]
        })
        .collect();
    println!("{}", format_table(&heading, &cells));
}

async fn measure_recovery(args: &Args, plan: &FaultPlan) -> anyhow::Result<ReportSection> {
    let dir = || args.dir.clone();
    let mut rows = Vec::new();
    if plan.leader_kills > 0 {
        eprintln!("{} kills of the leader", plan.leader_kills);
        let mut progress = kill_printer();
        let times = recovery::measure_leader_kills(dir(), plan.leader_kills, &mut progress).await?;
        rows.push(LatencyRow {
            label: "leader killed: next accepted write",
            summary: times.next_write.summary(),
            p99_bound: Some(NEXT_WRITE_BOUND),
        });
        rows.push(LatencyRow {
            label: "leader killed: a waiting call is answered, at each other master",
            summary: times.in_flight.summary(),
            p99_bound: Some(NEXT_WRITE_BOUND),
        });
    }
    if plan.node_kills > 0 {
        eprintln!("{} kills of a node under a gang of 4", plan.node_kills);
        let mut progress = kill_printer();
        let times = recovery::measure_node_kills(dir(), plan.node_kills, &mut progress).await?;
        rows.push(LatencyRow {
            label: "node killed: known as lost",
            summary: times.detected.summary(),
            p99_bound: Some(DETECTION_BOUND),
        });
        rows.push(LatencyRow {
            label: "node killed: gang runs elsewhere",
            summary: times.restarted.summary(),
            p99_bound: None,
        });
    }
    if plan.task_kills > 0 {
        eprintln!("{} kills of a task of a gang of 4", plan.task_kills);
        let mut progress = kill_printer();
        let times = recovery::measure_task_kills(dir(), plan.task_kills, &mut progress).await?;
        rows.push(LatencyRow {
            label: "task killed: its gang runs again",
            summary: times.summary(),
            p99_bound: Some(TASK_RESTART_BOUND),
        });
    }

    if !args.is_json() {
        print_latencies(&rows);
    }
    let to_json = |row: &LatencyRow| json!({"what": row.label, "times": row.summary});
    Ok(ReportSection {
        passed: rows.iter().all(LatencyRow::meets_bound),
        json: rows.iter().map(to_json).collect(),
    })
}

async fn run_scenarios(args: &Args, chosen: &[&FailureScenario]) -> ReportSection {
    let options = ScenarioOptions {
        dir: args.dir.clone(),
        timed: true,
    };
    let mut passed = true;
    let mut values = Vec::new();
    for scenario in chosen {
        eprintln!("{}: {}", scenario.name, scenario.about);
        let started = Instant::now();
        let outcome = scenario.run(&options).await;
        let elapsed = format_seconds(started.elapsed());
        passed &= outcome.is_ok();
        let verdict = if outcome.is_ok() { "PASS" } else { "FAIL" };
        let (metrics, error) = match outcome {
            Ok(measured) => (measured.values, None),
            Err(error) => (Vec::new(), Some(format!("{error:#}"))),
        };
        if !args.is_json() {
            println!("{verdict} {} ({elapsed})", scenario.name);
            for (label, value) in &metrics {
                println!("     {label}: {value}");
            }
            if let Some(error) = &error {
                println!("     {error}");
            }
        }
        values.push(json!({
            "name": scenario.name, "held": error.is_none(), "took": elapsed, "figures": metrics, "error": error,
        }));
    }
    let json = Value::Array(values);
    ReportSection { passed, json }
}

/// Returns a callback that prints each kill's recovery time and the estimated time remaining.
fn kill_printer() -> impl FnMut(usize, usize, Duration) + Send {
    let started = Instant::now();
    move |done, total, time| {
        let eta = format_eta(started, done, total);
        let time_ms = time.as_secs_f64() * 1000.0;
        eprintln!("kill {done} of {total}: {time_ms:.0} ms; about {eta} left");
    }
}

fn format_eta(started: Instant, done: usize, total: usize) -> String {
    let mean_s = started.elapsed().as_secs_f64() / done.max(1) as f64;
    format!("{:.0} s", mean_s * total.saturating_sub(done) as f64)
}
