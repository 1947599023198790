//! `berth-train train`: what each feature of `learned` counts in any case, by a search.

use std::io::Write;

use berth_policy::learned::features::SCHEMA;
use berth_policy::learned::{FeatureStats, LearnedPolicy, ModelArtifact};
use berth_sim::load::sia::SiaOptions;
use berth_sim::runner::{RunInterrupted, in_parallel};
use berth_sim::statistics::mean_or_zero;
use berth_world::workload_sim::RestartMechanism;

use crate::lessons::{Course, Lesson};
use crate::rollout::rollout;
use crate::search::{Search, SearchOptions, Task};
use crate::usual::usual;
use crate::workloads::{Case, Library};

/// Lessons to train on.
const LESSONS: u64 = 128;
/// Workloads for choosing.
const CHOICE: [&str; 2] = ["philly/workload-5", "philly/workload-6"];
/// How many times as fast they arrive: one run says little, since who gets a GPU a minute earlier changes all that follows.
const LOADS: [f64; 10] = [0.8, 0.9, 1.0, 1.1, 1.25, 1.5, 1.75, 2.0, 2.25, 2.5];

/// A lesson with what it costs the heuristic.
pub struct Measured {
    /// The lesson.
    pub lesson: Lesson,
    /// Its [`Times::cost`](crate::rollout::Times::cost) under the rules.
    pub by_rules: f64,
}

impl Measured {
    fn new(lesson: Lesson) -> anyhow::Result<Self> {
        let mut rules =
            LearnedPolicy::from_artifact(&ModelArtifact::untrained(), lesson.priors.clone());
        let by_rules = rollout(&lesson.setting, &mut rules)?.cost();
        Ok(Self { lesson, by_rules })
    }
}

/// Jobs that come and go.
pub struct Queues {
    /// What is trained on.
    pub lessons: Vec<Measured>,
    /// What weights are chosen by.
    pub choice: Vec<Measured>,
    usual: FeatureStats,
    /// The search changes only the linear weights of its sizing network.
    start: ModelArtifact,
}

impl Queues {
    /// Makes all lessons, and measures what they cost the heuristic.
    ///
    /// # Errors
    /// If files cannot be read, or a run breaks off.
    pub fn gather(start: ModelArtifact, threads: usize) -> anyhow::Result<Self> {
        let library = Library::open()?;
        let past = library.past(true)?;
        let choice = in_parallel(threads, CHOICE.len() * LOADS.len(), &|turn| {
            let case = Case {
                workload: CHOICE[turn % CHOICE.len()],
                load: LOADS[turn / CHOICE.len()],
                copies: 1,
                hot: false,
                on_event: false,
            };
            Measured::new(Lesson {
                setting: library.setting(&case, &SiaOptions::default())?,
                priors: past.clone(),
            })
        })?;
        let course = Course::new(library, past.clone())?;
        let lessons = in_parallel(threads, LESSONS as usize, &|turn| {
            Measured::new(course.lesson(turn as u64)?)
        })?;
        let usual = usual(&course, threads)?;
        Ok(Self {
            lessons,
            choice,
            usual,
            start,
        })
    }

    /// The same elastic lessons, with changes that cost anything from a moment in place to a cold restart.
    ///
    /// # Errors
    /// If a run breaks off.
    pub fn with_prices(mut self, threads: usize) -> anyhow::Result<Self> {
        const IN_TURN: [RestartMechanism; 3] = [
            RestartMechanism::InPlace,
            RestartMechanism::Cold,
            RestartMechanism::Standby,
        ];
        for lessons in [&mut self.lessons, &mut self.choice] {
            *lessons = in_parallel(threads, lessons.len(), &|turn| {
                let mut lesson = lessons[turn].lesson.clone();
                lesson.setting.mechanism = IN_TURN[turn % IN_TURN.len()];
                Measured::new(lesson)
            })?;
        }
        Ok(self)
    }
}

/// What the card says of costs in the lessons for choosing: the mean, and a table.
fn results(costs: &[f64]) -> String {
    let mut text = format!(
        "validation cost (lower is better): {:.4} of the `flow` baseline on elastic jobs\n\n| load | philly-5 | philly-6 |\n| --- | --- | --- |\n",
        mean_or_zero(costs)
    );
    for (load, costs) in LOADS.iter().zip(costs.chunks(CHOICE.len())) {
        let cells: String = costs.iter().map(|cost| format!(" {cost:.3} |")).collect();
        text.push_str(&format!("| {load} |{cells}\n"));
    }
    text
}

impl Task for Queues {
    type Lesson = Measured;
    const HEURISTIC: &str = "flow";
    const STEP: f64 = 0.1;
    const TRUST: f64 = 0.7;
    const PARTS: usize = 4;
    const ENDING: &str = "safetensors";

    fn first(&self) -> Vec<f64> {
        sizing_weights(&self.start)
    }

    fn lessons(&self) -> &[Measured] {
        &self.lessons
    }

    fn choice(&self) -> &[Measured] {
        &self.choice
    }

    fn cost(&self, lesson: &Measured, weights: &[f64]) -> anyhow::Result<f64> {
        let artifact = with_sizing_weights(&self.start, weights);
        let mut policy = LearnedPolicy::from_artifact(&artifact, lesson.lesson.priors.clone());
        Ok(rollout(&lesson.lesson.setting, &mut policy)?.cost() / lesson.by_rules)
    }

    fn artifact(&self, weights: &[f64], recipe: String, costs: &[f64]) -> Vec<u8> {
        let mut artifact = with_sizing_weights(&self.start, weights);
        artifact.retired.clear();
        artifact.card.feature_stats = Some(self.usual.clone());
        artifact.card.version = format!("queues-{}", &artifact.weights_hash()[..8]);
        artifact.card.recipe = recipe;
        artifact.card.results = results(costs);
        artifact.to_bytes()
    }
}

/// Returns the sizing network's linear weights, which are what a search varies.
pub(crate) fn sizing_weights(artifact: &ModelArtifact) -> Vec<f64> {
    artifact
        .sizing
        .linear
        .iter()
        .copied()
        .map(f64::from)
        .collect()
}

pub(crate) fn with_sizing_weights(start: &ModelArtifact, weights: &[f64]) -> ModelArtifact {
    let mut artifact = start.clone();
    for (place, weight) in artifact.sizing.linear.iter_mut().zip(weights) {
        *place = *weight as f32;
    }
    artifact
}

/// Trains.
///
/// # Errors
/// If files cannot be read or written, or a run breaks off.
pub fn run(options: &SearchOptions) -> anyhow::Result<()> {
    let kind = format!("{} {LESSONS} {SCHEMA}", Queues::STEP);
    let search = Search::open(options, &kind)?;
    search.run(
        &Queues::gather(ModelArtifact::untrained(), options.jobs)?,
        "berth-train train",
    )
}

/// Runs `berth-train ppo --prices`, whose recipe begins with `command`.
pub(crate) fn run_with_prices(
    options: &SearchOptions,
    start: ModelArtifact,
    command: &str,
) -> anyhow::Result<()> {
    let kind = format!("prices {LESSONS} {SCHEMA} {}", start.weights_hash());
    let search = Search::open_or_restart(options, &kind)?;
    search.run(
        &Queues::gather(start, options.jobs)?.with_prices(options.jobs)?,
        command,
    )?;
    if crate::is_interrupted() {
        return Err(RunInterrupted.into());
    }
    let best = options.path("weights", Queues::ENDING);
    // Every form of `ppo` writes both files.
    std::fs::copy(&best, options.path("newest", Queues::ENDING))?;
    Ok(writeln!(
        std::io::stdout(),
        "the best weights are in {}",
        best.display()
    )?)
}
