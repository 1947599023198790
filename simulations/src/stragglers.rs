//! `berth-sim stragglers`: how well slow ranks and slow jobs are found, explained and cured.

use std::io::Write;
use std::ops::Range;
use std::process::ExitCode;

use berth_replica::stragglers::Thresholds;
use berth_world::training::{Score, Trials, Worth, trial};
use clap::Args;
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use crate::output::{Bar, INTERRUPTED, Interrupt};
use crate::parallel::{Part, in_parallel};

/// Seeds that thresholds were set on.
const FITTING_SEEDS: Range<u64> = 0..200;
/// Figures come from seeds above these.
const SCORING_SEEDS: u64 = 1_000;
/// Gangs that are scored in one go.
const SCORED_EACH: u64 = 20;
/// Steps of a gang that is cured.
const CURED_STEPS: u64 = 7_200;
/// Clean hours are spread over gangs.
const HOURS_EACH: u64 = 2;

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct StragglerOptions {
    /// Number of gangs with an injected slowdown, for measuring detection.
    #[arg(long, default_value_t = 1000)]
    pub gangs: u64,
    /// Hours of healthy training, for measuring false alarms.
    #[arg(long, default_value_t = 40)]
    pub hours: u64,
    /// Number of gangs for measuring mitigation.
    #[arg(long, visible_alias = "mitigated", default_value_t = 100)]
    pub cured: u64,
    /// Sweep the detection thresholds on the gangs used to tune them, and print each result.
    #[arg(long)]
    pub fit: bool,
    /// Number of threads; 0 means one per core.
    #[arg(long, short = 'j', default_value_t = 0)]
    pub jobs: usize,
}

/// Measures and prints. 1 if a figure misses its bound, 130 after Ctrl-C.
///
/// # Errors
/// If a gang cannot be watched, or nothing can be printed.
pub fn run(options: &StragglerOptions) -> anyhow::Result<ExitCode> {
    if options.fit {
        return fit();
    }
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let kinds = [
        ("uneven ranks", Trials::scoring()),
        ("stages", Trials::staged()),
        ("experts", Trials::routed()),
    ];
    let Some(measured) = measure(&kinds.map(|(_, trials)| trials), options)? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let names = kinds.each_ref().map(|(name, _)| *name);
    table.set_header([&["gangs of 64 ranks"], &names[..], &["bound"]].concat());
    for (index, first) in measured[0].iter().enumerate() {
        let figures = measured.iter().map(|rows| rows[index].text.as_str());
        let cells = [first.what.as_str()].into_iter().chain(figures);
        table.add_row(cells.chain([first.bound.as_str()]));
    }
    writeln!(std::io::stdout(), "{table}")?;
    let holds = measured.iter().flatten().all(|row| row.holds);
    Ok(if holds {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// What came of some gangs of one kind.
#[derive(Clone, Copy, Default)]
struct Seen {
    score: Score,
    alarms: u32,
    worth: Worth,
}

/// What is done with some gangs.
#[derive(Clone, Copy)]
enum Work {
    Score,
    Clean,
    Cure,
}

/// The figures of each kind of gang, in parts that are small enough to show how long it will take; `None` after Ctrl-C.
fn measure(kinds: &[Trials], options: &StragglerOptions) -> anyhow::Result<Option<Vec<Vec<Row>>>> {
    let clean = options.hours.div_ceil(HOURS_EACH);
    let works = [
        (Work::Score, options.gangs),
        (Work::Clean, clean),
        (Work::Cure, options.cured),
    ];
    let mut turns: Vec<(usize, Work, Range<u64>)> = Vec::new();
    for (kind, (work, gangs)) in (0..kinds.len()).flat_map(|kind| works.map(|work| (kind, work))) {
        let each = match work {
            Work::Score => SCORED_EACH,
            Work::Clean | Work::Cure => 1,
        };
        let parts = (0..gangs).step_by(each as usize);
        turns.extend(parts.map(|first| {
            let last = gangs.min(first + each);
            (kind, work, SCORING_SEEDS + first..SCORING_SEEDS + last)
        }));
    }
    let thresholds = Thresholds::default();
    let one = |turn: usize, _: &Part| {
        let (kind, work, seeds) = turns[turn].clone();
        let (trials, mut seen) = (&kinds[kind], Seen::default());
        match work {
            Work::Score => seen.score = trials.score(seeds, thresholds),
            Work::Clean => seen.alarms = trials.clean(seeds, HOURS_EACH, thresholds),
            Work::Cure => seen.worth = trials.cure(seeds, CURED_STEPS, thresholds),
        }
        seen
    };
    let interrupt = Interrupt::listen();
    let mut bar = Bar::new(turns.len() as u64, "parts");
    let found = in_parallel(options.jobs, turns.len(), &interrupt, &mut bar, one);
    drop(bar);
    let mut sums = vec![Seen::default(); kinds.len()];
    for (turn, seen) in found {
        let seen = seen.map_err(anyhow::Error::msg)?;
        let sum = &mut sums[turns[turn].0];
        sum.score += seen.score;
        sum.alarms += seen.alarms;
        sum.worth += seen.worth;
    }
    let hours = clean * HOURS_EACH;
    let rows = sums
        .iter()
        .map(|sum| rows(&sum.score, sum.alarms, hours, &sum.worth));
    Ok((!interrupt.pressed()).then(|| rows.collect()))
}

struct Row {
    what: String,
    text: String,
    bound: String,
    holds: bool,
}

fn rows(score: &Score, alarms: u32, hours: u64, worth: &Worth) -> Vec<Row> {
    let part = |of: u32, all: u32| f64::from(of) / f64::from(all.max(1));
    let at_least = |what: &str, value: f64, bound: f64| Row {
        what: what.to_owned(),
        text: format!("{value:.3}"),
        bound: format!("at least {bound}"),
        holds: value >= bound,
    };
    let in_time = trial::IN_TIME_STEPS;
    let precision = 1.0 - part(score.false_alarms, score.alarms);
    let per_ten = f64::from(alarms) * 10.0 / hours as f64;
    vec![
        at_least(
            &format!("recall: found within {in_time} steps"),
            part(score.found, score.troubled),
            0.95,
        ),
        Row {
            what: "steps until found, mean".into(),
            text: format!("{:.1}", score.steps as f64 / f64::from(score.found.max(1))),
            bound: format!("at most {in_time}"),
            holds: true,
        },
        at_least("precision: alarms that are right", precision, 0.95),
        at_least(
            "cause diagnosed correctly",
            part(score.explained, score.found),
            0.9,
        ),
        at_least("lost time recovered", worth.won_s / worth.lost_s, 0.6),
        Row {
            what: format!("false alarms per 10 healthy hours ({hours} simulated)"),
            text: format!("{per_ten:.2}"),
            bound: "less than 1".into(),
            holds: per_ten < 1.0,
        },
    ]
}

/// What thresholds come to on the gangs that they are set on.
fn fit() -> anyhow::Result<ExitCode> {
    let trials = Trials::fitting();
    let mut out = std::io::stdout();
    writeln!(
        out,
        "| tolerated slowdown | alarm log-odds | min. samples | found in time | steps | false alarms | in 20 healthy hours |"
    )?;
    writeln!(out, "| --- | --- | --- | --- | --- | --- | --- |")?;
    for borne in [0.05, 0.1] {
        for odds in [15.0, 30.0] {
            for looks in [4.0, 5.0, 6.0] {
                let thresholds = Thresholds {
                    borne,
                    odds,
                    looks,
                    ..Thresholds::default()
                };
                let score = trials.score(FITTING_SEEDS, thresholds);
                let steps = score.steps as f64 / f64::from(score.found.max(1));
                let clean = trials.clean(0..10, HOURS_EACH, thresholds);
                let (found, all, wrong) = (score.found, score.troubled, score.false_alarms);
                writeln!(
                    out,
                    "| {borne} | {odds} | {looks} | {found} of {all} | {steps:.1} | {wrong} | {clean} |"
                )?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
