//! `berth-sim checkpoints`: whether the interval that jobs are told is a good one.
//!
//! Nodes fail at random, each once a month on average. A cluster sees that for a while, fits their failure rate and chooses an
//! interval for jobs on few and on many nodes, all by the scheduler's own code. Then each job runs through the same
//! failures with that interval, with many others around it, and with a fixed one.

use std::io::Write;
use std::process::ExitCode;

use berth_state::checkpoint::Costs;
use berth_state::checkpoint::failures::{FailureRates, Service};
use clap::Args;
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// Nodes of the cluster.
const NODES: u32 = 720;
/// Each fails this often.
const BETWEEN_FAILURES_S: f64 = 30.0 * 86_400.0;
/// How long the cluster has seen that.
const SEEN_MS: u64 = 7 * 86_400_000;
/// Nodes of jobs: from one failure a month to one an hour.
const JOBS: [u32; 5] = [1, 4, 30, 120, NODES];
/// How long saving takes.
const SAVES_S: [f64; 4] = [1.0, 10.0, 60.0, 300.0];
/// From a failure until work goes on.
const RESTORE_S: f64 = 120.0;
/// What others do.
const FIXED_S: f64 = 1_800.0;
/// Failures that each job lives through.
const FAILURES: usize = 20_000;
/// Intervals that are tried: from an eighth of the told one to eight times that, each 2 % longer than the one before.
const STEP: f64 = 1.02;

/// The told interval wastes at most so much more than the best.
const MOST_OVER_BEST: f64 = 0.03;
/// It wastes so much less than the fixed one, on average.
const LEAST_SAVED: f64 = 0.20;

/// Which failures to draw.
#[derive(Clone, Debug, Args)]
pub struct CheckpointsOptions {
    /// Random seed for the failures.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// How one job fares.
#[derive(Clone, Copy, Debug)]
struct Case {
    nodes: u32,
    save_s: f64,
    /// Chosen from what was seen.
    told_s: f64,
    best_s: f64,
    /// Share of the time that is wasted with each.
    told: f64,
    best: f64,
    fixed: f64,
}

/// Prints the table. 1 if a bound does not hold.
///
/// # Errors
/// If it cannot be written.
pub fn run(options: &CheckpointsOptions) -> anyhow::Result<ExitCode> {
    let cases = cases(options.seed);
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", table(&cases))?;
    let (over_best, saved) = summary(&cases);
    writeln!(
        out,
        "wasted time: at most {:.1} % more than with the best interval (limit {:.0} %), on average {:.0} % less than with a \
         checkpoint every {} minutes (target {:.0} %)",
        over_best * 100.0,
        MOST_OVER_BEST * 100.0,
        saved * 100.0,
        FIXED_S / 60.0,
        LEAST_SAVED * 100.0,
    )?;
    let holds = over_best <= MOST_OVER_BEST && saved >= LEAST_SAVED;
    Ok(ExitCode::from(u8::from(!holds)))
}

fn cases(seed: u64) -> Vec<Case> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let services: Vec<Service> = (0..NODES).map(|_| seen(&mut rng)).collect();
    let rates = FailureRates::new(services.iter(), SEEN_MS);
    let mut cases = Vec::new();
    for nodes in JOBS {
        let fitted = services.iter().take(nodes as usize);
        let failures_per_s = fitted.map(|service| rates.of_node(service)).sum();
        let between_s = BETWEEN_FAILURES_S / f64::from(nodes);
        let gaps: Vec<f64> = (0..FAILURES)
            .map(|_| exponential(&mut rng, between_s))
            .collect();
        for save_s in SAVES_S {
            let costs = Costs {
                save_s,
                restore_s: RESTORE_S,
                failures_per_s,
            };
            let told_s = costs.best_work_s();
            let waste = |work_s| waste(&gaps, work_s, save_s);
            let mut tried = std::iter::successors(Some(told_s / 8.0), |s| Some(s * STEP));
            let tried = tried.by_ref().take_while(|s| *s <= told_s * 8.0);
            let (best, best_s) = tried
                .map(|work_s| (waste(work_s), work_s))
                .min_by(|a, b| a.0.total_cmp(&b.0))
                .unwrap_or((1.0, told_s));
            cases.push(Case {
                nodes,
                save_s,
                told_s,
                best_s,
                told: waste(told_s),
                best,
                fixed: waste(FIXED_S),
            });
        }
    }
    cases
}

/// A node's first days.
fn seen(rng: &mut ChaCha8Rng) -> Service {
    let mut service = Service::default();
    service.begin(0);
    let mut at_s = exponential(rng, BETWEEN_FAILURES_S);
    while at_s * 1000.0 < SEEN_MS as f64 {
        service.failures += 1;
        at_s += exponential(rng, BETWEEN_FAILURES_S);
    }
    service
}

/// Share of the time that is no work that counts, over these times between failures.
fn waste(gaps_s: &[f64], work_s: f64, save_s: f64) -> f64 {
    let kept = gaps_s.iter().map(|gap| {
        let stretches = ((gap - RESTORE_S) / (work_s + save_s)).floor();
        stretches.max(0.0) * work_s
    });
    1.0 - kept.sum::<f64>() / gaps_s.iter().sum::<f64>()
}

fn exponential(rng: &mut ChaCha8Rng, mean: f64) -> f64 {
    let unit = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    -(-unit).ln_1p() * mean
}

/// Worst waste over that of the best interval, and mean share saved against the fixed one.
fn summary(cases: &[Case]) -> (f64, f64) {
    let over = cases.iter().map(|case| case.told / case.best - 1.0);
    let saved: f64 = cases.iter().map(|case| 1.0 - case.told / case.fixed).sum();
    (over.fold(0.0, f64::max), saved / cases.len() as f64)
}

fn table(cases: &[Case]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    let headings = [
        "MTBF",
        "save time",
        "interval",
        "best interval",
        "waste",
        "least waste",
        "excess waste",
        "waste at 30 min",
    ];
    table.set_header(headings);
    for case in cases {
        let between_h = BETWEEN_FAILURES_S / f64::from(case.nodes) / 3_600.0;
        table.add_row([
            format!("{between_h:.0} h"),
            format!("{:.0} s", case.save_s),
            minutes(case.told_s),
            minutes(case.best_s),
            percent(case.told),
            percent(case.best),
            percent(case.told / case.best - 1.0),
            percent(case.fixed),
        ]);
    }
    table
}

fn minutes(seconds: f64) -> String {
    format!("{:.1} min", seconds / 60.0)
}

fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_told_interval_is_a_good_one() {
        for seed in 1..=berth_testkit::seeds(1, 3) {
            let (over_best, saved) = summary(&cases(seed));
            assert!(over_best <= MOST_OVER_BEST, "{over_best} over the best");
            assert!(saved >= LEAST_SAVED, "{saved} less than a fixed one");
        }
    }

    /// The model that chooses agrees with what happens.
    #[test]
    fn the_model_foretells_the_waste() {
        let mut rng = ChaCha8Rng::seed_from_u64(3);
        let gaps: Vec<f64> = (0..FAILURES)
            .map(|_| exponential(&mut rng, 7_200.0))
            .collect();
        let costs = Costs {
            save_s: 60.0,
            restore_s: RESTORE_S,
            failures_per_s: 1.0 / 7_200.0,
        };
        for work_s in [300.0, 900.0, 3_600.0] {
            let (foretold, seen) = (costs.waste(work_s), waste(&gaps, work_s, 60.0));
            assert!((foretold - seen).abs() < 0.01, "{foretold}, but {seen}");
        }
    }
}
