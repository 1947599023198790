//! The search for weights, by covariance matrix adaptation (CMA-ES): it needs no gradient, only what weights cost.
//!
//! Source: Hansen, "The CMA evolution strategy: a tutorial", 2016. All that a generation tries meets the same lessons, so a
//! hard lesson is hard for all of them. For a seed the search is the same each time, so what was tried so far is all that has
//! to be kept to go on: a file with one cost in a line.

use std::cell::Cell;
use std::fs::File;
use std::io::{Read, Write};
use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use berth_sim::output::{self, InterruptFlag, ProgressReporter};
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use clap::Args;
use cmaes::{CMAESOptions, DVector};

use crate::events::Events;

/// Weights that are tried in a generation.
const TRIED: usize = 14;
/// Generations between two looks at the lessons for choosing.
const EVERY: u64 = 5;

/// How to search.
#[derive(Clone, Debug, Args)]
pub struct SearchOptions {
    /// Directory for weights, TensorBoard event files and the trial log. Training resumes from its contents.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Stop after this many generations in total. Every fifth generation is validated, and the best weights are kept.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u64).range(EVERY..))]
    pub generations: u64,
    /// Number of threads; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
}

impl SearchOptions {
    pub(crate) fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.out.join(format!("{name}-{}.{extension}", self.seed))
    }
}

/// What weights are searched for.
pub trait Task: Sync {
    /// Something to decide.
    type Lesson: Sync;
    /// The heuristic that the search begins at.
    const HEURISTIC: &str;
    /// Standard deviation of what is tried at first.
    const STEP: f64;
    /// How far to go from the heuristic to what was found, as a share: where lessons tell little, some of it is chance.
    const TRUST: f64;
    /// Lessons are dealt out to so many generations.
    const PARTS: usize;
    /// Ending of the artifact's file.
    const ENDING: &str;

    /// Weights that decide like the heuristic.
    fn first(&self) -> Vec<f64>;

    /// What is trained on.
    fn lessons(&self) -> &[Self::Lesson];

    /// What weights are chosen by.
    fn choice(&self) -> &[Self::Lesson];

    /// What weights cost in a lesson, relative to the heuristic; less is better.
    ///
    /// # Errors
    /// If the lesson breaks off.
    fn cost(&self, lesson: &Self::Lesson, weights: &[f64]) -> anyhow::Result<f64>;

    /// The artifact's file, for weights with these costs in the lessons for choosing.
    fn artifact(&self, weights: &[f64], recipe: String, costs: &[f64]) -> Vec<u8>;
}

/// What has been tried so far, by what it cost.
#[derive(Debug)]
pub struct Search<'o> {
    options: &'o SearchOptions,
    known: Vec<f64>,
    file: File,
}

impl<'o> Search<'o> {
    /// Opens the folder. `kind` is all that costs depend on beside the seed.
    ///
    /// # Errors
    /// If it cannot be written, or has trials of another kind.
    pub fn open(options: &'o SearchOptions, kind: &str) -> anyhow::Result<Self> {
        let out = &options.out;
        std::fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
        let path = options.path("costs", "txt");
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(&path)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        // A line that was cut short does not count.
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        file.set_len(text.len() as u64)?;
        let kind = format!("{TRIED} {kind}");
        if text.is_empty() {
            file.write_all(format!("{kind}\n").as_bytes())?;
        }
        let mut lines = text.lines();
        ensure!(
            lines.next().is_none_or(|first| first == kind),
            "{}: these trials were of another kind, or of another history; hint: another --out",
            path.display()
        );
        let known = lines.map(str::parse).collect::<Result<_, _>>();
        let known = known.with_context(|| format!("{}: not a number in a line", path.display()))?;
        Ok(Self {
            options,
            known,
            file,
        })
    }

    /// Like [`open`](Self::open), but discards trials of another kind.
    pub(crate) fn open_or_restart(options: &'o SearchOptions, kind: &str) -> anyhow::Result<Self> {
        if let Ok(search) = Self::open(options, kind) {
            return Ok(search);
        }
        // If the file cannot be removed, opening it again reports the cause.
        let _ = std::fs::remove_file(options.path("costs", "txt"));
        Self::open(options, kind)
    }

    /// The cost of the weights that are tried after `number` others, which is only read where it was found before.
    fn try_out<T: Task>(&mut self, task: &T, number: usize, tried: &[f64]) -> anyhow::Result<f64> {
        if let Some(cost) = self.known.get(number) {
            return Ok(*cost);
        }
        let lessons = task.lessons().iter().skip(number / TRIED % T::PARTS);
        let lessons: Vec<&T::Lesson> = lessons.step_by(T::PARTS).collect();
        let costs = in_parallel(self.options.jobs, lessons.len(), &|turn| {
            task.cost(lessons[turn], tried)
        })?;
        let cost = mean_or_zero(&costs);
        // At once, so that whoever is killed leaves whole lines.
        self.file.write_all(format!("{cost:?}\n").as_bytes())?;
        Ok(cost)
    }

    /// Searches until all generations are done, or until Ctrl-C: then the generation under way is finished first. `command` makes
    /// the same artifact again, but for the seed and the generations.
    ///
    /// # Errors
    /// If files cannot be written, or a lesson breaks off.
    pub fn run<T: Task>(self, task: &T, command: &str) -> anyhow::Result<()> {
        let SearchOptions {
            out,
            seed,
            generations,
            jobs,
        } = self.options;
        let replayed = (self.known.len() / TRIED) as u64;
        let failed = Cell::new(None);
        let mut trials = self;
        let mut count = 0;
        let cost = |tried: &DVector<f64>| {
            let cost = trials.try_out(task, count, tried.as_slice());
            count += 1;
            cost.unwrap_or_else(|error| {
                failed.set(Some(error));
                f64::NAN
            })
        };
        let search = CMAESOptions::new(task.first(), T::STEP)
            .population_size(TRIED)
            .seed(*seed);
        let mut search = search.build(cost).map_err(|error| anyhow!("{error:?}"))?;
        let choice = task.choice();
        let mut events = Events::create(out)?;
        let mut bar = ProgressReporter::new(*generations, "generations");
        InterruptFlag::install();
        let mut best = f64::INFINITY;
        let mut unwritten = None;
        for generation in 1..=*generations {
            if crate::is_interrupted() {
                break;
            }
            let ended = search.next();
            if let Some(error) = failed.take() {
                return Err(error);
            }
            if let Some(tried) = search.current_best_individual() {
                events.scalar(generation, "lessons/best_cost", tried.value)?;
            }
            if generation.is_multiple_of(EVERY) || ended.is_some() {
                let found = search.mean().iter().zip(task.first());
                let weights = found.map(|(found, first)| first + T::TRUST * (found - first));
                let weights: Vec<f64> = weights.collect();
                let cost_of = |index: usize| task.cost(&choice[index], &weights);
                let costs = in_parallel(*jobs, choice.len(), &cost_of)?;
                let cost = mean_or_zero(&costs);
                events.scalar(generation, "choice/cost", cost)?;
                bar.set_message(format!("(cost {cost:.4} relative to {})", T::HEURISTIC));
                if cost < best {
                    best = cost;
                    let recipe = format!("{command} --seed {seed} --generations {generation}");
                    unwritten = Some(task.artifact(&weights, recipe, &costs));
                }
            }
            // What is only gone through again must not take the place of what came later.
            let is_new = generation >= replayed.min(*generations);
            if let Some(artifact) = unwritten.take_if(|_| is_new) {
                let path = out.join(format!("weights-{seed}.{}", T::ENDING));
                output::write(&path, |file| file.write_all(&artifact))?;
            }
            bar.set_done(generation);
            if let Some(ended) = ended {
                drop(bar);
                writeln!(std::io::stdout(), "ended early: {:?}", ended.reasons)?;
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Best at (1, -2), and every lesson is harder or easier by itself.
    struct Known(Vec<f64>);

    impl Task for Known {
        type Lesson = f64;
        const HEURISTIC: &str = "none";
        const STEP: f64 = 0.5;
        const TRUST: f64 = 1.0;
        const PARTS: usize = 2;
        const ENDING: &str = "txt";

        fn first(&self) -> Vec<f64> {
            vec![0.0; 2]
        }

        fn lessons(&self) -> &[f64] {
            &self.0
        }

        fn choice(&self) -> &[f64] {
            &self.0[..1]
        }

        fn cost(&self, lesson: &f64, weights: &[f64]) -> anyhow::Result<f64> {
            let off = (weights[0] - 1.0).powi(2) + (weights[1] + 2.0).powi(2);
            Ok((1.0 + off) * lesson)
        }

        fn artifact(&self, weights: &[f64], recipe: String, _costs: &[f64]) -> Vec<u8> {
            format!("{} {}\n{recipe}", weights[0], weights[1]).into_bytes()
        }
    }

    fn found(out: &std::path::Path, generations: &[u64], jobs: usize) -> String {
        for generations in generations {
            let options = SearchOptions {
                out: out.to_owned(),
                seed: 3,
                generations: *generations,
                jobs,
            };
            let search = Search::open(&options, "known").expect("a folder");
            search
                .run(&Known(vec![1.0, 2.0, 1.5, 0.5]), "search")
                .expect("it costs something");
        }
        std::fs::read_to_string(out.join("weights-3.txt")).expect("it found some")
    }

    #[test]
    fn a_known_optimum_is_found_also_in_parts_and_on_any_number_of_threads() {
        let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let whole = found(folders[0].path(), &[40], 2);
        assert_eq!(whole, found(folders[1].path(), &[5, 20, 40], 1));
        let weights = whole.lines().next().unwrap_or_default().split(' ');
        let weights: Vec<f64> = weights
            .map(|text| text.parse().expect("a number"))
            .collect();
        let off = (weights[0] - 1.0).abs().max((weights[1] + 2.0).abs());
        assert!(off < 0.05, "{whole}");
    }
}
