//! `berth-sim chaos`: runs many seeds of the chaos simulation in parallel.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_baselines::registry;
use berth_planner::policy::Policy;
use berth_world::{SeedOptions, SeedReport, run_options};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::ChaosOptions;
use crate::output::InterruptFlag;

#[derive(Debug)]
pub enum SeedOutcome {
    /// The run finished. Its report may contain an invariant violation.
    Ran(Box<SeedReport>),
    /// The code under test panicked.
    Panicked { seed: u64, message: String },
}

/// The results of all seeds of one invocation.
#[derive(Debug)]
pub struct ChaosCampaign {
    /// In the order of the requested seeds.
    pub outcomes: Vec<SeedOutcome>,
    pub elapsed: Duration,
    /// Number of seeds requested.
    pub requested: usize,
    /// The value of `--gang`.
    pub gang: Option<u32>,
    /// True if Ctrl-C was pressed before all seeds had run.
    pub interrupted: bool,
}

impl SeedOutcome {
    pub fn seed(&self) -> u64 {
        match self {
            SeedOutcome::Ran(report) => report.seed,
            SeedOutcome::Panicked { seed, .. } => *seed,
        }
    }

    /// Describes the violation or panic, if there was one.
    pub fn failure(&self) -> Option<String> {
        match self {
            SeedOutcome::Ran(report) => report.violation.as_ref().map(ToString::to_string),
            SeedOutcome::Panicked { message, .. } => Some(format!("panic: {message}")),
        }
    }
}

impl ChaosCampaign {
    pub fn failures(&self) -> impl Iterator<Item = &SeedOutcome> {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.failure().is_some())
    }

    /// Reports of the seeds that did not panic.
    pub fn reports(&self) -> impl Iterator<Item = &SeedReport> {
        self.outcomes.iter().filter_map(|outcome| match outcome {
            SeedOutcome::Ran(report) => Some(report.as_ref()),
            SeedOutcome::Panicked { .. } => None,
        })
    }
}

/// Policies whose default planning interval is minutes, which is longer than a healed cluster gets to make progress.
const PERIODIC_POLICIES: [&str; 5] = ["flow", "gavel", "learned", "pollux", "sia"];

/// Non-default configurations that preempt or use learned predictions.
const POLICY_VARIANTS: [&str; 6] = [
    "srtf:preempt=yes",
    "srtf:preempt=yes,durations=predicted",
    "sjf:durations=predicted",
    "las:queues=10/100",
    "soft+las",
    "soft+sia:interval=1",
];

/// One of the policies that masters can be configured with.
pub fn policy(choice: u64) -> Box<dyn Policy> {
    let names = [registry::NAMES.as_slice(), &POLICY_VARIANTS].concat();
    let name = names[(choice % names.len() as u64) as usize];
    let policy = if PERIODIC_POLICIES.contains(&name) {
        registry::by_name(&format!("{name}:interval=1"))
    } else {
        registry::by_name(name)
    };
    policy.expect("the registry accepts every listed policy")
}

/// Runs the requested seeds. `quiet` hides the progress bar.
pub fn run(options: &ChaosOptions, quiet: bool) -> ChaosCampaign {
    let seeds = options.seeds();
    let started = Instant::now();
    let bar = progress_bar(seeds.len() as u64, quiet);
    let queue = Mutex::new(seeds.iter().copied().enumerate());
    let outcomes = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let verbose = options.verbose && options.seed.is_some();
    let interrupt = InterruptFlag::install();

    let worker = || {
        while !stop.load(Ordering::Relaxed) && !interrupt.is_set() {
            let next = queue.lock().ok().and_then(|mut queue| queue.next());
            let Some((index, seed)) = next else { break };
            let outcome = run_one(options_for_seed(options, seed), verbose);
            if outcome.failure().is_some() && !options.keep_going {
                stop.store(true, Ordering::Relaxed);
            }
            if let Ok(mut done) = outcomes.lock() {
                done.push((index, outcome));
            }
            bar.inc(1);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..thread_count(options.jobs).min(seeds.len().max(1)) {
            scope.spawn(worker);
        }
    });
    bar.finish_and_clear();

    let mut outcomes = outcomes.into_inner().unwrap_or_default();
    let interrupted = interrupt.is_set() && outcomes.len() < seeds.len();
    outcomes.sort_by_key(|(index, _)| *index);
    ChaosCampaign {
        outcomes: outcomes.into_iter().map(|(_, outcome)| outcome).collect(),
        elapsed: started.elapsed(),
        requested: seeds.len(),
        gang: options.gang,
        interrupted,
    }
}

/// The options that the seed draws, with command-line overrides applied.
pub fn options_for_seed(options: &ChaosOptions, seed: u64) -> SeedOptions {
    let drawn = SeedOptions::from_seed(seed);
    SeedOptions {
        gang: options.gang.unwrap_or(drawn.gang),
        ..drawn
    }
}

fn run_one(options: SeedOptions, verbose: bool) -> SeedOutcome {
    let seed = options.seed;
    let run = || Box::new(run_options(options, &policy, verbose));
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(report) => SeedOutcome::Ran(report),
        Err(payload) => {
            let message = if let Some(text) = payload.downcast_ref::<String>() {
                text.clone()
            } else if let Some(text) = payload.downcast_ref::<&str>() {
                (*text).to_owned()
            } else {
                "no panic message".to_owned()
            };
            SeedOutcome::Panicked { seed, message }
        }
    }
}

fn thread_count(requested: usize) -> usize {
    match requested {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        requested => requested,
    }
}

fn progress_bar(seeds: u64, quiet: bool) -> ProgressBar {
    let target = if quiet || seeds < 2 {
        ProgressDrawTarget::hidden()
    } else {
        ProgressDrawTarget::stderr()
    };
    let bar = ProgressBar::with_draw_target(Some(seeds), target);
    let template = "{bar:40} {pos}/{len} seeds, {per_sec}, {elapsed} so far, {eta} to go";
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
