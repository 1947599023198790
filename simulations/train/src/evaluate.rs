//! `berth-train evaluate`: the learned policy beside every baseline, family by family, as a table in Markdown.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use berth_baselines::Sia;
use berth_planner::estimate::JobEstimate;
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::FamilyPriors;
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::learned::{LearnedPolicy, ModelArtifact, ScoringNetwork, shipped};
use berth_policy::packing::PackingWeights;
use berth_sim::load::sia::SiaOptions;
use berth_sim::runner::with_progress;
use berth_sim::statistics::{MeanEstimate, mean_or_zero};
use berth_state::health::GpuTelemetry;
use berth_world::workload_sim;
use berth_world::workload_sim::adaptive::SpeedKnowledge;
use clap::{Args, ValueEnum};
use rand_chacha::ChaCha8Rng;

use crate::rollout::{Times, rollout};
use crate::workloads::{Case, Library};
use crate::{packing, suites};

/// Seconds in an hour.
const HOUR_S: f64 = 3600.0;

/// How many times as fast jobs come where GPUs are hot: with one load, which GPU gets hot under whom decides too much.
const HOT_LOADS: [f64; 8] = [0.7, 0.8, 0.9, 1.0, 1.1, 1.2, 1.35, 1.5];

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct EvaluateOptions {
    /// The benchmark suite to run.
    #[arg(long, value_enum)]
    pub suite: Suite,
    /// Weight files to evaluate instead of the shipped weights: the same training with different seeds.
    #[arg(long, value_name = "FILE")]
    pub artifact: Vec<PathBuf>,
    /// How elastic jobs are resized under `flow` and `learned`. Under `sia` they restart cold, as published.
    #[arg(long, value_enum, default_value = "cold")]
    pub changes: berth_sim::experiment::lending::ResizeMethod,
    /// Number of threads; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
    #[command(flatten)]
    pub agent: suites::agent::AgentSuiteOptions,
}

/// Workloads by what they are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Suite {
    /// Validation set: philly-5 and 6 of Sia's artifact, also at higher loads and on larger clusters. Alias: validation.
    #[value(alias = "validation")]
    Choice,
    /// Test set: workloads, and a workload family, used for neither training nor validation. Alias: test.
    #[value(alias = "test")]
    Unseen,
    /// philly-5 and 6 with GPUs that get too hot, with and without their telemetry.
    Hot,
    /// `learned-packing` against `fgd` on openb's pod lists, with held-out arrival orders. --artifact takes packing weights.
    Packing,
    /// The main benchmark: continuous runs of KTH, Venus, Philly and PAI with many users, against EASY backfill. Alias: rigid.
    #[value(alias = "rigid")]
    Shared,
    /// What the scheduling guarantees cost on Venus and Philly.
    Guarantees,
    /// Checks every plan of every policy against the guarantees, on Venus and Philly at twenty loads.
    Violations,
    /// Elastic, fixed-size and fractional-GPU jobs on one cluster.
    Mix,
    /// GPU sharing with Gavel's interference measurements, starting without learned state.
    Sharing,
    /// Six sites that train on their own history.
    Sites,
    /// Accuracy of predicted start times.
    Starts,
    /// Ablation: what the heuristics, NVML's readings, the agent and a cluster's own history each add. Alias: ablation.
    #[value(alias = "ablation")]
    Layers,
    /// Placement on clusters with several GPU models, throttled GPUs and recorded faults.
    Placement,
    /// The placement agent against the rule, on the main benchmark's workloads.
    Agent,
    /// The placement agent against the rule, on generated workloads. Needs no BERTH_TRACES.
    BuiltIn,
    /// Accuracy and speed of the simulator's lean mode, in which the agent is trained. Needs no BERTH_TRACES.
    Lean,
    /// Service autoscalers on recorded request traces.
    Services,
}

/// Workloads that belong together.
struct Family {
    name: &'static str,
    cases: Vec<Case>,
}

impl Suite {
    fn families(self) -> Vec<Family> {
        const PHILLY: [&str; 2] = ["philly/workload-5", "philly/workload-6"];
        const SATURN: [&str; 4] = [
            "saturn/workload-1",
            "saturn/workload-2",
            "saturn/workload-3",
            "saturn/workload-4",
        ];
        const RATE: [&str; 2] = ["scale/rate_50/workload-1", "scale/rate_50/workload-2"];
        let family = |name: &'static str, workloads: &[&'static str], load, copies| {
            let case = |&workload: &&'static str| Case {
                workload,
                load,
                copies,
                hot: self == Self::Hot,
                on_event: false,
            };
            let cases = workloads.iter().map(case).collect();
            Family { name, cases }
        };
        let on_event = |mut family: Family| {
            family
                .cases
                .iter_mut()
                .for_each(|case| case.on_event = true);
            family
        };
        match self {
            Self::Choice => vec![
                family("philly-5,6", &PHILLY, 1.0, 1),
                on_event(family("philly-5,6, event-driven rounds", &PHILLY, 1.0, 1)),
                family("philly-5,6, 1.5 times as fast", &PHILLY, 1.5, 1),
                family("philly-5,6, twice as fast", &PHILLY, 2.0, 1),
                family("philly-5,6, twice, on 128 GPUs", &PHILLY, 1.0, 2),
                family("philly-5,6, four times, on 256 GPUs", &PHILLY, 1.0, 4),
            ],
            Self::Unseen => vec![
                family("saturn-1 to 4", &SATURN, 1.0, 1),
                family("rate_50-1,2", &RATE, 1.0, 1),
            ],
            Self::Hot => {
                let loads = HOT_LOADS.iter();
                let cases = loads.flat_map(|load| family("", &PHILLY, *load, 1).cases);
                vec![Family {
                    name: "philly-5,6 at 0.7 to 1.5 times the load, hot GPUs",
                    cases: cases.collect(),
                }]
            }
            _ => Vec::new(),
        }
    }

    fn rows(self) -> Vec<Row> {
        let blind = |row: &Row| match row.kind {
            Kind::Learned(memory) => Some(Row {
                is_blind: true,
                knows: match memory {
                    Memory::Nothing => "the same, but no telemetry",
                    Memory::Most => return None,
                    Memory::All => "philly-1 to 4, too, but no telemetry",
                },
                ..*row
            }),
            Kind::Sia(_) | Kind::Told | Kind::Alone | Kind::Flow(_) => None,
        };
        match self {
            Self::Hot => ROWS
                .iter()
                .flat_map(|row| [Some(*row), blind(row)])
                .flatten()
                .collect(),
            _ => ROWS.to_vec(),
        }
    }
}

/// A row of the table.
#[derive(Clone, Copy)]
struct Row {
    policy: &'static str,
    knows: &'static str,
    kind: Kind,
    /// It sees no telemetry.
    is_blind: bool,
}

/// A policy without telemetry.
pub(crate) struct Blind(pub(crate) Box<dyn Policy>);

impl Policy for Blind {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let view = ClusterSnapshot {
            telemetry: GpuTelemetry::default(),
            ..view.clone()
        };
        self.0.propose(&view, rng)
    }
}

/// A policy that is told how fast jobs of like kind were, in place of what each job has shown itself.
struct Told {
    policy: Box<dyn Policy>,
    priors: FamilyPriors,
}

impl Policy for Told {
    fn name(&self) -> &str {
        self.policy.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        self.priors.observe(view);
        let mut view = view.clone();
        for job in view.state.jobs.values() {
            let shown = view.estimates.get(&job.id);
            let outlook = self.priors.forecast(job, shown.map(|shown| &**shown));
            if let Some(speed) = outlook.speed {
                let told = JobEstimate {
                    speed: Some(speed),
                    // Whose speed is known needs no trying out.
                    max_workers: 0,
                    ..shown.map(|shown| (**shown).clone()).unwrap_or_default()
                };
                view.estimates.insert(job.id, Arc::new(told));
            }
        }
        self.policy.propose(&view, rng)
    }
}

/// What decides in a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Sia(SpeedKnowledge),
    /// Sia, with what `flow` remembers of the workloads that may be trained on.
    Told,
    /// Each job alone on the cluster.
    Alone,
    Flow(Memory),
    Learned(Memory),
}

/// What is remembered of the workloads that may be trained on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Memory {
    Nothing,
    /// All but [`LEFT_OUT`](crate::workloads::LEFT_OUT).
    Most,
    All,
}

const ROWS: [Row; 9] = [
    Row {
        policy: "sia",
        knows: "each job's measured throughput",
        kind: Kind::Sia(SpeedKnowledge::Learned),
        is_blind: false,
    },
    Row {
        policy: "sia-true",
        knows: "all true throughputs",
        kind: Kind::Sia(SpeedKnowledge::Oracle),
        is_blind: false,
    },
    Row {
        policy: "sia",
        knows: "philly-1 to 4, too",
        kind: Kind::Told,
        is_blind: false,
    },
    Row {
        policy: "flow",
        knows: "jobs since the start",
        kind: Kind::Flow(Memory::Nothing),
        is_blind: false,
    },
    Row {
        policy: "learned",
        knows: "jobs since the start",
        kind: Kind::Learned(Memory::Nothing),
        is_blind: false,
    },
    Row {
        policy: "learned",
        knows: "philly-1 to 4 but for deepspeech2, too",
        kind: Kind::Learned(Memory::Most),
        is_blind: false,
    },
    Row {
        policy: "flow",
        knows: "philly-1 to 4, too",
        kind: Kind::Flow(Memory::All),
        is_blind: false,
    },
    Row {
        policy: "learned",
        knows: "philly-1 to 4, too",
        kind: Kind::Learned(Memory::All),
        is_blind: false,
    },
    Row {
        policy: "each job alone",
        knows: "everything",
        kind: Kind::Alone,
        is_blind: false,
    },
];

/// Figures of a family under one policy.
#[derive(Clone, Debug)]
struct Figures {
    mean_h: f64,
    /// Mean time to completion of each run.
    runs_h: Vec<f64>,
    /// Over all jobs of the family together.
    p99_h: f64,
    makespan_h: f64,
    restarts: f64,
}

impl Figures {
    fn of(runs: &[Times]) -> Self {
        let mut jct_s: Vec<f64> = runs
            .iter()
            .flat_map(|run| run.jct_s.iter().copied())
            .collect();
        jct_s.sort_by(f64::total_cmp);
        let jobs = jct_s.len().max(1) as f64;
        let makespan_s: f64 = runs.iter().map(|run| run.makespan_s).sum();
        let restarts: u64 = runs.iter().map(|run| run.restarts).sum();
        let mean_h = |jct_s: &[f64]| mean_or_zero(jct_s) / HOUR_S;
        Self {
            mean_h: mean_h(&jct_s),
            runs_h: runs.iter().map(|run| mean_h(&run.jct_s)).collect(),
            p99_h: jct_s
                .get(jct_s.len() * 99 / 100)
                .map_or(0.0, |jct_s| jct_s / HOUR_S),
            makespan_h: makespan_s / runs.len().max(1) as f64 / HOUR_S,
            restarts: restarts as f64 / jobs,
        }
    }
}

/// Everything that a run needs.
struct Bench {
    library: Library,
    past: FamilyPriors,
    past_without: FamilyPriors,
    networks: Vec<ScoringNetwork>,
    mechanism: workload_sim::RestartMechanism,
}

impl Bench {
    fn run(&self, row: &Row, network: usize, case: &Case) -> anyhow::Result<Times> {
        let knowledge = match row.kind {
            Kind::Sia(knowledge) => knowledge,
            Kind::Told | Kind::Alone | Kind::Flow(_) | Kind::Learned(_) => SpeedKnowledge::Learned,
        };
        let reading = SiaOptions {
            knowledge,
            ..SiaOptions::default()
        };
        let mut setting = self.library.setting(case, &reading)?;
        if matches!(row.kind, Kind::Flow(_) | Kind::Learned(_)) {
            setting.mechanism = self.mechanism;
        }
        let priors = |memory: Memory| match memory {
            Memory::Nothing => FamilyPriors::default(),
            Memory::Most => self.past_without.clone(),
            Memory::All => self.past.clone(),
        };
        let config = FlowConfig::default();
        let mut policy: Box<dyn Policy> = match row.kind {
            Kind::Alone => return Times::of(&workload_sim::run_solo(&setting)),
            Kind::Sia(_) => Box::new(Sia::default()),
            Kind::Told => Box::new(Told {
                policy: Box::new(Sia::default()),
                priors: priors(Memory::All),
            }),
            Kind::Flow(memory) => Box::new(Flow::new(config, priors(memory))),
            Kind::Learned(memory) => {
                let network = self.networks[network].clone();
                Box::new(LearnedPolicy::new(config, network, priors(memory)))
            }
        };
        if row.is_blind {
            policy = Box::new(Blind(policy));
        }
        rollout(&setting, policy.as_mut())
    }

    /// Figures of each row with each network; rows without one have a single entry.
    fn family(
        &self,
        rows: &[Row],
        family: &Family,
        threads: usize,
    ) -> anyhow::Result<Vec<Vec<Figures>>> {
        let networks = |row: &Row| match row.kind {
            Kind::Learned(_) => self.networks.len(),
            Kind::Sia(_) | Kind::Told | Kind::Alone | Kind::Flow(_) => 1,
        };
        let cases = &family.cases;
        let turns = rows.iter().flat_map(|row| {
            let each = (0..networks(row)).map(move |network| (row, network));
            each.flat_map(move |turn| cases.iter().map(move |case| (turn, case)))
        });
        let turns: Vec<((&Row, usize), &Case)> = turns.collect();
        let runs = with_progress(threads, turns.len(), &|turn| {
            let ((row, network), case) = turns[turn];
            self.run(row, network, case)
        })?;
        let mut figures = runs.chunks(family.cases.len()).map(Figures::of);
        let rows = rows.iter();
        let rows = rows.map(|row| figures.by_ref().take(networks(row)).collect());
        Ok(rows.collect())
    }
}

/// Measures and prints.
///
/// # Errors
/// If a file is not sound, or a run breaks off.
pub fn run(options: &EvaluateOptions) -> anyhow::Result<()> {
    ensure!(
        options.suite == Suite::Agent
            || (options.agent.only.is_empty() && options.agent.ablation.is_none()),
        "--only and --ablation need --suite agent"
    );
    let threads = options.jobs;
    let out = &mut std::io::stdout();
    let models = || artifacts(options, ModelArtifact::from_bytes, shipped);
    let for_each = |evaluate: ArtifactSuite| -> anyhow::Result<()> {
        for artifact in models()? {
            evaluate(&artifact, threads, &mut std::io::stdout())?;
        }
        Ok(())
    };
    match options.suite {
        Suite::Shared => for_each(suites::shared::evaluate),
        Suite::Guarantees => for_each(suites::guarantees::cost),
        Suite::Violations => for_each(suites::guarantees::violations),
        Suite::Mix => for_each(suites::mix::evaluate),
        Suite::Sharing => for_each(suites::sharing::evaluate),
        Suite::Sites => for_each(suites::sites::evaluate),
        Suite::Starts => for_each(suites::starts::evaluate),
        Suite::Services => for_each(crate::services::evaluate),
        Suite::Lean => for_each(suites::generated::lean),
        Suite::Agent => suites::agent::evaluate(&models()?, &options.agent, threads, out),
        Suite::BuiltIn => suites::generated::built_in(&models()?, threads, out),
        Suite::Placement => suites::placement::evaluate(&models()?, threads, out),
        Suite::Layers => suites::layers::evaluate(&models()?, threads, out),
        Suite::Packing => {
            let weights = artifacts(options, PackingWeights::from_json, PackingWeights::shipped)?;
            packing::evaluate(&weights, threads, out)
        }
        Suite::Choice | Suite::Unseen | Suite::Hot => evaluate_sizing(options, models()?),
    }
}

/// A suite that prints a table for one artifact, on so many threads.
type ArtifactSuite = fn(&ModelArtifact, usize, &mut dyn Write) -> anyhow::Result<()>;

fn evaluate_sizing(options: &EvaluateOptions, models: Vec<ModelArtifact>) -> anyhow::Result<()> {
    let networks = models.into_iter().map(|artifact| artifact.sizing).collect();
    let library = Library::open()?;
    let bench = Bench {
        mechanism: options.changes.into(),
        past: library.past(true)?,
        past_without: library.past(false)?,
        library,
        networks,
    };
    let mut out = std::io::stdout().lock();
    let rows = options.suite.rows();
    for family in options.suite.families() {
        let figures = bench.family(&rows, &family, options.jobs)?;
        write(&mut out, family.name, &rows, &figures)?;
    }
    Ok(())
}

/// The artifacts asked for, or the one that comes with the program.
fn artifacts<T, E: std::error::Error + Send + Sync + 'static>(
    options: &EvaluateOptions,
    read: fn(&[u8]) -> Result<T, E>,
    shipped: fn() -> T,
) -> anyhow::Result<Vec<T>> {
    let named = options.artifact.iter().map(|path| read_file(path, read));
    let mut artifacts = named.collect::<anyhow::Result<Vec<T>>>()?;
    if artifacts.is_empty() {
        artifacts.push(shipped());
    }
    Ok(artifacts)
}

/// What is in this file. An error names it.
pub(crate) fn read_file<T, E: std::error::Error + Send + Sync + 'static>(
    path: &Path,
    read: fn(&[u8]) -> Result<T, E>,
) -> anyhow::Result<T> {
    let file = std::fs::read(path).with_context(|| format!("{} cannot be read", path.display()))?;
    read(&file).with_context(|| path.display().to_string())
}

fn write(
    out: &mut impl Write,
    family: &str,
    rows: &[Row],
    figures: &[Vec<Figures>],
) -> anyhow::Result<()> {
    writeln!(out, "{family}:\n")?;
    writeln!(
        out,
        "| policy | prior knowledge | avg JCT, h | vs sia | p99, h | vs sia | makespan, h | vs sia | restarts per job |"
    )?;
    writeln!(
        out,
        "| --- | --- | --- | --- | --- | --- | --- | --- | --- |"
    )?;
    let sia = &figures[0][0];
    for (row, figures) in rows.iter().zip(figures) {
        let mean = |value: &dyn Fn(&Figures) -> f64, decimals| {
            let values: Vec<f64> = figures.iter().map(value).collect();
            MeanEstimate::from_samples(&values)
                .map_or_else(String::new, |mean| mean.format(decimals))
        };
        writeln!(
            out,
            "| {} | {} | {} | {} | {} | {} | {} | {} | {} |",
            row.policy,
            row.knows,
            mean(&|f| f.mean_h, 3),
            mean(&|f| f.mean_h / sia.mean_h, 3),
            mean(&|f| f.p99_h, 2),
            mean(&|f| f.p99_h / sia.p99_h, 3),
            mean(&|f| f.makespan_h, 2),
            mean(&|f| f.makespan_h / sia.makespan_h, 3),
            mean(&|f| f.restarts, 2),
        )?;
    }
    for (at, row) in rows.iter().enumerate().filter(|(_, row)| row.is_blind) {
        // What sees stands right before what does not.
        let runs = |row: usize| figures[row].iter().flat_map(|figures| &figures.runs_h);
        let longer: Vec<f64> = runs(at)
            .zip(runs(at - 1))
            .map(|(blind, h)| blind / h)
            .collect();
        if let Some(longer) = MeanEstimate::from_samples(&longer) {
            writeln!(
                out,
                "\n{}, {}: {} times as long, run by run",
                row.policy,
                row.knows,
                longer.format(3)
            )?;
        }
    }
    writeln!(out)?;
    Ok(())
}
