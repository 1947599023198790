//! `berth-train site`: weights for one cluster, from its own history. Needs no libtorch.
//!
//! Training begins at the present weights and sees the older three quarters of the jobs. The newest quarter is for the test alone.

mod sizing;
mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use berth_planner::policy::Policy;
use berth_policy::learned::{LearnedPolicy, ModelArtifact, shipped};
use berth_policy::{FamilyPriors, guard};
use berth_rl::gradient::NativeBackend;
use berth_rl::{Episode, LeanCluster};
use berth_scaling::fluid_model::training::FineTunedNetwork;
use berth_sim::experiment::workload::{PreparedWorkload, WorkloadOptions, policy_by_name};
use berth_sim::load::berth::fidelity::{RecordedCompletions, ReplayFidelity};
use berth_sim::load::{self, TraceFormat};
use berth_sim::output;
use berth_sim::runner::{RunInterrupted, in_parallel};
use berth_sim::statistics::mean_or_zero;
use berth_state::State;
use berth_types::{DEFAULT_QUEUE, PolicyMode, TrainingResult, WeekReplay};
use berth_world::workload_sim::{self, SimSettings, TraceJob};
use clap::Args;

use crate::agent::{AgentOptions, TrainingRun};
use crate::comparison::Comparison;
use crate::evaluate::read_file;
use crate::recorded::{DAY_MS, faster, shaken, with_jobs};
use crate::rollout::{Times, rollout};
use crate::search::SearchOptions;
use crate::services;
use windows::HistoryWindows;

/// Fewer jobs tell nothing, and of more only the newest count.
pub const JOBS: (usize, usize) = (40, 24_000);
/// Draws of the test.
const DRAWS: usize = 3;
/// Where jobs wait for less than this share of their time, and all GPUs are alike, no agent can win anything.
const LEAST_WAITING: f64 = 0.01;

/// What to train on, and what to beat.
#[derive(Clone, Debug, Args)]
pub struct SiteOptions {
    /// The history.
    #[command(flatten)]
    pub workload: WorkloadOptions,
    /// Directory for the candidate weights, the comparison and checkpoints. Training resumes from its contents.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// The configured policy, used as the baseline. If the backup shows that the learned policy is live, that is the baseline
    /// instead.
    #[arg(long, value_name = "NAME", default_value = "learned")]
    pub policy: String,
    /// Evaluate this weight file instead of training one.
    #[arg(long, value_name = "FILE")]
    pub candidate: Option<PathBuf>,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Generations of training, from 5 to 1000. Each is 25 iterations for the agent and, if jobs are elastic, one step of
    /// the search for the sizing network.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(5..=1_000))]
    pub generations: u64,
    /// Number of threads; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
    #[command(flatten)]
    pub agent: AgentOptions,
}

/// A cluster with its history.
#[derive(Clone, Debug)]
pub struct Site {
    /// All of it.
    pub setting: SimSettings,
    /// The weights to begin with.
    pub present: ModelArtifact,
    /// What decides now, unless that is the learned policy with these weights.
    pub other: Option<String>,
    /// How the agent is trained. The objective also applies to the sizing network and the test.
    pub agent: AgentOptions,
}

/// Runs it under the learned policy.
///
/// # Errors
/// If the run breaks off.
pub fn under(artifact: &ModelArtifact, setting: &SimSettings) -> anyhow::Result<Times> {
    rollout(
        setting,
        &mut LearnedPolicy::from_artifact(artifact, FamilyPriors::default()),
    )
}

/// Nodes may have gone since a job ran, or its queue's limit may be lower.
fn that_run_today(setting: &SimSettings) -> anyhow::Result<Vec<TraceJob>> {
    let fits = |job: &&TraceJob| {
        let queues = &setting.cluster.queues;
        let rules = queues.get(&job.spec.queue).or(queues.get(DEFAULT_QUEUE));
        rules.is_none_or(|rules| job.spec.min_milligpu() <= rules.limit_milligpu)
    };
    let mut jobs: Vec<_> = setting.trace.jobs.iter().filter(fits).cloned().collect();
    let outcome = workload_sim::run(
        &with_jobs(setting, jobs.clone()),
        &mut *policy_by_name("fifo:backfill=greedy")?,
        &mut workload_sim::ignore_progress,
    )?;
    let waits: BTreeSet<_> = outcome
        .jobs
        .iter()
        .filter(|job| job.end_ms.is_none())
        .map(|job| &job.key)
        .collect();
    jobs.retain(|job| !waits.contains(&job.key));
    match setting.trace.jobs.len() - jobs.len() {
        0 => {}
        count => writeln!(
            std::io::stderr(),
            "note: jobs left out: {count}, they do not fit the current nodes and queues"
        )?,
    }
    Ok(jobs)
}

impl Site {
    fn open(options: &SiteOptions) -> anyhow::Result<Self> {
        let workload = PreparedWorkload::open(&options.workload, "learned")?;
        for note in &workload.notes {
            writeln!(std::io::stderr(), "note: {note}")?;
        }
        policy_by_name(&options.policy)?;
        let is_learned = guard::fallback_for(&options.policy).is_some();
        let other = (!is_learned).then(|| options.policy.clone());
        let mut site = Self {
            setting: workload.config,
            present: shipped(),
            other,
            agent: options.agent.clone(),
        };
        if options.workload.format()? == TraceFormat::Berth {
            let state =
                load::berth::apply_observed_behaviour(&options.workload.trace, &mut site.setting)?;
            let rollout = &state.rollout;
            site.present = present_of(&state);
            site.other = (rollout.stage.mode != PolicyMode::Live).then(|| {
                guard::fallback_for(&options.policy).unwrap_or_else(|| options.policy.clone())
            });
        }
        let jobs = &site.setting.trace.jobs;
        let (least, most) = JOBS;
        let newest = with_jobs(
            &site.setting,
            jobs[jobs.len().saturating_sub(most)..].to_vec(),
        );
        let jobs = that_run_today(&newest)?;
        ensure!(
            jobs.len() >= least,
            "{} jobs have finished, and training needs {least}; hint: try again when more have",
            jobs.len()
        );
        site.setting = with_jobs(&site.setting, jobs);
        Ok(site)
    }

    /// Index of the first job of the test.
    fn first_tested(&self) -> usize {
        self.setting.trace.jobs.len() * 3 / 4
    }

    /// Returns a candidate. Networks that the history cannot improve stay as they are.
    ///
    /// # Errors
    /// If files cannot be written, or a run breaks off.
    pub fn train(&self, options: &SearchOptions) -> anyhow::Result<ModelArtifact> {
        let older = with_jobs(
            &self.setting,
            self.setting.trace.jobs[..self.first_tested()].to_vec(),
        );
        let SearchOptions {
            seed, generations, ..
        } = *options;
        let recipe = format!(
            "berth-train site --seed {seed} --generations {generations} {}",
            self.agent.arguments(Some(generations))
        );
        let mut candidate = self.present.clone();
        candidate.retired.clear();
        if let Some(reason) = self.reason_to_keep_agent(&older)? {
            writeln!(
                std::io::stderr(),
                "note: the placement agent is unchanged: {reason}"
            )?;
        } else {
            let run = TrainingRun {
                source: &HistoryWindows::new(&older),
                start: &self.present,
                parameters: self.agent.hyperparameters(Some(generations)),
                config: self.agent.lean_config(),
                seed,
                recipe: recipe.clone(),
                out: &options.out,
                threads: options.jobs,
            };
            candidate = run.train(&NativeBackend)?;
        }
        let mut groups = older.trace.jobs.iter().flat_map(|job| &job.spec.groups);
        if groups.any(|group| group.max_workers > group.min_workers) {
            candidate.card.recipe = recipe;
            candidate = sizing::train(&candidate, &older, self.agent.objective.into(), options)?;
        }
        Ok(candidate)
    }

    /// Explains why the agent has nothing to learn from this history, if so.
    fn reason_to_keep_agent(&self, history: &SimSettings) -> anyhow::Result<Option<String>> {
        let busiest = with_jobs(
            history,
            faster(history.trace.jobs.clone(), windows::MAX_LOAD),
        );
        let episode = match Episode::new(&busiest) {
            Ok(episode) => episode,
            Err(error) => return Ok(Some(error.to_string())),
        };
        if LeanCluster::new(&episode, self.agent.lean_config())
            .play(None)
            .decisions
            == 0
        {
            return Ok(Some(
                "no job has a choice of where or when to start".to_owned(),
            ));
        }
        let gpus = history.cluster.all_nodes().flat_map(|node| &node.gpus);
        if BTreeSet::from_iter(gpus.map(|gpu| &gpu.model)).len() == 1 {
            let times = under(&self.present, &busiest)?;
            if mean_or_zero(&times.wait_s) < LEAST_WAITING * times.mean_s() {
                return Ok(Some(
                    "hardly any job waits, and all GPUs are alike".to_owned(),
                ));
            }
        }
        Ok(None)
    }

    fn current_policy(&self) -> anyhow::Result<Box<dyn Policy>> {
        Ok(match &self.other {
            Some(name) => policy_by_name(name)?,
            None => Box::new(LearnedPolicy::from_artifact(
                &self.present,
                FamilyPriors::default(),
            )),
        })
    }

    /// Replays a backup's jobs under the current policy and under `fifo`. Returns how close the first is to what was recorded, and the
    /// last week of both.
    fn check_replay(
        &self,
        recorded: &RecordedCompletions,
    ) -> anyhow::Result<(ReplayFidelity, WeekReplay)> {
        let replay = |mut policy: Box<dyn Policy>| {
            workload_sim::run(
                &self.setting,
                &mut *policy,
                &mut workload_sim::ignore_progress,
            )
        };
        let current = replay(self.current_policy()?)?;
        let fifo = replay(policy_by_name("fifo")?)?;
        let week_ms = self
            .setting
            .trace
            .jobs
            .last()
            .map_or(0, |job| job.submit_ms.saturating_sub(7 * DAY_MS));
        let all = recorded.compare(&current, 0);
        let week = recorded.compare(&current, week_ms);
        let ms = |seconds: f64| (1000.0 * seconds).round() as u64;
        let replay = WeekReplay {
            at_ms: 0,
            jobs: week.jobs as u64,
            recorded_ms: ms(week.recorded_s),
            replayed_ms: ms(week.simulated_s),
            fifo_ms: ms(recorded.compare(&fifo, week_ms).simulated_s),
        };
        Ok((all, replay))
    }

    /// The quarter before the newest runs, too, so that the cluster is as full as it was.
    ///
    /// # Errors
    /// If a run breaks off.
    pub fn test(&self, candidate: &ModelArtifact, threads: usize) -> anyhow::Result<Comparison> {
        let jobs = &self.setting.trace.jobs;
        let newer = with_jobs(&self.setting, jobs[jobs.len() / 2..].to_vec());
        let runs = in_parallel(threads, DRAWS, &|draw| {
            let setting = shaken(&newer, 100 + draw as u64);
            Ok([
                rollout(&setting, &mut *self.current_policy()?)?,
                under(candidate, &setting)?,
            ])
        })?;
        Ok(Comparison::of(
            &runs,
            self.first_tested() - jobs.len() / 2,
            self.agent.objective.into(),
        ))
    }
}

/// A candidate, and its test.
struct Found {
    candidate: ModelArtifact,
    wins: bool,
    summary: String,
    table: String,
    replay: Option<WeekReplay>,
}

fn present_of(state: &State) -> ModelArtifact {
    let loaded = state.rollout.artifact(&state.rollout.stage.artifact);
    loaded
        .and_then(|loaded| ModelArtifact::from_bytes(&loaded.file).ok())
        .unwrap_or_else(shipped)
}

fn for_jobs(options: &SiteOptions, given: Option<ModelArtifact>) -> anyhow::Result<Found> {
    let site = Site::open(options)?;
    let SiteOptions {
        out,
        seed,
        generations,
        jobs,
        ..
    } = options.clone();
    if given.is_none() {
        let all = site.setting.trace.jobs.len();
        let older = site.first_tested();
        writeln!(std::io::stderr(), "note: training on {older} of {all} jobs")?;
    }
    let search = SearchOptions {
        out,
        seed,
        generations,
        jobs,
    };
    let candidate = given.map_or_else(|| site.train(&search), Ok)?;
    let comparison = site.test(&candidate, jobs)?;
    let present = match &site.other {
        Some(other) => other.clone(),
        None if site.present == shipped() => "the shipped weights".to_owned(),
        None => format!("the weights {}", site.present.card.version),
    };
    let mut found = Found {
        candidate,
        wins: comparison.objection().is_none(),
        summary: comparison.summary(&present),
        table: comparison.table(),
        replay: None,
    };
    if options.workload.format()? == TraceFormat::Berth && options.workload.load == 1.0 {
        let (all, week) =
            site.check_replay(&RecordedCompletions::read(&options.workload.trace)?)?;
        let [fifo_s, recorded_s] = [week.fifo_ms, week.recorded_ms].map(|ms| ms as f64 / 1000.0);
        found.table += &format!(
            "\nreplay of the history, {all}\n\nlast week, simulated under fifo: mean completion time {fifo_s:.1} s, against \
             {recorded_s:.1} s recorded; the replay of that week under the current policy is off by {:+.0} %\n",
            100.0 * week.error()
        );
        found.replay = Some(week);
        if !all.is_close() && std::mem::take(&mut found.wins) {
            found.summary = format!(
                "it wins only in a simulation that is too far from what happened: replay of the history, {all}"
            );
        }
    }
    Ok(found)
}

/// Trains, tests, prints the comparison and writes the candidate.
///
/// # Errors
/// If a file is not sound or cannot be written, the history is too short, or a run breaks off.
pub fn run(options: &SiteOptions) -> anyhow::Result<()> {
    let given = options
        .candidate
        .as_deref()
        .map(|file| read_file(file, ModelArtifact::from_bytes))
        .transpose()?;
    // Whatever stops this run, nobody must take an earlier result for its own.
    let _ = std::fs::remove_file(options.out.join(TrainingResult::FILE));
    let out = &options.out;
    std::fs::create_dir_all(out)
        .map_err(|error| anyhow::anyhow!("cannot create {}: {error}", out.display()))?;
    let backup = (given.is_none() && options.workload.format()? == TraceFormat::Berth)
        .then(|| load::berth::read_state(&options.workload.trace));
    let (present, trained) = match backup.transpose()? {
        Some(state) => {
            let present = present_of(&state);
            let trained = services::train(&state, &present, options.seed, options.jobs)?;
            (present, trained)
        }
        None => (shipped(), BTreeMap::new()),
    };
    let has_won = trained.values().any(FineTunedNetwork::is_improvement);
    let mut found = match for_jobs(options, given.clone()) {
        Ok(found) if found.wins || !has_won => found,
        Err(error) if trained.is_empty() || error.is::<RunInterrupted>() => return Err(error),
        // Jobs go on as they did.
        other => Found {
            candidate: present,
            wins: has_won,
            summary: format!(
                "the weights for jobs are unchanged ({})",
                other
                    .as_ref()
                    .map_or_else(ToString::to_string, |found| found.summary.clone())
            ),
            table: String::new(),
            replay: other.as_ref().ok().and_then(|found| found.replay),
        },
    };
    let told = services::adopt(&mut found.candidate, &trained);
    let Found {
        mut candidate,
        wins,
        summary,
        table,
        replay,
    } = found;
    let summary = [told, vec![summary]].concat().join("; ");
    if given.is_none() {
        candidate.card.results = format!("{summary}\n\n{table}");
        // A cluster takes each version with one card only.
        let card = &candidate.card;
        let tested = card
            .recipe
            .bytes()
            .chain(card.results.bytes())
            .fold(0u16, |sum, byte| {
                sum.wrapping_mul(31).wrapping_add(byte.into())
            });
        candidate.card.version = format!("site-{}-{tested:04x}", &candidate.weights_hash()[..8]);
    }
    let training = TrainingResult {
        version: candidate.card.version.clone(),
        wins,
        summary,
        replay,
    };
    write(out, &candidate, &training, &table)
}

fn write(
    out: &Path,
    candidate: &ModelArtifact,
    training: &TrainingResult,
    table: &str,
) -> anyhow::Result<()> {
    let json = serde_json::to_vec_pretty(training)?;
    output::write(&out.join(TrainingResult::CANDIDATE), |file| {
        file.write_all(&candidate.to_bytes())
    })?;
    output::write(&out.join(TrainingResult::FILE), |file| {
        file.write_all(&json)
    })?;
    Ok(writeln!(
        std::io::stdout(),
        "{table}\ncandidate {}: {}",
        training.version,
        training.summary
    )?)
}
