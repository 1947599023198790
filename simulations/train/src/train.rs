//! `berth-train train`: what each feature of `learned` counts in any case, by a search.

use berth_policy::FamilyPriors;
use berth_policy::learned::features::SCHEMA;
use berth_policy::learned::{FeatureStats, LearnedPolicy, ModelArtifact};
use berth_sim::load::sia::SiaOptions;
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use berth_world::workload_sim::RestartMechanism;

use crate::lessons::{Course, Lesson};
use crate::mix;
use crate::recorded::{PHILLY, VENUS, thinned};
use crate::rollout::rollout;
use crate::search::{Search, SearchOptions, Task};
use crate::usual::usual;
use crate::workloads::{Case, Library, TRAINING};
use berth_scaling::random::ScalingRng;

/// Lessons to train on.
const LESSONS: u64 = 128;
/// Days of recorded jobs that a lesson is drawn from, and the fewest and most jobs that it has.
const DAYS: u64 = 10;
const JOBS: (f64, f64) = (300.0, 900.0);
/// Workloads for choosing.
const CHOICE: [&str; 2] = ["philly/workload-5", "philly/workload-6"];
/// How many times as fast they arrive: one run says little, since who gets a GPU a minute earlier changes all that follows.
const LOADS: [f64; 10] = [0.8, 0.9, 1.0, 1.1, 1.25, 1.5, 1.75, 2.0, 2.25, 2.5];

/// A lesson with what it costs the heuristic.
pub struct Measured {
    /// The lesson.
    pub lesson: Lesson,
    /// Its [`Times::cost`](crate::rollout::Times::cost) under what training begins with.
    pub by_rules: f64,
}

impl Measured {
    fn new(lesson: Lesson) -> anyhow::Result<Self> {
        Self::under(&ModelArtifact::untrained(), lesson)
    }

    /// With what it costs these weights.
    ///
    /// # Errors
    /// If the run breaks off.
    pub fn under(artifact: &ModelArtifact, lesson: Lesson) -> anyhow::Result<Self> {
        let mut rules = LearnedPolicy::from_artifact(artifact, lesson.priors.clone());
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
}

impl Queues {
    /// Makes all lessons, and measures what they cost the heuristic.
    ///
    /// # Errors
    /// If files cannot be read, or a run breaks off.
    pub fn gather(threads: usize) -> anyhow::Result<Self> {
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
        })
    }

    /// Adds as many lessons with jobs of a fixed size, some of them among elastic ones: one for each of those that there are.
    ///
    /// # Errors
    /// If files cannot be read, or a run breaks off.
    pub fn with_every_kind(mut self, threads: usize) -> anyhow::Result<Self> {
        let library = Library::open()?;
        let traces = [
            (VENUS.read()?, VENUS.trained),
            (PHILLY.read()?, PHILLY.trained),
        ];
        let mut more = in_parallel(threads, self.lessons.len() + self.choice.len(), &|turn| {
            let (recorded, days) = &traces[turn % 2];
            let mut random = ScalingRng::new(turn as u64, 2);
            let first = days.start + random.index((days.end - days.start - DAYS) as usize) as u64;
            let jobs = recorded.days(&(first..first + DAYS));
            let mut setting = match turn / 2 % 8 {
                0 => mix::setting(
                    &library,
                    TRAINING[turn % TRAINING.len()],
                    &SiaOptions::default(),
                    &jobs,
                    turn as u64,
                )?,
                kind => {
                    let share = random.log_uniform(JOBS.0, JOBS.1) / jobs.len() as f64;
                    recorded.pooled(
                        thinned(jobs, share, &mut random),
                        random.log_uniform(0.8, 1.6),
                        kind > 2,
                    )
                }
            };
            if turn / 2 % 2 == 1 {
                berth_sim::experiment::behaviour::JobBehaviourMix::MIXED.apply(&mut setting);
            }
            Measured::new(Lesson {
                setting,
                priors: FamilyPriors::default(),
            })
        })?;
        self.choice.extend(more.split_off(self.lessons.len()));
        self.lessons = self
            .lessons
            .into_iter()
            .zip(more)
            .flat_map(<[Measured; 2]>::from)
            .collect();
        Ok(self)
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

    /// What weights cost in a lesson, relative to the heuristic.
    ///
    /// # Errors
    /// If the lesson breaks off.
    pub fn cost_of(lesson: &Measured, artifact: &ModelArtifact) -> anyhow::Result<f64> {
        let mut policy = LearnedPolicy::from_artifact(artifact, lesson.lesson.priors.clone());
        Ok(rollout(&lesson.lesson.setting, &mut policy)?.cost() / lesson.by_rules)
    }

    /// With a card that tells of these costs in the lessons for choosing.
    pub fn artifact_of(
        &self,
        mut artifact: ModelArtifact,
        recipe: String,
        costs: &[f64],
    ) -> ModelArtifact {
        artifact.card.feature_stats = Some(self.usual.clone());
        artifact.card.version = format!("queues-{}", &artifact.weights_hash()[..8]);
        artifact.card.recipe = recipe;
        artifact.card.results = results(costs);
        artifact
    }
}

/// What the card says of costs in the lessons for choosing: the mean, and a table.
fn results(costs: &[f64]) -> String {
    let (costs, others) = costs.split_at(CHOICE.len() * LOADS.len());
    let others = match others {
        [] => String::new(),
        others => format!(
            ", and {:.4} of the heuristics' cost on fixed-size jobs",
            mean_or_zero(others)
        ),
    };
    let mut text = format!(
        "validation cost (lower is better): {:.4} of the `flow` baseline on elastic jobs{others}\n\n| load | philly-5 | philly-6 |\n| --- | --- | --- |\n",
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
        vec![0.0; ModelArtifact::untrained().sizing.linear.len()]
    }

    fn lessons(&self) -> &[Measured] {
        &self.lessons
    }

    fn choice(&self) -> &[Measured] {
        &self.choice
    }

    fn cost(&self, lesson: &Measured, weights: &[f64]) -> anyhow::Result<f64> {
        Self::cost_of(lesson, &network(weights))
    }

    fn artifact(&self, weights: &[f64], recipe: String, costs: &[f64]) -> Vec<u8> {
        self.artifact_of(network(weights), recipe, costs).to_bytes()
    }
}

/// A network for which features count the same whatever the jobs are like.
fn network(weights: &[f64]) -> ModelArtifact {
    let mut artifact = ModelArtifact::untrained();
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
    search.run(&Queues::gather(options.jobs)?, "berth-train train")
}
